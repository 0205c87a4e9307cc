#!/usr/bin/env bash
# Runs Kafka Streams instances (Streams.java), each with its own state directory, and checks their outputs.

readonly WINDOW=500             # as in Streams.java
ORIGIN=$(date +%s)000
GUARANTEE=exactly_once_v2

needs() { need_program streams streams/Streams.java; }
start() { launch "$1" "${JAVA[@]}" -Xmx256m -cp "$HOMES/streams/*" Streams "$KAFKA" "$NAME" "$WORK/tmp/$1" "$GUARANTEE" "$ORIGIN"; }
begin() {
    if is_exactly_once; then topics numbers totals windows pairs; else topics numbers different; fi
    start instance-1
    start instance-2
    start_writing
}
is_exactly_once() { [ "$GUARANTEE" = exactly_once_v2 ]; }

reached() {
    if is_exactly_once; then
        # The slowest key, since the tasks of an instance may go on while those of another do not.
        records totals | awk -v keys="$KEYS" '$2 + 0 > 0 { last[$1] = $2 } END { for (key = 0; key < keys; key++) print last[key] + 0 }' | sort -n | sed -n 1p
    else
        counts | awk '{ all += $2 } END { print all + 0 }'
    fi
}

check() {
    end_writing
    if is_exactly_once; then
        exact "each number has its running total once" running_totals records totals
        exact "each window counts each of its numbers once, and has their sum" expected_windows windows
        exact "the join has each pair once" expected_pairs records pairs
    else
        exact "each number is counted" expected_counts counts
    fi
}
expected_windows() {
    numbers | awk -v size=$WINDOW '{ window = $1 % 10 "@" $1 - $1 % size; print window, ++count[window]; sum[window] += $1 }
        END { for (window in sum) printf "%s sum %.0f\n", window, sum[window] }'
}
# The sums on the way depend on the order in which partitions are read.
windows() { records windows | awk '{ print $1, $2; sum[$1] = $3 } END { for (window in sum) print window, "sum", sum[window] }'; }
expected_pairs() { numbers | paste -d ' ' - -; }
expected_counts() { for digit in {0..9}; do echo "$digit $(($(written) / 10))"; done; }
# The last that came for a digit counts.
counts() { records different | awk '{ count[$1] = $2 } END { for (digit in count) print digit, count[digit] }'; }
