#!/usr/bin/env bash
# Runs a Spark Structured Streaming driver with the queries in Spark.java, and checks their outputs.

readonly BLOCK=500              # as in Spark.java
readonly EARLY=6000             # numbers that are there before the time at which one query begins; more than may be late
readonly LATEST=1000000000      # a number that is much later than all others: after it no block can grow
readonly FILES=$WORK/tmp/files

needs() {
    case $1 in s3 | hdfs) "need_$1" ;; esac
    need_program spark spark/Spark.java
}
start_spark() { # STORE
    topics numbers sums
    start_store "$1"
    SPARK=(env SPARK_LOCAL_IP=127.0.0.1 "${JAVA[@]}" -Xmx768m "-Dlog4j2.configurationFile=$HERE/spark/log4j2.properties" -cp "$HOMES/spark/*"
        "-Dspark.sql.warehouse.dir=$WORK/tmp/warehouse")
    [ "$1" != s3 ] || SPARK+=(-Dspark.hadoop.fs.s3a.{"endpoint=$AWS_ENDPOINT","endpoint.region=$AWS_REGION",path.style.access=true}
        -Dspark.hadoop.fs.s3a.{"access.key=$AWS_ACCESS_KEY_ID","secret.key=$AWS_SECRET_ACCESS_KEY",input.stream.type=classic}
        -Dspark.hadoop.fs.s3a.aws.credentials.provider=org.apache.hadoop.fs.s3a.SimpleAWSCredentialsProvider)
    write_numbers 1 $EARLY >/dev/null 2>&1
    echo $EARLY >"$WORK/written"
    sleep 0.01
    QUERIES=("$KAFKA" "$NAME" "$STORE" "file://$FILES" "$(date +%s%3N)")
    # Each partition needs a record at that time or later.
    write_chunk
    start driver
    start_writing
}
start() { launch "$1" "${SPARK[@]}" Spark follow "${QUERIES[@]}"; }
begin() { start_spark directory; }

# Of the two queries that show it, the slower one.
reached() {
    { since | highest 1 && records sums | highest_in_sums; } | sort -n | sed -n 1p
}
# The sum of the first N numbers is N (N + 1) / 2.
highest_in_sums() { awk '{ sum[$1] = $2 } END { for (block in sum) all += sum[block]; printf "%d\n", (sqrt(8 * all + 1) - 1) / 2 }'; }

check() {
    end_writing
    exact "the batches have each number from the start's time on once" expected_since since
    exact "the topic has the sum of each block" expected_sums sums
    end_process "${PIDS[driver]}" KILL
    unset "PIDS[driver]"
    write_numbers $LATEST $LATEST >/dev/null 2>&1
    timeout "$PATIENCE_S" "${SPARK[@]}" Spark finish "${QUERIES[@]}" >"$WORK/blocks" 2>>"$WORK/driver.log" || give_up "the queries do not finish"
    expected_blocks | sort >"$WORK/expected"
    sort "$WORK/blocks" | same "$ENGINE $PART: the files have each block once, with its sum and count" "$WORK/expected"
}
expected_since() { seq $((EARLY + 1)) "$(written)"; }
since() { cat "$FILES"/since/*/part-* 2>/dev/null || true; }
expected_blocks() {
    numbers | awk -v size=$BLOCK '{ block = $1 - $1 % size; sum[block] += $1; count[block]++ }
        END { for (block in sum) printf "%d %.0f %d\n", block, sum[block], count[block] }'
}
expected_sums() { expected_blocks | cut -d ' ' -f 1,2; }
# The last that came for a block counts.
sums() { records sums | awk '{ sum[$1] = $2 } END { for (block in sum) print block, sum[block] }'; }
