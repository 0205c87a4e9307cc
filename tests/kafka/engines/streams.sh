#!/usr/bin/env bash
# Kafka Streams with two instances and a state that is kept in a compacted topic: how many numbers end with each digit. First at least once,
# where different numbers are counted, then exactly once, in transactions, where all are.

streams() {
    local java=(java -Xmx256m -cp "$HOMES/streams/lib/*:$HOMES/streams/classes")
    streams_guarantee different
    streams_guarantee all exactly_once_v2
}
streams_guarantee() { # RESULTS [GUARANTEE]
    local pid=() results=$1 numbers=$1-numbers guarantee=("${@:2}")
    "$TIMBERLINE" topic create "$numbers" --partitions 3 >/dev/null
    "$TIMBERLINE" topic create "$results" --partitions 3 >/dev/null
    streams_instance 1
    streams_instance 2
    streams_count 1 2000 "nothing is killed"
    streams_count 2001 4000 "a leader was killed" fault killed "$(leader "$numbers")"
    streams_count 4001 6000 "the coordinator was killed" fault killed "$(coordinator "streams-$results")"
    streams_count 6001 8000 "the coordinator was paused" fault paused "$(coordinator "streams-$results")"
    streams_count 8001 10000 "an instance was killed" streams_again 1 KILL
    streams_count 10001 12000 "an instance was ended and has lost its state" streams_again 2 TERM
    end_process "${pid[1]}" TERM
    end_process "${pid[2]}" TERM

    compact "$("$TIMBERLINE" topic list -o json | grep -o "streams-$results-[^\"]*-changelog")"
    rm -r "$WORK/streams/$results"
    streams_instance 1
    streams_count 12001 14000 "all state was restored from its compacted changelog"
    end_process "${pid[1]}" TERM
}
streams_instance() { # NUMBER: starts it
    "${java[@]}" Streams "$KAFKA" "$numbers" "$WORK/streams/$results/$1" "$results" "${guarantee[@]}" 2>>"$WORK/streams.$1.log" &
    pid[$1]=$!
}
streams_again() { # NUMBER SIGNAL
    end_process "${pid[$1]}" "$2"
    [ "$2" = KILL ] || rm -r "$WORK/streams/$results/$1"
    streams_instance "$1"
}
# streams_count FROM TO WHAT [COMMAND…]: writes numbers, meanwhile the command runs, and waits until all are counted.
streams_count() {
    "${java[@]}" Client write "$KAFKA" "$numbers" "$1" "$2" 2>>"$WORK/streams.log" &
    local writer=$!
    [ $# -eq 3 ] || "${@:4}"
    wait "$writer" || failed "streams: writing"
    within 120 streams_has "$2" || true
    streams_digits | same "streams: each number is counted, ${guarantee[*]:-at_least_once}, $3" <(for digit in {0..9}; do echo "$digit $(($2 / 10))"; done)
}
# The last that came for a digit counts.
streams_digits() { "$TIMBERLINE" consume "$results" -e -f '%k %v\n' 2>/dev/null | awk '{ count[$1] = $2 } END { for (digit in count) print digit, count[digit] }' | sort; }
streams_has() { [ "$(streams_digits | awk '{ all += $2 } END { print all + 0 }')" -ge "$1" ]; }
