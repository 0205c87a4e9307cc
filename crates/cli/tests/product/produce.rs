//! Round-trip tests for producing lines, keys, JSON and files.

use std::fs;
use std::io::Write;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{Broker, finish, random, signal, spawn, wait_for};

const TEXT: &str = "one\n\nthree ünï\r\n\tfour:with:colons\nlast";

#[test]
fn lines_round_trip_and_the_count_is_printed() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    let produced = broker.run_with(&["produce", "t"], TEXT).ok();
    assert_eq!(produced.out, "5\n");
    let read = [
        "consume",
        "t",
        "--from",
        "beginning",
        "--until-end",
        "--raw",
    ];
    let mut with_delimiter = read.to_vec();
    with_delimiter.extend(["--delimiter", r"\n"]);
    assert_eq!(broker.run(&with_delimiter).ok().out, format!("{TEXT}\n"));
    assert_eq!(broker.run(&read).ok().out, TEXT.replace('\n', ""));
    assert_eq!(
        broker.run(&["consume", "t", "--until-end"]).ok().out,
        format!("{TEXT}\n")
    );
    assert_eq!(broker.run_with(&["produce", "t"], "").ok().out, "0\n");
}

#[test]
fn keys_headers_partitions_and_the_template() {
    let broker = Broker::start();
    broker
        .run(&["topic", "create", "t", "--partitions", "4"])
        .ok();
    let flags = [
        "produce",
        "t",
        "-K",
        ":",
        "--partition",
        "2",
        "-H",
        "a=1",
        "-H",
        "a=2",
    ];
    broker.run_with(&flags, "k1:v1\n:v2\nk3:v:3\n").ok();
    broker
        .run_with(&["produce", "t", "--key", "fix"], "v4\n")
        .ok();
    let format = r"%t|%p|%o|%k|%v|%h|%K|%V%%\n";
    let read = broker.run(&[
        "consume",
        "t",
        "--partitions",
        "2",
        "--until-end",
        "--count",
        "3",
        "--format",
        format,
    ]);
    assert_eq!(
        read.ok().out,
        "t|2|0|k1|v1|a=1,a=2|2|2%\nt|2|1||v2|a=1,a=2|0|2%\nt|2|2|k3|v:3|a=1,a=2|2|3%\n"
    );
    let pairs = broker.run(&["consume", "t", "--until-end", "-K", "="]).ok();
    assert!(
        pairs.out.contains("k1=v1\n") && pairs.out.contains("fix=v4\n"),
        "{}",
        pairs.out
    );
    broker
        .run_with(&["produce", "t", "-K", ":"], "k:v\nnone\n")
        .fails(1, &["line 2", "BAD_INPUT", "next:"]);
}

#[test]
fn json_round_trips_arbitrary_bytes() {
    let broker = Broker::start();
    for topic in ["a", "b", "c"] {
        broker
            .run(&["topic", "create", topic, "--partitions", "2"])
            .ok();
    }
    let records = [
        json!({"partition": 1, "timestamp_ms": 1234, "key": "k", "value": "v", "headers": [{"key": "h", "value": "1"}, {"key": "h", "value": null}]}),
        json!({"partition": 1, "key": null, "value": null}),
        json!({"partition": 1, "key_base64": "/wA=", "value_base64": "gIE=", "headers": [{"key": "b", "value_base64": "/w=="}]}),
        json!({"partition": 0, "value": ""}),
    ];
    let lines: String = records.iter().map(|record| format!("{record}\n")).collect();
    assert_eq!(
        broker
            .run_with(&["produce", "a", "--format", "json"], lines)
            .ok()
            .out,
        "4\n"
    );
    let first = broker
        .run(&["consume", "a", "--until-end", "-o", "jsonl"])
        .ok();
    assert_eq!(
        broker
            .run_with(&["produce", "b", "--format", "json"], &first.out)
            .ok()
            .out,
        "4\n"
    );
    let array = broker
        .run(&["consume", "b", "--until-end", "-o", "json"])
        .ok();
    assert_eq!(
        broker
            .run_with(&["produce", "c", "--format", "json"], &array.out)
            .ok()
            .out,
        "4\n"
    );
    let third = broker
        .run(&["consume", "c", "--until-end", "-o", "jsonl"])
        .ok();

    let sorted = |mut records: Vec<Value>| {
        for record in &mut records {
            record.as_object_mut().unwrap().remove("topic");
        }
        records.sort_by_key(|record| (record["partition"].as_i64(), record["offset"].as_i64()));
        records
    };
    let read = sorted(first.json_lines());
    assert_eq!(read, sorted(serde_json::from_str(&array.out).unwrap()));
    assert_eq!(read, sorted(third.json_lines()));
    assert_eq!(read[0]["value"], "");
    assert_eq!(read[0]["key"], Value::Null);
    assert_eq!(
        read[1],
        json!({"partition": 1, "offset": 0, "timestamp_ms": 1234, "key": "k", "value": "v", "headers": [{"key": "h", "value": "1"}, {"key": "h", "value": null}]})
    );
    assert_eq!(
        (&read[2]["key"], &read[2]["value"]),
        (&Value::Null, &Value::Null)
    );
    assert_eq!(read[3]["key_base64"], "/wA=");
    assert_eq!(read[3]["value_base64"], "gIE=");
    assert_eq!(
        read[3]["headers"],
        json!([{"key": "b", "value_base64": "/w=="}])
    );
    broker
        .run_with(
            &["produce", "a", "--format", "json"],
            "{\"value\":\"x\"}\n{\"vlaue\":\"y\"}\n",
        )
        .fails(1, &["line 2", "vlaue", "BAD_INPUT"]);
}

