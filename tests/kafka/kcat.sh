#!/usr/bin/env bash
# kcat.sh write BOOTSTRAP TOPIC FROM TO | read BOOTSTRAP TOPIC GROUP: produces or consumes numbers with kcat.
# `read` stops after five seconds without records.
# kcat.sh lines BOOTSTRAP TOPIC: the client of scenarios/retries.py.
set -euo pipefail
case $1 in
    write)
        # Slowly enough for a leader to die in between.
        for number in $(seq "$4" "$5"); do
            echo "$((number % 17)):$number"
            [ $((number % 100)) -ne 0 ] || sleep 0.2
        done | kcat -P -b "$2" -t "$3" -K : -H "number=yes" -z zstd -X enable.idempotence=true
        ;;
    lines) kcat -P -b "$2" -t "$3" -X enable.idempotence=true ;;
    read)
        mkfifo "${TMPDIR:-/tmp}/kcat.$$"
        kcat -b "$2" -G "$4" -u -X auto.offset.reset=earliest -f '%s\n' "$3" >"${TMPDIR:-/tmp}/kcat.$$" &
        reader=$!
        exec 3<"${TMPDIR:-/tmp}/kcat.$$"
        rm "${TMPDIR:-/tmp}/kcat.$$"
        patience=15
        while read -r -t $patience number <&3; do
            echo "$number"
            patience=5
        done
        kill $reader
        cat <&3
        wait $reader || true
        ;;
esac
