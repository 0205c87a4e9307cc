#!/usr/bin/env bash
# Failure scenarios for Flink. `s3` and `hdfs` use different transaction naming strategies, which determine how the sink finds the
# transactions to abort.

part_s3() {
    start_flink s3
    asks_for_an_hour
    through_failures
}
part_hdfs() {
    export NAMING=POOLING
    start_flink hdfs
    through_failures
}

# The answer has only a code. The client names Kafka's key for it, and the broker's log names both.
asks_for_an_hour() {
    local what="its default time-out is refused, and the key that allows it is named"
    if ! flink_run -Drestart-strategy.type=none "$HOMES/flink/program.jar" "$KAFKA" "$NAME" "file://$WORK/tmp/refused" "$NAMING" >"$WORK/refused.log" 2>&1 &&
        grep -qF transaction.max.timeout.ms "$WORK/refused.log" &&
        grep -rq --include=log 'transactions\.max_timeout.*transaction\.max\.timeout\.ms' "$TIMBERLINE_DEV_DIR"; then
        passed "$what"
    else
        give_up "$what"
    fi
}

through_failures() {
    submit -p 2
    start_writing
    goes_on "it runs"
    without_broker 1 "a task manager is lost" end_workers KILL task-manager-1
    holds "the job was restored from a checkpoint in the store" is_restored_from checkpoints
    start task-manager-3

    rescale 3
    without_broker 2 "the job manager too" kill_and_start job-manager
    without_broker 3 "all of Flink too" kill_and_start job-manager task-manager-2 task-manager-3
    holds "the job was restored from a checkpoint in the store" is_restored_from checkpoints

    rescale 1
    fault killed "$(leader "$NAME-totals")"
    goes_on "it goes on, a leader was killed"
    check
}
is_restored_from() { answers "jobs/$JOB/checkpoints" "it['latest']['restored']['external_path'].startswith('$STORE/$1/')" True; }

# The job is stopped with a savepoint, and a new one begins there.
rescale() { # PARALLELISM
    local request savepoint
    request=jobs/$JOB/savepoints/$(rest "jobs/$JOB/stop" -d '{}' | json 'it["request-id"]')
    await "a savepoint" answers "$request" 'it["status"]["id"]' COMPLETED
    savepoint=$(rest "$request" | json 'it["operation"]["location"]') || give_up "no savepoint: $(rest "$request" | cut -c 1-500)"
    submit -p "$1" -s "$savepoint"
    await "the new parallelism" answers "jobs/$JOB" '*{one["parallelism"] for one in it["vertices"]}' "$1"
    await "the savepoint is restored" is_restored_from savepoints
    goes_on "it goes on from a savepoint, with a parallelism of $1"
}

part_source_suite() { suite Source 16; }
part_sink_suite() { suite Sink 20; }
suite() { # CLASS TESTS
    launch suite "${JAVA[@]}" -Xmx1g "${OPENS[@]}" -cp "$HOMES/flink-suites/*" \
        org.junit.platform.console.ConsoleLauncher execute --disable-banner --disable-ansi-colors -c "Suites\$$1"
    within 600 grep -qs '^Test run finished' "$WORK/suite.log" || give_up "the suite does not end"
    { wait "${PIDS[suite]}" && grep -qE "^\[ +$2 tests successful" "$WORK/suite.log"; } || give_up "see suite.log"
    passed "the $2 tests of ${1}TestSuiteBase pass"
}
