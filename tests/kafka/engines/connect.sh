#!/usr/bin/env bash
# Kafka Connect in its distributed mode: lines of a file go through a topic to another file. Its file source and its sinks are at least once:
# a line may come again after a broker or the worker was killed. When the worker is ended in order, each line comes once.

connect() {
    local home=$WORK/connect pid
    mkdir "$home"
    touch "$home/in"
    cat >"$home/worker" <<END
bootstrap.servers=$KAFKA
group.id=connect
listeners=http://127.0.0.1:$ENGINE_PORT
key.converter=org.apache.kafka.connect.storage.StringConverter
value.converter=org.apache.kafka.connect.storage.StringConverter
offset.flush.interval.ms=1000
config.storage.topic=connect-configs
config.storage.replication.factor=3
offset.storage.topic=connect-offsets
offset.storage.replication.factor=3
status.storage.topic=connect-status
status.storage.replication.factor=3
END
    connect_worker
    connect_create lines-in '"connector.class": "FileStreamSource", "file": "'"$home/in"'", "topic": "lines",
        "topic.creation.default.partitions": 3, "topic.creation.default.replication.factor": 3'
    connect_create lines-out '"connector.class": "FileStreamSink", "file": "'"$home/out"'", "topics": "lines"'

    connect_lines 1 2000
    end_process "$pid" TERM
    compact connect-configs connect-offsets connect-status
    connect_worker
    connect_lines 2001 4000
    sort -n "$home/out" | expect "connect: each line comes once, the worker was ended and its topics compacted in between" 1 4000

    connect_lines 4001 6000 fault killed "$(leader lines)"
    connect_lines 6001 8000 fault killed "$(coordinator connect)"
    connect_lines 8001 10000 fault killed "$(coordinator connect-lines-out)"
    connect_lines 10001 12000 connect_kill
    sort -nu "$home/out" | expect "connect: no line is lost, brokers and the worker were killed" 1 12000
    echo "    $("$TIMBERLINE" consume lines -e -f '%v\n' 2>/dev/null | sort | uniq -d | wc -l) lines are in the topic more than once," \
        "$(sort "$home/out" | uniq -d | wc -l) in the file"
    end_process "$pid" TERM
}
connect_worker() { # starts it
    java -Xmx256m -cp "$HOMES/connect/lib/*" org.apache.kafka.connect.cli.ConnectDistributed "$home/worker" >>"$WORK/connect.log" 2>&1 &
    pid=$!
    within 60 curl -sf "http://127.0.0.1:$ENGINE_PORT/connectors" -o /dev/null || failed "connect: the worker does not answer"
}
connect_kill() {
    end_process "$pid" KILL
    connect_worker
}
connect_create() { # NAME CONFIGURATION
    within 60 curl -sf -X PUT -H 'Content-Type: application/json' -d "{$2}" -o /dev/null \
        "http://127.0.0.1:$ENGINE_PORT/connectors/$1/config" || failed "connect: there is no connector $1"
}
# connect_lines FROM TO [COMMAND…]: appends lines, meanwhile the command runs, and waits until they have come through.
connect_lines() {
    for number in $(seq "$1" "$2"); do
        echo "$number"
        [ $((number % 100)) -ne 0 ] || sleep 0.2
    done >>"$home/in" &
    local writer=$!
    [ $# -eq 2 ] || "${@:3}"
    wait "$writer"
    within 60 connect_has "$2" || failed "connect: lines are missing after 60 s: $(curl -s "http://127.0.0.1:$ENGINE_PORT/connectors?expand=status")"
}
connect_has() { [ "$(sort -u "$home/out" | wc -l)" -ge "$1" ]; }
