//! The everyday tasks that users know from rpk and kcat.

use std::io::{Read, Write};
use std::process::Stdio;

use serde_json::json;

use crate::harness::{Broker, CommandOutput, finish, spawn};

fn run(broker: &Broker, line: &str, input: &str) -> CommandOutput {
    broker.run_with(&Vec::from_iter(line.split(' ')), input)
}

fn sorted(broker: &Broker, line: &str) -> String {
    let output = run(broker, line, "").ok().out;
    let mut lines = Vec::from_iter(output.lines());
    lines.sort_unstable();
    lines.join(" ")
}

#[test]
fn topic_commands_take_lists_and_patterns() {
    let broker = Broker::start();
    let run = |line, input| run(&broker, line, input);
    run("topic create a1 ba1", "").ok();
    for (line, planned) in [
        ("topic create new --dry-run -o jsonl", r#""name":"new""#),
        (
            "topic add-partitions a1 --total 7 --dry-run -o jsonl",
            r#""partitions":7"#,
        ),
    ] {
        assert!(run(line, "").ok().out.contains(planned), "{line}");
    }
    let shorter = run(
        "topic config a1 --set retention.ms=4242 --dry-run -o jsonl",
        "",
    );
    assert!(
        shorter
            .fails(0, &["older than 4s 242ms"])
            .out
            .contains("4242")
    );
    let partial = run("topic create a1 a2", "").fails(1, &["a1", "TOPIC_EXISTS"]);
    assert_eq!(partial.out, "created a2 with 1 partition\n");
    let created = run("topic create a2 a3 --if-not-exists -o json", "")
        .ok()
        .json();
    assert_eq!(
        [&created[0]["created"], &created[1]["created"]],
        [false, true]
    );
    let configured = run("topic config --regex a[12] --set retention.ms=12345678", "")
        .fails(0, &["deletes records"]);
    assert_eq!(configured.out.matches("12345678").count(), 2);
    assert_eq!(
        run("topic describe --regex b.* -o json", "").ok().json()[0]["name"],
        "ba1"
    );
    run("topic create x.y x_y --dry-run", "").fails(1, &["x_y"]);
    run("topic create x.y x_y --if-not-exists", "").fails(1, &["x_y"]);
    run("topic delete a1 typo --yes", "").fails(1, &["typo"]);
    run("topic delete --regex a)|(b --yes", "").fails(2, &["regex"]);
    run("topic delete --regex a --yes", "").fails(1, &["no topic matches"]);
    run("topic delete --regex a.", "2\n").fails(1, &["3 topics: a1, a2, a3"]);
    assert_eq!(run("topic delete --regex a.", "3\n").code, 0);
    assert_eq!(
        run("topic delete a1 ba1 --if-exists --yes", "").ok().out,
        "a1 does not exist\ndeleted ba1\n"
    );
}

#[test]
fn a_time_window_is_read_from_several_topics() {
    let broker = Broker::start();
    run(&broker, "topic create a b -c retention.ms=-1", "").ok();
    for (topic, times) in [("a", 1..5), ("b", 2..4)] {
        let records = times
            .map(|at| json!({"timestamp_ms": at, "value": format!("{topic}{at}")}).to_string());
        run(
            &broker,
            &format!("produce {topic} --format json"),
            &String::from_iter(records),
        )
        .ok();
    }
    assert_eq!(
        sorted(&broker, "consume a b --from @2 --until @4"),
        "a2 a3 b2 b3"
    );
    assert_eq!(sorted(&broker, "consume --regex . --until 1"), "a1 b2");
    assert_eq!(sorted(&broker, "consume a --tail 1 --until @3"), "a2");
    assert_eq!(sorted(&broker, "consume a b -e -g g"), "a1 a2 a3 a4 b2 b3");
    assert_eq!(
        run(&broker, "topic trim a --all --dry-run -o json", "")
            .ok()
            .json()[0]["log_start_offset"],
        4
    );
    run(
        &broker,
        "produce b --transactional-id x --linger 1s",
        "x\ny\n",
    )
    .ok();
    assert_eq!(
        sorted(&broker, "consume b --committed --from 2 --until 3"),
        "x y"
    );
    assert!(
        run(&broker, "consume a --until 1798750000", "")
            .err
            .contains("@1798750000")
    );
    run(&broker, "consume a --from -1h --until -2h", "").fails(2, &["before"]);
}

#[test]
fn offsets_come_from_a_group_or_a_file() {
    let broker = Broker::start();
    run(&broker, "topic create t u", "").ok();
    run(&broker, "produce t", "0\n1\n2\n").ok();
    run(&broker, "group seek old --to-file -", "t,0,2\n").ok();
    run(&broker, "group seek old --to-file -", "t 0 0\nu 0 9\n").fails(1, &[]);
    run(&broker, "group seek new --to-group old --topic u", "").fails(1, &["lacks offsets"]);
    run(&broker, "group seek new --to-group old", "").ok();
    assert_eq!(sorted(&broker, "consume t -e -g new"), "2");
    run(&broker, "topic add-partitions t --total 2", "").ok();
    assert!(
        run(&broker, "group seek new --to-group old", "")
            .err
            .contains("skipping 1 partition")
    );
}

#[test]
fn other_tools_json_and_tombstones_are_produced() {
    let broker = Broker::start();
    run(&broker, "topic create t -c retention.ms=-1", "").ok();
    let kcat = r#"{"topic":"x","partition":0,"offset":0,"tstype":"create","ts":5,"broker":1,"headers":["h","1","h",null],"key":"a","payload":"one"}"#;
    let rpk = r#"{"topic": "x", "key": "b", "value": "two",
        "headers": [{"key": "h", "value": "2"}],
        "timestamp": 6, "partition": 0, "offset": 1}"#;
    let document = r#"{"timestamp_ms": 7, "value": {"n":1.10}}"#;
    let produce = |input: &str| run(&broker, "produce t --format json", input);
    produce(&[kcat, rpk, document].join("\n")).ok();
    produce(r#"{"value":"1","value":"2"}"#).fails(1, &["duplicate field"]);
    broker
        .run_with(
            &["produce", "t", "--format", "json"],
            b"{\"ts\":1,\"payload\":\"\xc8\"}",
        )
        .fails(1, &["binary data"]);
    produce(&rpk.replace("two", r"\ufffd")).fails(1, &["binary data"]);
    produce(r#"{"timestamp": 1, "value": "20"}"#).fails(1, &["omit --format json"]);
    assert_eq!(
        sorted(&broker, r"consume t -e -f %T/%k/%v/%h\n"),
        r#"5/a/one/h=1,h= 6/b/two/h=2 7//{"n":1.10}/"#
    );
    run(&broker, "produce t -K : -Z", "a:\r\nb:x\r\n").ok();
    assert_eq!(sorted(&broker, r"consume t -e -s 3 -f %k%V\n"), "a-1 b1");
}

#[test]
fn numbers_are_decoded() {
    let broker = Broker::start();
    run(&broker, "topic create t", "").ok();
    run(
        &broker,
        "produce t --format json",
        r#"{"key_base64":"//4=","value_base64":"P8AAAA=="}"#,
    )
    .ok();
    assert_eq!(
        sorted(&broker, "consume t -e -K = --key-as int --value-as float"),
        "-2=1.5"
    );
    assert_eq!(
        sorted(&broker, "consume t -e -K = --key-as uint --value-as hex"),
        "65534=3fc00000"
    );
    let exported = sorted(&broker, "consume t -e -o jsonl --value-as hex");
    run(&broker, "produce t --format json", &exported).fails(1, &["decoded"]);
}

#[test]
fn deletions_warn_of_their_effect_on_dead_letters() {
    let broker = Broker::start();
    run(&broker, "queue create q --dead-letters dead", "").ok();
    for line in [
        "topic delete dead --dry-run",
        "queue delete q --topic q --yes",
    ] {
        assert!(
            run(&broker, line, "").err.contains("the dead letters"),
            "{line}"
        );
    }
}

#[test]
fn a_prompt_does_not_apply_to_a_replaced_topic() {
    let broker = Broker::start();
    let create = || {
        for line in [
            "topic delete q --if-exists --yes",
            "queue create q --dead-letters dead",
            "produce q",
        ] {
            run(&broker, line, "job").ok();
        }
    };
    create();
    for line in [
        "topic delete q",
        "topic trim q --all",
        "queue discard q --offset 0",
        "queue delete q",
    ] {
        let mut command = broker.command(line.split(' '));
        command.stdin(Stdio::piped());
        let mut child = spawn(command);
        child.stderr.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        create();
        child.stdin.take().unwrap().write_all(b"q\n").unwrap();
        assert!(finish(child).err.contains("q was created again"), "{line}");
    }
}
