#!/usr/bin/env bash
# Flink: numbers of a topic into files and into a topic (both exactly once), and sums of them into another topic (a sum may come again). It is
# killed and goes on from its last checkpoint, each time while a broker is away.

flink() {
    local home=$WORK/flink last=29999 digit
    local java=(java -Xmx512m -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -cp "$HOMES/flink/lib/*:$HOMES/flink/classes")
    mkdir -p "$home/checkpoints"
    "$TIMBERLINE" topic create to-add --partitions 3 >/dev/null
    "$TIMBERLINE" topic create digit-sums --partitions 3 >/dev/null
    "$TIMBERLINE" topic create flink-copies --partitions 3 >/dev/null
    flink_asks_for_an_hour
    kill_with_brokers flink to-add $last
    within 60 flink_has $((last + 1)) || true
    flink_numbers | sort -n | expect "flink: the files have each number once, it was killed with a broker, three times" 0 $last
    # A transaction that was left open would hold this reader back.
    { timeout 60 "$TIMBERLINE" consume flink-copies -e --committed -f '%v\n' 2>/dev/null || echo "no end"; } | sort -n |
        expect "flink: the topic of the exactly-once sink has each number once" 0 $last
    for digit in {0..9}; do
        echo "$digit $((3000 * (14995 + digit)))"
    done >"$home/expected"
    # The last that came for a digit counts.
    "$TIMBERLINE" consume digit-sums -e -f '%k %v\n' 2>/dev/null | awk '{ sum[$1] = $2 } END { for (digit in sum) print digit, sum[digit] }' | sort |
        same "flink: the topic has all sums" "$home/expected"
    end_process "$ENGINE_PID" KILL
}
# The answer has only a code. The client names Kafka's key for it, and the broker's log names both.
flink_asks_for_an_hour() {
    local what="flink: its default time-out is refused, and the key that allows it is named"
    timeout 90 "${java[@]}" Flink "$KAFKA" to-add "$home/refused" 2>"$WORK/flink.refused.log" || true
    if grep -qF transaction.max.timeout.ms "$WORK/flink.refused.log" &&
        grep -rq --include=log 'transactions\.max_timeout.*transaction\.max\.timeout\.ms' "$TIMBERLINE_DEV_DIR"; then
        echo "ok: $what"
    else
        failed "$what"
    fi
}
flink_start() {
    local checkpoint
    checkpoint=$(flink_checkpoints | tail -n 1)
    "${java[@]}" -Dtimeout.ms=900000 Flink "$KAFKA" to-add "$home" ${checkpoint:+"${checkpoint#* }"} 2>>"$WORK/flink.log" &
    ENGINE_PID=$!
}
# Those that are complete, oldest first: number and directory.
flink_checkpoints() {
    find "$home/checkpoints" -name _metadata | sed -E 's,(.*/chk-([0-9]+))/_metadata,\2 \1,' | sort -n
}
flink_steps() { flink_checkpoints | tail -n 1 | grep -o '^[0-9]*' || echo 0; }
flink_numbers() { find "$home/numbers" -name 'part-*' -exec cat {} +; }
flink_has() { [ "$(flink_numbers | wc -l)" -ge "$1" ]; }
