#!/usr/bin/env bash
# Shared by `run` and `measure`: starts brokers on loopback and cleans up the started processes.

readonly HERE=$PWD/tests/integrations/worker
# shellcheck source=tests/common/packages.sh
. tests/common/packages.sh
# shellcheck source=tests/common/stores.sh
. tests/common/stores.sh

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

# within SECONDS COMMAND…: waits until the command says yes.
within() {
    local end=$((SECONDS + $1))
    until "${@:2}"; do
        [ $SECONDS -lt $end ] || fail "waited $1 s for: ${*:2}"
        sleep 0.1
    done
}

start_brokers() { # COUNT
    [ -x "$TIMBERLINE" ] || fail "there is no $TIMBERLINE; build it, or name another with TIMBERLINE"
    WORK=$(mktemp -d)
    BASE=$(python3 tests/common/ports.py)
    trap 'finish $?' EXIT
    export TIMBERLINE_DEV_DIR=$WORK/cluster XDG_STATE_HOME=$WORK/state
    TIMBERLINE_BOOTSTRAP=$(seq -s , -f '127.0.0.1:%g' "$BASE" 10 $((BASE + 10 * $1 - 1)))
    export TIMBERLINE_BOOTSTRAP
    "$TIMBERLINE" dev up --brokers "$1" --base-port "$BASE" --set groups.session_timeout=3s --detach >/dev/null
}
finish() { # STATUS
    trap '' INT TERM
    [ "$1" = 0 ] || python3 tests/common/report.py "$TIMBERLINE" "$WORK" || true
    jobs -p | xargs -r kill -9 2>/dev/null || true
    wait 2>/dev/null || true
    "$TIMBERLINE" dev down >/dev/null 2>&1 || true
    if [ "$1" -eq 0 ]; then
        rm -rf "$WORK"
    else
        find "$WORK" -mindepth 1 -maxdepth 1 -type d -exec rm -rf {} +
        echo "logs: $WORK" >&2
    fi
}
# end_process ID SIGNAL: one that this shell started.
end_process() {
    kill "-$2" "$1"
    wait "$1" || [ "$2" = KILL ]
} 2>/dev/null
