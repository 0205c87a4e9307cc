#!/usr/bin/env bash
# Failure scenarios for Spark: the driver and a broker are killed together three times, and the driver resumes from its checkpoints.

part_s3() { through_failures s3; }
part_hdfs() { through_failures hdfs; }

through_failures() { # STORE
    local broker
    start_spark "$1"
    goes_on "it runs"
    for broker in 1 2 3; do
        await "a new batch in the files" has_more_batches_than "$(batches)"
        without_broker $broker "the driver too" kill_and_start driver
    done
    check
}
batches() { find "$FILES/sums/_spark_metadata" -name '[0-9]*' | wc -l; }
has_more_batches_than() { [ "$(batches)" -gt "$1" ]; }
