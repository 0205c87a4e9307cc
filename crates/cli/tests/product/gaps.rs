//! The tools on topics whose offsets are not all committed records: transaction markers, aborted
//! and open transactions, and records removed by compaction.

use std::io::{Read, Write};
use std::process::Child;

use crate::harness::{Broker, CommandOutput, finish, spawn, wait_for};
use crate::mirror::source_with;

const HOUSEKEEPING: [&str; 2] = ["--set", "log.housekeeping_interval=100ms"];
const COMPACTED: &str =
    "topic create t -c cleanup.policy=compact -c max.compaction.lag.ms=1 -c delete.retention.ms=0";

#[track_caller]
fn feed(broker: &Broker, line: &str, input: &str) -> CommandOutput {
    broker.run_with(&line.split(' ').collect::<Vec<_>>(), input)
}

#[track_caller]
fn run(broker: &Broker, line: &str) -> CommandOutput {
    feed(broker, line, "")
}

fn await_values(broker: &Broker, is_expected: impl Fn(&str) -> bool) {
    wait_for("the topic's values", || {
        is_expected(&run(broker, "consume t -e --uncommitted").out).then_some(())
    });
}

/// Writes a record in a transaction, which commits when the process is finished.
fn begin(broker: &Broker, id: &str) -> Child {
    let mut producer = spawn(broker.command(["produce", "t", "--transactional-id", id]));
    writeln!(producer.stdin.as_mut().unwrap(), "{id}").unwrap();
    await_values(broker, |values| values.contains(id));
    producer
}

/// Creates a topic with the offsets `a`, `b`, a marker, `aborted` and another marker.
fn transactional_topic(broker: &Broker) {
    run(broker, "topic create t").ok();
    feed(broker, "produce t --transactional-id first", "a\nb\n").ok();
    let aborted = begin(broker, "aborted");
    run(broker, "transaction abort aborted --yes").ok();
    finish(aborted).fails(1, &[]);
    assert_eq!(run(broker, "consume t -e --committed").ok().out, "a\nb\n");
}

#[test]
fn markers_and_aborted_records_are_not_lag() {
    let broker = Broker::start();
    transactional_topic(&broker);
    for (offset, records) in [2, 1, 0, 0, 0, 0].into_iter().enumerate() {
        run(
            &broker,
            &format!("group seek g --topic t --to {offset} --yes"),
        )
        .ok();
        let lag = run(&broker, "group lag g -o json").ok().json()[0].take();
        assert!(
            lag["lag"] == records && (lag["lag_ms"] == 0) == (records == 0),
            "{lag}"
        );
        assert!(
            run(&broker, "group list -o wide")
                .ok()
                .out
                .ends_with(&format!(" {records}\n"))
        );
    }
}

#[test]
fn tail_and_bench_count_records() {
    let broker = Broker::start();
    transactional_topic(&broker);
    for (flags, expected) in [
        ("0", ""),
        ("1 --uncommitted", "aborted\n"),
        ("2 --uncommitted", "b\naborted\n"),
        ("1", "b\n"),
        ("3", "a\nb\n"),
    ] {
        assert_eq!(
            run(&broker, &format!("consume t -e --tail {flags}"))
                .ok()
                .out,
            expected,
            "{flags}"
        );
    }
    assert_eq!(
        run(&broker, "bench consume t -o json").ok().json()["records"],
        2
    );
}

#[test]
#[ignore = "slow"]
fn the_end_for_committed_readers_is_before_an_open_transaction() {
    let broker = Broker::start();
    transactional_topic(&broker);
    let open = begin(&broker, "billing");
    let seek = |flags| {
        run(
            &broker,
            &format!("group seek g --topic t --to end -o json{flags}"),
        )
    };
    assert_eq!(seek(" --uncommitted").ok().json()[0]["offset"], 6);
    assert_eq!(
        seek("").fails(0, &["billing", "stops before it"]).json()[0]["offset"],
        5
    );
    for command in ["topic describe t", "group describe g", "group lag g"] {
        assert!(
            run(&broker, command).ok().out.contains("\"billing\""),
            "{command}"
        );
    }
    let member =
        spawn(broker.command("consume t --committed --from end --group new -n 1".split(' ')));
    run(&broker, "consume t --committed --from end -e --timeout 8s")
        .fails(4, &["\"billing\" has been open"]);
    finish(open).ok();
    assert_eq!(finish(member).ok().out, "billing\n");
}

#[test]
fn until_end_completes_a_transaction_that_spans_the_end() {
    let broker = Broker::start();
    transactional_topic(&broker);
    let mut open = begin(&broker, "debit");
    let mut consumer = spawn(broker.command("consume t --committed -e".split(' ')));
    consumer
        .stdout
        .as_mut()
        .unwrap()
        .read_exact(&mut [0; 4])
        .unwrap();
    feed(&broker, "produce t", "later").ok();
    writeln!(open.stdin.as_mut().unwrap(), "credit").unwrap();
    finish(open).ok();
    assert_eq!(finish(consumer).ok().out, "debit\ncredit\n");
}

