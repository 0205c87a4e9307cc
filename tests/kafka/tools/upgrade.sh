#!/usr/bin/env bash
# Migrates an active consumer group to another group protocol by replacing its librdkafka members one at a time.

upgrade() {
    local strategy topic
    for strategy in range cooperative-sticky; do
        topic=upgrade-$strategy
        "$TIMBERLINE" topic create "$topic" --partitions 6 >/dev/null
        "$HOMES/upgrade/bin/python" "$HERE/tools/upgrade.py" "$KAFKA" "$topic" "$topic" "$strategy" >"$WORK/$topic" 2>>"$WORK/upgrade.log" ||
            failed "upgrade: $(tail -n 3 "$WORK/upgrade.log")"
        sort -n "$WORK/$topic" | expect "upgrade: each record is read once, $strategy" 1 "$("$TIMBERLINE" consume "$topic" -e -f '%v\n' | wc -l)"
    done
}
