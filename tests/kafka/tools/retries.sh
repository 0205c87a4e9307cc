#!/usr/bin/env bash
# A forgotten producer, a recreated topic and a waiting broker must not outlast a client's default retries. See scenarios/retries.py.

retries() {
    export -f program
    if env HERE="$HERE" HOMES="$HOMES" "$HOMES/librdkafka/bin/python" -B "$HERE/scenarios/retries.py" "$WORK" "${CLIENTS[@]}" sarama; then
        echo "ok: retries: no client fails where it succeeds on Kafka"
    else
        failed "retries: see above"
    fi
}