#[test]
fn chunked_file_round_trips() {
    let broker = Broker::start();
    broker
        .run(&["topic", "create", "files", "--partitions", "3"])
        .ok();
    let content = random(3_000_017);
    let path = broker.path("file");
    fs::write(&path, &content).unwrap();
    let file = path.to_str().unwrap();
    for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
        let flags = [
            "produce", "files", "--file", file, "--chunk", "64KiB", "-z", codec,
        ];
        assert_eq!(broker.run(&flags).ok().out, "46\n");
        let read = broker
            .run(&["consume", "files", "--tail", "46", "--until-end", "--raw"])
            .ok();
        assert!(read.bytes == content, "{codec}");
    }
    let described = broker
        .run(&["topic", "describe", "files", "-o", "json"])
        .ok()
        .json();
    let ends: Vec<_> = described["partitions"]
        .as_array()
        .unwrap()
        .iter()
        .map(|p| p["high_watermark"].as_i64().unwrap())
        .collect();
    assert_eq!(ends, [230, 0, 0], "one partition, 0");
    let piped = broker
        .run_with(
            &[
                "produce", "files", "--file", "-", "--chunk", "1MB", "-p", "2", "-o", "json",
            ],
            &content,
        )
        .ok();
    let summary = piped.json();
    assert_eq!(
        (&summary["records"], &summary["bytes"], &summary["failed"]),
        (&json!(4), &json!(3_000_017), &json!(0))
    );
}

#[test]
fn oversized_record_is_rejected_and_earlier_records_are_counted() {
    let broker = Broker::start();
    broker
        .run(&["topic", "create", "t", "--config", "max.message.bytes=1000"])
        .ok();
    let mut producer = spawn(broker.command(["produce", "t", "--linger", "0"]));
    let mut stdin = producer.stdin.take().unwrap();
    stdin.write_all(b"small\n").unwrap();
    // The limit applies per batch, so keep the records in separate batches.
    wait_for("the first record", || {
        let read = broker.run(&["consume", "t", "--from", "beginning", "--until-end"]);
        (read.out == "small\n").then_some(())
    });
    stdin
        .write_all(format!("{}\n", "x".repeat(5000)).as_bytes())
        .unwrap();
    drop(stdin);
    let ran = finish(producer);
    let ran = ran.fails(1, &["RECORD_TOO_LARGE", "next:"]);
    assert_eq!(ran.out, "1\n");
}

