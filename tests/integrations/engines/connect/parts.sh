#!/usr/bin/env bash
# Failure scenarios for Kafka Connect.

part_postgres() {
    local worker
    begin
    goes_on "it runs"
    fault killed "$(leader "$NAME-numbers")"
    goes_on "it goes on, a leader was killed"

    worker=$(worker_of source)
    without_broker 1 "the worker with Debezium is lost" end_workers KILL "$worker"
    start "$worker"
    await "the worker is back" rest "$worker" connectors -o /dev/null
    without_broker 2 "the worker with a task of the sink too" kill_and_start "$(worker_of sink)"
    without_broker 3 "both workers too" kill_and_start worker-1 worker-2
    check
}
worker_of() { # CONNECTOR: the one with its first task
    if rest worker-1 "connectors/$NAME-$1/tasks/0/status" | grep -qF ":$(port worker-1)\""; then echo worker-1; else echo worker-2; fi
}

# Lines of a file go through a topic into another file, without transactions. A line may come again after a broker or the worker was killed;
# when the worker is ended in order, each comes once.
part_files() {
    local strings=({key,value}.converter=org.apache.kafka.connect.storage.StringConverter) broker
    export EXACTLY_ONCE=disabled
    touch "$WORK"/tmp/{in,out}
    start worker-1
    connector in connector.class=FileStreamSource "file=$WORK/tmp/in" topic=lines "${strings[@]}" \
        topic.creation.default.{partitions=3,replication.factor=3}
    connector out connector.class=FileStreamSink "file=$WORK/tmp/out" topics=lines "${strings[@]}"
    start_writing append
    goes_on "it runs"
    end_writing
    exact "each line comes once" numbers cat "$WORK/tmp/out"

    end_workers TERM worker-1
    compact "$NAME"-{configs,offsets,status}
    start worker-1
    start_writing append
    goes_on "it goes on, the worker was ended and its topics were compacted"
    end_writing
    exact "each line comes once" numbers cat "$WORK/tmp/out"

    start_writing append
    for broker in "leader lines" "coordinator $NAME" "coordinator connect-$NAME-out"; do
        fault killed "$($broker)"
        goes_on "it goes on, a broker was killed ($broker)"
    done
    kill_and_start worker-1
    goes_on "it goes on, the worker was killed"
    end_writing
    exact "no line is lost" numbers distinct cat "$WORK/tmp/out"
    echo "    $(($(wc -l <"$WORK/tmp/out") - $(written))) of them came again"
}
append() { seq "$1" "$2" >>"$WORK/tmp/in"; }

# JSON records go into an Iceberg table, which PyIceberg reads. The sink coordinates its commits through transactions on a control topic.
part_iceberg() {
    export EXACTLY_ONCE=disabled FLUSH_MS=500
    mkdir "$WORK/tmp/plugins"
    ln -s "$HOMES/iceberg" "$WORK/tmp/plugins"
    topics numbers
    "$TIMBERLINE" topic create control-iceberg --partitions 1 >/dev/null
    start worker-1
    start_writing write_json
    connector sink connector.class=org.apache.iceberg.connect.IcebergSinkConnector "topics=$NAME-numbers" tasks.max=2 \
        key.converter=org.apache.kafka.connect.storage.StringConverter \
        value.{converter=org.apache.kafka.connect.json.JsonConverter,converter.schemas.enable=false} \
        iceberg.{tables=lake.numbers,tables.auto-create-enabled=true,control.commit.{interval,timeout}-ms=5000} \
        iceberg.catalog.{catalog-impl=org.apache.iceberg.jdbc.JdbcCatalog,jdbc.schema-version=V1} \
        iceberg.catalog.{"uri=jdbc:sqlite:$WORK/tmp/catalog.db?busy_timeout=30000","warehouse=file://$WORK/tmp/warehouse"} \
        iceberg.kafka.session.timeout.ms=10000
    goes_on "it runs"
    fault killed "$(leader control-iceberg)"
    goes_on "it goes on, the leader of the control topic was killed"
    without_broker "$(coordinator "connect-$NAME-sink")" "the worker too" kill_and_start worker-1
    end_writing
    exact "the table has each number once" numbers table
}
write_json() { seq -f '{"number":%.0f}' "$1" "$2" | "$TIMBERLINE" produce "$NAME-numbers" --timeout 1h --request-timeout 1h; }