#[test]
fn produce_names_the_line_without_a_key_and_suspicious_line_ends() {
    let broker = Broker::start();
    run(&broker, COMPACTED).ok();
    let input = "{\"key\":\"k\",\"value\":\"v\"}\n".repeat(699) + "{\"value\":\"v\"}\n";
    let output = feed(&broker, "produce t --format json", &input)
        .fails(1, &["line 700:", "--from-line 700"]);
    assert_eq!(output.out, "699\n");
    for input in ["a:1\rb:2", "a:1\rb:2\r", "a:1\rb:2\r\n", "a:1\rb:2\n"] {
        feed(&broker, "produce t -K :", input).fails(0, &["carriage returns"]);
    }
}

#[test]
#[ignore = "slow"]
fn a_compacted_value_leaves_the_journal_and_the_rest_survives_a_crash() {
    let mut broker =
        Broker::start_with(&[&HOUSEKEEPING[..], &["--set", "storage.journal_bytes=1MiB"]].concat());
    run(&broker, COMPACTED).ok();
    let journal = broker.data_dir().join("journal");
    let has_secret =
        || memchr::memmem::find(&std::fs::read(&journal).unwrap(), b"secret-value").is_some();
    feed(&broker, "produce t -K :", "a:secret-value").ok();
    assert!(has_secret());
    feed(&broker, "produce t -K :", "a:public").ok();
    wait_for("the journal to be erased", || (!has_secret()).then_some(()));
    feed(&broker, "produce t -K :", "b:later").ok();
    broker.kill();
    broker.spawn(&[]);
    assert_eq!(run(&broker, "consume t -e").ok().out, "public\nlater\n");
}

#[test]
fn the_mirror_is_not_complete_while_a_transaction_is_open() {
    let ((source, address), target) = (source_with(&[]), Broker::start());
    let mirror = |flag| run(&target, &format!("mirror --from {address} {flag}"));
    transactional_topic(&source);
    let open = begin(&source, "billing");
    feed(&source, "produce t", "later").ok();
    let output = mirror("-e")
        .fails(1, &["t/0 is blocked at offset 5", "billing"])
        .out;
    assert!(
        output.contains(" 2 behind") && !output.contains(" 0 behind"),
        "{output}"
    );
    assert!(
        mirror("--verify")
            .fails(3, &[])
            .out
            .contains("open transaction")
    );
    finish(open).ok();
    assert!(
        mirror("--verify")
            .fails(3, &[])
            .out
            .contains("records missing from the target: 2")
    );
    assert!(mirror("-e").ok().out.contains(" 0 behind"));
    mirror("--verify").fails(0, &[]);
}

#[test]
fn the_mirror_reports_everything_that_the_source_deleted_between_runs() {
    let ((source, address), target) = (
        source_with(&[&HOUSEKEEPING[..], &["--set", "access.mode=log"]].concat()),
        Broker::start(),
    );
    let mirror = |flag| run(&target, &format!("mirror --from {address} {flag}"));
    for command in [
        COMPACTED,
        "topic create trimmed",
        "topic create dropped",
        "acl add bob read topic:t",
    ] {
        run(&source, command).ok();
    }
    for topic in ["t", "trimmed", "dropped"] {
        feed(&source, &format!("produce {topic} -K :"), "a:1\nb:2\n").ok();
        run(&source, &format!("consume trimmed -e --group of-{topic}")).ok();
    }
    mirror("-e --with-users").fails(0, &[]);
    mirror("--verify").fails(0, &[]);

    feed(
        &source,
        "produce t --format json",
        concat!(
            r#"{"key":"a","value":null}"#,
            "\n",
            r#"{"key":"b","value":"2"}"#
        ),
    )
    .ok();
    for command in [
        "topic trim trimmed --before 1 --yes",
        "topic delete dropped --yes",
        "group delete of-t --yes",
        "group seek of-trimmed --to 1",
        "acl remove bob read topic:t",
    ] {
        run(&source, command).ok();
    }
    await_values(&source, |values| values == "2\n");
    let (topic, group) = (
        "dropped was deleted",
        "`of-t` has offsets for trimmed only in the target",
    );
    mirror("-e --with-users").fails(
        0,
        &[
            topic,
            group,
            "missed tombstones",
            "before offset 1",
            "ACLs for bob",
        ],
    );
    let differences = mirror("--verify").fails(3, &[]).out;
    for part in [
        topic,
        group,
        "t/0: keys only in the target: 1",
        "start offset is 1 in the source and 0",
        "is at offset 2 of trimmed/0",
    ] {
        assert!(differences.contains(part), "{part}: {differences}");
    }
}

#[test]
fn retention_in_one_cluster_is_no_difference_in_the_copy() {
    let (source, address) = source_with(&HOUSEKEEPING);
    let target = Broker::start();
    let mirror = |flag| run(&target, &format!("mirror --from {address} {flag}"));
    run(&source, "topic create t").ok();
    feed(&source, "produce t", "a\nb\n").ok();
    mirror("-e").fails(0, &[]);
    run(&source, "topic config t --set retention.ms=1 --yes").fails(0, &["older than 1ms"]);
    await_values(&source, str::is_empty);
    let verified = mirror("--verify").fails(0, &[]).out;
    assert!(
        verified.contains("deleted them in the source: 2"),
        "{verified}"
    );
}