#[test]
fn common_text_formats_are_accepted_and_errors_give_the_resume_line() {
    let broker = Broker::start();
    let create = |topic, partitions| {
        broker
            .run(&["topic", "create", topic, "--partitions", partitions])
            .ok();
    };
    create("pairs", "3");
    let pairs = ["produce", "pairs", "-K", ":"];
    let saved = "\u{feff}ann:1\r\n\r\nbob:2\r\n\u{feff}ann:3\r\n \t\r\n";
    assert_eq!(broker.run_with(&pairs, saved).ok().out, "3\n");
    let read = |topic: &str, format: &str| {
        let args = ["consume", topic, "--until-end", "--format", format];
        let ran = broker.run(&args).ok();
        let mut lines: Vec<String> = ran.out.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    assert_eq!(read("pairs", r"%k=%v\n"), ["ann=1", "ann=3", "bob=2"]);
    let other = b"\xff\xfea\0:\x001\0\n\0";
    broker
        .run_with(&pairs, other)
        .fails(1, &["UTF-16LE", "BAD_INPUT", "iconv"]);

    // Each error gives the line number at which the next run resumes.
    create("records", "1");
    let json = "\u{feff}{\"value\":\"1\"}\r\n\r\n{\"value\":2}\r\n{\"value\":\"3\"}\r\n\r\n";
    let mut flags = vec!["produce", "records", "--format", "json"];
    broker
        .run_with(&flags, json)
        .fails(1, &["line 3", "BAD_INPUT", "`--from-line 3`"]);
    flags.extend(["--from-line", "4"]);
    assert_eq!(broker.run_with(&flags, json).ok().out, "1\n");
    assert_eq!(read("records", r"%v\n"), ["1", "3"]);

    // A broker-side rejection, with later lines in flight.
    create("lines", "2");
    let text = format!("{}{}\nlast\n", "a\n".repeat(999), "x".repeat(2_000_000));
    let ran = broker.run_with(&["produce", "lines"], &text);
    let ran = ran.fails(1, &["line 1000: ", "RECORD_TOO_LARGE"]);
    let stored = read("lines", r"%v\n").len();
    assert_eq!(ran.out, format!("{stored}\n"));
    match ran.err.split_once("`--from-line ") {
        Some((_, next)) => assert!(next.starts_with("1001`"), "{}", ran.err),
        None => assert_eq!(stored, 1000, "all was read: {}", ran.err),
    }
}

#[test]
fn copied_and_new_records_of_a_key_share_a_partition() {
    let broker = Broker::start();
    for (topic, partitions) in [("a", "3"), ("more", "12"), ("fewer", "1"), ("same", "3")] {
        broker
            .run(&["topic", "create", topic, "--partitions", partitions])
            .ok();
    }
    let lines: String = (0..20).map(|key| format!("{key}:old\n")).collect();
    broker.run_with(&["produce", "a", "-K", ":"], &lines).ok();
    // A record with an explicit partition.
    for partition in ["0", "1", "2"] {
        let chosen = ["produce", "a", "-K", ":", "-p", partition];
        broker.run_with(&chosen, "chosen:\n").ok();
    }
    let read = broker.run(&["consume", "a", "--until-end", "-o", "jsonl"]);
    let copied = read.ok().out;
    let copy = |topic, more: &[&str], text: &str| {
        let args = [&["produce", topic, "--format", "json"], more].concat();
        broker.run_with(&args, text)
    };
    for topic in ["more", "fewer", "same"] {
        assert_eq!(copy(topic, &[], &copied).ok().out, "23\n");
        broker.run_with(&["produce", topic, "-K", ":"], &lines).ok();
    }
    let partitions_of = |topic| {
        let args = ["consume", topic, "--until-end", "--format", r"%k %p\n"];
        let ran = broker.run(&args).ok();
        let mut partitions_of: Vec<String> = ran.out.lines().map(str::to_owned).collect();
        partitions_of.sort();
        partitions_of.dedup();
        partitions_of
    };
    assert_eq!(
        partitions_of("more").len(),
        21,
        "{:?}",
        partitions_of("more")
    );
    assert_eq!(partitions_of("fewer").len(), 21);
    assert_eq!(
        partitions_of("same"),
        partitions_of("a"),
        "where the original has them"
    );

    // The records may come from a topic with the same name in another cluster.
    let elsewhere = copied.replace("\"topic\":\"a\"", "\"topic\":\"more\"");
    let ran = copy("more", &[], &elsewhere);
    assert_eq!((ran.code, ran.err.matches("warning").count()), (0, 1));
    assert_eq!(partitions_of("more").len(), 21);
    let preserved = copy("more", &["--keep-partitions"], &elsewhere).ok();
    assert_eq!(preserved.out, "23\n");
    assert!(partitions_of("more").len() > 21);
}

#[test]
fn interrupt_reports_acknowledged_records() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    let mut child = spawn(broker.command(["produce", "t"]));
    // Keep standard input open, so that the command expects more records.
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(b"one\ntwo\n").unwrap();
    wait_for("the records", || {
        let read = broker.run(&["consume", "t", "--until-end"]);
        (read.out == "one\ntwo\n").then_some(())
    });
    signal(child.id(), Signal::INT);
    let ran = finish(child).fails(
        1,
        &[
            "interrupted by SIGINT: 2 records acknowledged, 0 failed, 0 unknown",
            "`--from-line 3`",
        ],
    );
    assert_eq!(ran.out, "2\n");
}

