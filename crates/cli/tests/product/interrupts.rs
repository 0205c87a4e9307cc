//! Signals, and other events that must not look like success.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use rustix::process::Signal;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use timberline_test_support::free_address;

use crate::harness::{Broker, CommandOutput, binary, finish, signal, spawn, wait_for};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn with_records(broker: Broker, input: &str) -> Broker {
    broker.run(&words("topic create t")).ok();
    broker.run_with(&words("produce t"), input).ok();
    broker
}

/// Starts a command, and waits for its first line.
fn start_printing(command: Command) -> Child {
    let mut child = spawn(command);
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().unwrap())
        .read_line(&mut line)
        .unwrap();
    assert_ne!(line, "", "{:?}", finish(child));
    child
}

/// Makes a process notice a closed pipe and a signal together, whatever the machine's load.
fn interrupt_with(child: Child, close: impl FnOnce(&mut Child)) -> CommandOutput {
    let mut child = child;
    signal(child.id(), Signal::STOP);
    close(&mut child);
    signal(child.id(), Signal::INT);
    signal(child.id(), Signal::CONT);
    finish(child)
}

#[test]
fn an_import_whose_writer_is_interrupted_too_stores_no_partial_input() {
    let broker = Broker::start();
    for (round, (options, input, committed)) in [
        ("", "whole\npar", "whole"),
        (" --transactional-id import", "whole\n", ""),
        (" --transactional-id import", "whole\npar", ""),
        (
            " --transactional-id import --commit-every 2",
            "one\ntwo\nwhole\npar",
            "onetwo",
        ),
        (" --file - --chunk 5", "wholepar", "whole"),
    ]
    .into_iter()
    .cycle()
    .take(15)
    .enumerate()
    {
        let read = |more| {
            broker
                .run(&words(&format!("consume t{round} --until-end --raw{more}")))
                .ok()
                .out
        };
        broker.run(&words(&format!("topic create t{round}"))).ok();
        let mut child = spawn(broker.command(words(&format!("produce t{round}{options}"))));
        child
            .stdin
            .as_mut()
            .unwrap()
            .write_all(input.as_bytes())
            .unwrap();
        wait_for("the whole lines", || {
            read(" --uncommitted").ends_with("whole").then_some(())
        });
        // The reader of the output has ended too.
        let ran = interrupt_with(child, |child| {
            drop((child.stdin.take(), child.stdout.take()))
        });
        ran.fails(1, &["interrupted by SIGINT"]);
        assert_eq!(read(" --committed"), committed, "{options}");
    }
}

#[test]
fn an_interrupted_bounded_read_fails() {
    let broker = with_records(Broker::start(), "first\n");
    // An open transaction keeps --until-end from finishing.
    let mut open = spawn(broker.command(words("produce t --transactional-id open")));
    open.stdin.as_mut().unwrap().write_all(b"open\n").unwrap();
    wait_for("the record", || {
        broker
            .run(&words("consume t -e --uncommitted"))
            .out
            .contains("open")
            .then_some(())
    });
    for (options, code) in [
        ("-e", 1),
        ("-n 5", 1),
        ("-e -g a", 1),
        ("-n 5 -g b", 1),
        ("-g c", 0),
        ("-p 0", 0),
    ] {
        let child =
            start_printing(broker.command(words(&format!("consume t --committed {options}"))));
        signal(child.id(), Signal::TERM);
        let message = ["", "the output is incomplete: interrupted by SIGTERM"][code as usize];
        finish(child).fails(code, &[message]);
    }
    finish(open).ok();
}

#[test]
fn a_bounded_read_fails_if_the_signal_also_ends_its_reader() {
    let broker = with_records(Broker::start(), &"a line of the export\n".repeat(100_000));
    for command in ["consume t -e", "consume t -e -g g"] {
        let child = start_printing(broker.command(words(command)));
        interrupt_with(child, |child| drop(child.stdout.take()))
            .fails(1, &["interrupted by SIGINT"]);
        // Without a signal, the reader has all that it wants.
        let mut child = start_printing(broker.command(words(command)));
        drop(child.stdout.take());
        finish(child).ok();
    }
}

#[test]
fn other_interrupted_commands_with_a_goal_fail() {
    let kafka = free_address().to_string();
    let broker = with_records(Broker::start_with(&["--kafka-listen", &kafka]), "first\n");
    broker
        .run(&words(
            "queue create t --from beginning --dead-letters dead",
        ))
        .ok();
    let mut script = binary();
    script.arg0("kafka-console-consumer.sh");
    script.args(words(&format!(
        "--bootstrap-server {kafka} --topic t --from-beginning --max-messages 5"
    )));
    // An open transaction keeps the mirror from finishing.
    let mut open = spawn(broker.command(words("produce t --transactional-id open")));
    open.stdin.as_mut().unwrap().write_all(b"open\n").unwrap();
    wait_for("the record", || {
        broker
            .run(&words("consume t -e --uncommitted"))
            .out
            .contains("open")
            .then_some(())
    });
    let target = Broker::start();
    let mirror = target.command(words(&format!("mirror --from {kafka} --until-end")));
    for command in [
        broker.command(words("queue work t --count 5")),
        script,
        mirror,
    ] {
        let child = start_printing(command);
        signal(child.id(), Signal::TERM);
        let ran = finish(child);
        assert!(
            ran.code == 1 && ran.err.contains("interrupted by SIGTERM"),
            "{ran:?}"
        );
    }
    finish(open).ok();
}

