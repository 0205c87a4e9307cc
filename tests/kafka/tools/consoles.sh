#!/usr/bin/env bash
# Checks that the admin requests of consoles such as Kafka UI, AKHQ and Redpanda Console return the same data as `timberline`.

consoles() {
    local java=(java -Xmx256m -cp "$HOMES/consoles/lib/*:$HOMES/consoles/classes")
    "$TIMBERLINE" topic create shown --partitions 3 --config retention.ms=86400000 >/dev/null
    "${java[@]}" Client write "$KAFKA" shown 1 "$RECORDS" 2>>"$WORK/consoles.log"
    # Again if a leader moved while they asked.
    if within 60 consoles_agree "${java[@]}"; then
        echo "ok: consoles are told what timberline says"
    else
        failed "consoles: $(cat "$WORK/consoles")"
    fi
}
consoles_agree() { python3 "$HERE/tools/consoles.py" "$@" Consoles >"$WORK/consoles" 2>>"$WORK/consoles.log"; }
