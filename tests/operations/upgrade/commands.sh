#!/usr/bin/env bash
# commands.sh OLD NEW: the new CLI creates queues and previews changes on a broker that lacks those calls.
set -euo pipefail
readonly old=$1 new=$2
work=$(mktemp -d)
readonly work
"$old" server --data-dir "$work/data" --set storage.journal_bytes=4MiB --set listen.kafka=none \
    --set listen.grpc=127.0.0.1:0 --set listen.peer=127.0.0.1:0 --set listen.http=127.0.0.1:0 >"$work/log" 2>&1 &
readonly broker=$!
trap 'kill "$broker"; wait "$broker" || true; rm -rf "$work"' EXIT
until address=$(grep -oPm1 'grpc_addr=\K[0-9.:]+' "$work/log"); do
    [ $SECONDS -lt 90 ] || { cat "$work/log" && exit 1; }
    sleep 0.1
done

expect() { # TEXT ARGUMENT…
    local output
    if ! output=$("$new" "${@:2}" --bootstrap "$address" 2>&1) || [[ $output != *"$1"* ]]; then
        echo "FAILED: ${*:2}: expected \"$1\" in: $output"
        exit 1
    fi
}

expect "queue jobs drops records" queue create jobs
expect "created topic dead" queue configure jobs --dead-letters dead
expect "holds the dead letters of queue jobs" topic delete dead --dry-run
expect "can delete existing records" topic config jobs --set retention.ms=1000 --dry-run
echo "the new CLI works with the earlier release"
