#!/usr/bin/env bash
# What `run` and `measure` have in common: brokers, an S3 store and HDFS on loopback, and the end of all that they started.

readonly HERE=$PWD/tests/worker
readonly TARGET=${CARGO_TARGET_DIR:-$PWD/target}
readonly HOMES=$TARGET/worker

missing() {
    echo "SKIPPED: tests/worker: $*" >&2
    exit 77
}
fail() {
    echo "FAILED: $*" >&2
    exit 1
}

# within SECONDS COMMAND…: waits until the command says yes.
within() {
    local end=$((SECONDS + $1))
    until "${@:2}"; do
        [ $SECONDS -lt $end ] || fail "waited $1 s for: ${*:2}"
        sleep 0.1
    done
}

need_minio() {
    command -v curl >/dev/null || missing "no curl"
    MINIO=$(command -v minio || echo "$HOMES/minio/bin/minio")
    [ -x "$MINIO" ] || micromamba create -q -y -p "$HOMES/minio" -c conda-forge minio-server >"$HOMES/log" 2>&1 ||
        missing "no minio, and micromamba does not install it: $(tail -n 1 "$HOMES/log")"
}
need_jars() { # PROFILE
    command -v javac >/dev/null || missing "no JDK"
    [ -e "$HOMES/$1/ready" ] ||
        mvn -q -B -f "$HERE/pom.xml" -P "$1" dependency:copy-dependencies "-DoutputDirectory=$HOMES/$1" >"$HOMES/log" 2>&1 ||
        missing "no jars of $1: $(grep . "$HOMES/log" | tail -n 1)"
    touch "$HOMES/$1/ready"
}
mkdir -p "$HOMES"

start_brokers() { # COUNT
    [ -x "$TIMBERLINE" ] || fail "there is no $TIMBERLINE; build it, or name another with TIMBERLINE"
    WORK=$(mktemp -d)
    BASE=$(python3 tests/kafka/free_port.py)
    trap 'finish $?' EXIT
    export TIMBERLINE_DEV_DIR=$WORK/cluster XDG_STATE_HOME=$WORK/state
    TIMBERLINE_BOOTSTRAP=$(seq -s , -f '127.0.0.1:%g' "$BASE" 10 $((BASE + 10 * $1 - 1)))
    export TIMBERLINE_BOOTSTRAP
    "$TIMBERLINE" dev up --brokers "$1" --base-port "$BASE" --set groups.session_timeout=3s --detach >/dev/null
}
finish() { # STATUS
    trap '' INT TERM
    jobs -p | xargs -r kill -9 2>/dev/null || true
    wait 2>/dev/null || true
    "$TIMBERLINE" dev down >/dev/null 2>&1 || true
    if [ "$1" -eq 0 ]; then
        rm -rf "$WORK"
    else
        find "$WORK" -mindepth 1 -maxdepth 1 -type d -exec rm -rf {} +
        echo "logs: $WORK" >&2
    fi
}
# end_process ID SIGNAL: one that this shell started.
end_process() {
    kill "-$2" "$1"
    wait "$1" || [ "$2" = KILL ]
} 2>/dev/null

# Sets STORE_PID. Workers find the bucket `snapshots` there; with credentials and an endpoint they ask nobody else.
start_s3() {
    unset "${!AWS_@}"
    export AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=testtest AWS_REGION=us-east-1 AWS_ALLOW_HTTP=true
    export AWS_ENDPOINT=http://127.0.0.1:$((BASE + 7))
    MINIO_ROOT_USER=test MINIO_ROOT_PASSWORD=testtest MINIO_UPDATE=off MINIO_BROWSER=off \
        "$MINIO" server --address "127.0.0.1:$((BASE + 7))" --certs-dir "$WORK/certs" "$WORK/s3" >"$WORK/s3.log" 2>&1 &
    export STORE_PID=$!
    within 60 s3 snapshots -X PUT
}
s3() { # PATH [OPTION…]
    curl -sf --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 --user test:testtest -H x-amz-content-sha256:UNSIGNED-PAYLOAD \
        "${@:2}" "$AWS_ENDPOINT/$1"
}

# Sets STORE_PID. The name node listens on BASE + 8.
start_hdfs() {
    unset HADOOP_CONF_DIR HADOOP_HOME
    java -Xmx600m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -cp "$HOMES/hdfs/*" \
        "$HERE/Hdfs.java" "$WORK/hdfs" $((BASE + 8)) >"$WORK/hdfs.log" 2>&1 &
    export STORE_PID=$!
    within 180 grep -qsx serving "$WORK/hdfs.log"
}
