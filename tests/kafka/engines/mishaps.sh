#!/usr/bin/env bash
# What Java (new and old), librdkafka and franz-go make of things that go wrong in a transaction: the stories of mishaps/stories.py end as in mishaps/expected.

mishaps() {
    mishaps_of java java -Xmx256m -cp "$HOMES/mishaps/lib/*:$HOMES/mishaps/classes" Steps
    # It speaks version 1 of the protocol.
    mishaps_of java-old java -Xmx256m -cp "$HOMES/java-old/lib/*:$HOMES/mishaps/classes" Steps
    mishaps_of librdkafka "$HOMES/librdkafka/bin/python" "$HERE/mishaps/steps.py"
    mishaps_of franz "$HOMES/franz" steps
}
mishaps_of() { # CLIENT COMMAND…
    python3 "$HERE/mishaps/stories.py" "$@" "$KAFKA" >"$WORK/mishaps.$1" 2>"$WORK/mishaps.$1.log" || true
    same "mishaps: $1 ends each story as expected" <(grep "^$1 " "$HERE/mishaps/expected") <"$WORK/mishaps.$1"
}