#[test]
fn waiting_for_a_broker_is_reported() {
    let mut broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    let mut child = spawn(broker.command(["produce", "t", "--timeout", "5s"]));
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(b"one\n").unwrap();
    wait_for("the record", || {
        let read = broker.run(&["consume", "t", "--until-end"]);
        (read.out == "one\n").then_some(())
    });
    broker.kill();
    stdin.write_all(b"two\n").unwrap();
    drop(stdin);
    let ran = finish(child).fails(4, &["waiting: nothing was acknowledged for 3s\n"]);
    assert_eq!(ran.err.matches("waiting").count(), 1, "{}", ran.err);
}

#[test]
fn input_is_one_transaction_that_can_be_described_and_aborted() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    let read = ["consume", "t", "--from", "beginning", "--until-end"];
    let committed = [&read[..], &["--committed"]].concat();
    // No transaction has been started on this broker yet.
    broker
        .run(&["transaction", "describe", "nobody"])
        .fails(1, &["UNKNOWN_TRANSACTIONAL_ID"]);
    let import = ["produce", "t", "--transactional-id", "import"];
    let single = broker.run_with(&import, "one\ntwo\n").ok();
    assert_eq!(single.out, "2\n");
    let in_parts = [&import[..], &["--commit-every", "2"]].concat();
    broker.run_with(&in_parts, "three\nfour\nfive\n").ok();

    let mut open = spawn(broker.command(import));
    let mut input = open.stdin.take().unwrap();
    input.write_all(b"never\n").unwrap();
    let list = ["transaction", "list", "--older-than", "0s", "-o", "json"];
    let listed = wait_for("an open transaction", || {
        let listed = broker.run(&list).ok().json();
        listed[0]["topics"]["t"].is_array().then_some(listed)
    });
    assert_eq!(listed[0]["transactional_id"], "import");
    assert_eq!(listed[0]["phase"], "open");
    let described = broker.run(&["transaction", "describe", "import"]).ok();
    assert!(
        described.out.contains("READERS WAIT IN"),
        "{}",
        described.out
    );
    broker
        .run_with(&["transaction", "abort", "import"], "else\n")
        .fails(1, &["nothing was changed"]);
    broker
        .run(&["transaction", "abort", "import", "--yes"])
        .ok();
    drop(input);
    finish(open).fails(1, &["nothing was committed", "INVALID_TRANSACTION_STATE"]);
    broker
        .run(&["transaction", "abort", "import", "--yes"])
        .fails(1, &["INVALID_TRANSACTION_STATE"]);
    broker
        .run(&["transaction", "describe", "nobody"])
        .fails(1, &["UNKNOWN_TRANSACTIONAL_ID", "transaction list"]);

    assert_eq!(
        broker.run(&committed).ok().out,
        "one\ntwo\nthree\nfour\nfive\n"
    );
    let all = broker.run(&[&read[..], &["--uncommitted"]].concat());
    assert!(all.ok().out.ends_with("five\nnever\n"));
}

#[test]
fn a_transaction_whose_input_ends_early_is_aborted() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    let import = ["produce", "t", "--transactional-id", "import"];
    let keyed = [&import[..], &["-K", ":"]].concat();
    broker
        .run_with(&keyed, "a:1\nb:2\nwrong\nc:3\n")
        .fails(1, &["line 3", "Nothing was committed."]);
    let in_parts = [&keyed[..], &["--commit-every", "2"]].concat();
    broker
        .run_with(&in_parts, "a:1\nb:2\nc:3\nwrong\n")
        .fails(1, &["line 4", "--from-line 3"]);

    let mut open = spawn(broker.command(import));
    let mut input = open.stdin.take().unwrap();
    input.write_all(b"never\n").unwrap();
    let list = ["transaction", "list", "--older-than", "0s", "-o", "json"];
    let is_open = || broker.run(&list).ok().json()[0]["topics"]["t"].is_array();
    wait_for("an open transaction", || is_open().then_some(()));
    signal(open.id(), Signal::TERM);
    finish(open).fails(1, &["0 records committed, 1 aborted, 0 unknown", "Nothing"]);
    assert!(!is_open());
    drop(input);

    let committed = ["consume", "t", "--until-end", "--committed"];
    assert_eq!(broker.run(&committed).ok().out, "1\n2\n");
}

#[test]
fn a_timestamp_in_seconds_is_a_warning() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    let input = "{\"value\":\"x\",\"timestamp_ms\":1798000000}\n".repeat(2);
    let produced = broker.run_with(&["produce", "t", "--format", "json"], input);
    assert_eq!((produced.code, &*produced.out), (0, "2\n"));
    assert_eq!(produced.err.matches("is in 1970").count(), 1);
}
