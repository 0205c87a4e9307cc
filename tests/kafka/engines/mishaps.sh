#!/usr/bin/env bash
# Failures during a transaction must have the same outcome as on Apache Kafka for Java (current and old), librdkafka and franz-go.
# See mishaps/main.py.

mishaps() { check_mishaps ""; }
mishaps_short() { check_mishaps --short; }
check_mishaps() { # OPTION
    if run_mishaps check "$WORK" ${1:+"$1"}; then
        echo "ok: mishaps: each scenario ends as on Kafka, apart from known differences"
    else
        failed "mishaps: see above"
    fi
}
record_mishaps() {
    trap 'finish $?' EXIT
    bash "$HERE/reference/kafka" install
    run_mishaps record "$WORK"
}
run_mishaps() { # MODE DIRECTORY [OPTION]
    "$HOMES/librdkafka/bin/python" -B "$HERE/mishaps/main.py" "$1" "$HOMES" "${@:2}"
}
