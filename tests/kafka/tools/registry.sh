#!/usr/bin/env bash
# Tests Apicurio Registry with topics as its only storage. librdkafka clients produce and consume Avro with evolving schemas while the
# leader of the registry's topic is killed. The registry is then killed and must restore all schemas from its compacted topic.

registry() {
    local pid python=$HOMES/registry/bin/python url=http://127.0.0.1:$ENGINE_PORT/apis/ccompat/v7
    registry_start
    "$TIMBERLINE" topic create avro --partitions 3 >/dev/null
    "$python" "$HERE/tools/registry.py" write "$KAFKA" "$url" 1 4000 2>>"$WORK/registry.log" &
    local writer=$!
    sleep 2
    fault killed "$(leader kafkasql-journal)"
    wait $writer || failed "registry: writing: $(tail -n 3 "$WORK/registry.log")"
    end_process "$pid" KILL
    compact kafkasql-journal
    registry_start
    "$python" "$HERE/tools/registry.py" read "$KAFKA" "$url" 2>>"$WORK/registry.log" | sort -n |
        expect "registry: each record is read with its schema, a leader and the registry were killed" 1 4000
    curl -sf "$url/subjects/avro-value/versions" | tr -cs 0-9 '\n' | grep . |
        expect "registry: each version of the schema is there" 1 20
    end_process "$pid" TERM
}
registry_start() {
    APICURIO_STORAGE_KIND=kafkasql APICURIO_KAFKASQL_BOOTSTRAP_SERVERS=$KAFKA QUARKUS_HTTP_HOST=127.0.0.1 QUARKUS_HTTP_PORT=$ENGINE_PORT \
        java -Xmx512m -jar "$HOMES"/registry/app/apicurio-registry-app-*-runner.jar >>"$WORK/registry.log" 2>&1 &
    pid=$!
    within 90 curl -sf "$url/subjects" -o /dev/null || failed "registry: it does not answer"
}