#[test]
fn a_group_member_fails_if_its_last_commit_is_lost() {
    let mut broker = with_records(Broker::start(), &"a line of the export\n".repeat(100_000));
    // The member blocks on its output, so its last batch is uncommitted.
    let child = start_printing(broker.command(words("consume t -g g")));
    broker.kill();
    signal(child.id(), Signal::TERM);
    finish(child).fails(4, &["the group may receive the last records again"]);
}

#[test]
fn an_export_fails_if_its_records_are_deleted_meanwhile() {
    let line = "x".repeat(10_000) + "\n";
    let broker = with_records(Broker::start(), &line.repeat(8_000));
    // The export blocks on its output, and buffers only a part of the topic.
    let child = start_printing(broker.command(words("consume t --from beginning --until-end")));
    broker.run(&words("topic trim t --before 7999 --yes")).ok();
    finish(child).fails(1, &["the output is incomplete"]);
}

#[test]
fn a_partly_committed_line_gets_no_advice_to_send_it_again() {
    let broker = with_records(Broker::start(), "");
    let import = words("produce t --format json --transactional-id i --commit-every 2");
    let cut = r#"[{"value":"1"},{"value":"2"},{"value":"3"}"#;
    let ran = broker
        .run_with(&import, cut)
        .fails(1, &["committed 2 records, including some of line 1"]);
    assert!(!ran.err.contains("--from-line"), "{ran:?}");
    let read = broker.run(&words("consume t --until-end --committed")).ok();
    assert_eq!(read.out, "1\n2\n");
}

#[test]
fn an_existing_group_skips_no_retained_record() {
    let broker = with_records(Broker::start(), "old\n");
    let job = || broker.run(&words("consume t -g report --from end --until-end"));
    assert_eq!(job().ok().out, "");
    broker.run_with(&words("produce t"), "1\n2\n3\n").ok();
    broker.run(&words("topic trim t --before 3 --yes")).ok();
    let ran = job().fails(
        1,
        &["t/0: the records from 1 to 3 were deleted before they were read"],
    );
    assert_eq!(ran.out, "3\n");
    broker.run(&words("topic add-partitions t --total 2")).ok();
    broker.run_with(&words("produce t -p 1"), "added\n").ok();
    assert_eq!(job().fails(0, &["1 partition of t"]).out, "added\n");
    assert_eq!(job().ok().out, "");
}

/// Runs a command whose standard input is a terminal.
fn at_terminal(broker: &Broker, line: &str, typed: &str) -> CommandOutput {
    let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
    grantpt(&master).and_then(|()| unlockpt(&master)).unwrap();
    let terminal = File::open(ptsname(&master, Vec::new()).unwrap().to_str().unwrap()).unwrap();
    let mut keyboard = File::from(master);
    keyboard.write_all(typed.as_bytes()).unwrap();
    let mut command = broker.command(words(line));
    command
        .stdin(terminal)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    finish(command.spawn().unwrap())
}

#[test]
fn lower_retention_needs_confirmation_if_it_deletes_records() {
    let broker = with_records(Broker::start(), "kept\n");
    let config = || broker.run(&words("topic config t -o json")).ok().out;
    let before = config();
    for (setting, warning) in [
        ("retention.ms=7", "older than 7ms"),
        ("retention.ms=86400", "1m 26s"),
        ("retention.bytes=10", "above"),
    ] {
        let ran = at_terminal(&broker, &format!("topic config t --set {setting}"), "no\n");
        ran.fails(
            1,
            &["retention of t deletes", warning, "nothing was changed"],
        );
    }
    assert_eq!(config(), before);
    // These delete nothing, so a prompt would get the wrong name.
    broker.run(&words("topic create empty")).ok();
    for change in [
        "t --set retention.ms=3d",
        "t --set retention.bytes=1TiB",
        "t --set retention.ms=7 --dry-run",
        "empty --set retention.ms=7",
    ] {
        at_terminal(&broker, &format!("topic config {change}"), "no\n").fails(0, &[]);
    }
    let compact = "topic config t --set retention.ms=7 --set cleanup.policy=compact --yes";
    broker.run(&words(compact)).fails(0, &["compaction of t"]);
    at_terminal(&broker, "topic config t --reset cleanup.policy", "no\n")
        .fails(1, &["older than 7ms"]);
    assert_eq!(broker.run(&words("consume t -e")).ok().out, "kept\n");

    let lower =
        |minutes| format!("topic config t --reset cleanup.policy --set retention.ms={minutes}m");
    at_terminal(&broker, &lower(30), "t\n").fails(0, &["Type the topic's name", "deletes records"]);
    at_terminal(&broker, &format!("{} --yes", lower(20)), "no\n").fails(0, &["deletes records"]);
    broker
        .run(&words(&lower(10)))
        .fails(2, &["older than 10m", "--yes"]);
}
