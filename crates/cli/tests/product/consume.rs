//! Tests the start and end positions of `consume`.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::process::Signal;

use crate::harness::{Broker, finish, run, signal, wait_for};

fn now_ms() -> u128 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_millis()
}

#[test]
fn from_a_time() {
    let broker = Broker::start();
    broker
        .run(&["topic", "create", "t", "--partitions", "2"])
        .ok();
    broker.run_with(&["produce", "t"], "old1\nold2\n").ok();
    std::thread::sleep(Duration::from_millis(20));
    let time = now_ms();
    std::thread::sleep(Duration::from_millis(20));
    broker.run_with(&["produce", "t", "-p", "0"], "new1\n").ok();
    broker.run_with(&["produce", "t", "-p", "1"], "new2\n").ok();
    let read = |from: &str| {
        let ran = broker
            .run(&["consume", "t", "--from", from, "--until-end"])
            .ok();
        let mut lines: Vec<_> = ran.out.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    assert_eq!(read(&format!("@{time}")), ["new1", "new2"]);
    let at = UNIX_EPOCH + Duration::from_millis(u64::try_from(time).unwrap());
    let text = broker
        .run(&["consume", "t", "--until-end", "--format", r"%D\n"])
        .ok()
        .out;
    assert!(
        text.lines()
            .all(|line| line.ends_with('Z') && line.len() == 24),
        "{text}"
    );
    assert!(at <= SystemTime::now());
    assert_eq!(read("-1h").len(), 4);
    assert_eq!(read("@0").len(), 4);
    assert_eq!(read("2001-01-01T00:00:00+02:00").len(), 4);
    assert_eq!(read("2201-01-01T00:00:00Z").len(), 0);
    assert_eq!(read("end").len(), 0);
    assert_eq!(read("0").len(), 4);
}

#[test]
fn until_end_stops_at_the_initial_end_offsets() {
    let broker = Broker::start();
    broker
        .run(&["topic", "create", "t", "--partitions", "6"])
        .ok();
    assert_eq!(broker.run(&["consume", "t", "--until-end"]).ok().out, "");
    assert_eq!(
        broker
            .run(&["consume", "t", "--until-end", "-o", "json"])
            .ok()
            .out,
        "[]\n"
    );
    let lines: String = (0..5000).map(|n| format!("key{n}:value{n}\n")).collect();
    assert_eq!(
        broker
            .run_with(&["produce", "t", "-K", ":"], &lines)
            .ok()
            .out,
        "5000\n"
    );
    let read = broker
        .run(&["consume", "t", "--until-end", "-K", ":"])
        .ok()
        .out;
    let sorted = |text: &str| {
        let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    assert_eq!(sorted(&read), sorted(&lines));
    assert_eq!(
        broker
            .run(&["consume", "t", "--count", "7"])
            .ok()
            .out
            .lines()
            .count(),
        7
    );
    assert_eq!(
        broker
            .run(&["consume", "t", "--tail", "2", "--until-end"])
            .ok()
            .out
            .lines()
            .count(),
        12
    );
    let two = broker
        .run(&[
            "consume",
            "t",
            "--partitions",
            "1,3",
            "--until-end",
            "--format",
            r"%p\n",
        ])
        .ok()
        .out;
    assert!(two.lines().all(|line| line == "1" || line == "3") && two.lines().count() > 100);
    // Offsets within a partition are consecutive.
    let mut next = [0_i64; 6];
    for record in broker
        .run(&["consume", "t", "--until-end", "-o", "jsonl"])
        .ok()
        .json_lines()
    {
        let partition = usize::try_from(record["partition"].as_i64().unwrap()).unwrap();
        assert_eq!(record["offset"], next[partition]);
        next[partition] += 1;
    }
}

#[test]
fn consume_tails_the_log_and_times_out_only_if_configured() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    broker
        .run(&["consume", "t", "--timeout", "200ms"])
        .fails(4, &["no record received", "NO_ANSWER", "--until-end"]);
    let tail = broker
        .command(["consume", "t", "--from", "end", "--count", "2"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // Keep producing until the consumer has started, since it skips earlier records.
    let mut sent = 0;
    let mut tail = Some(tail);
    let ran = wait_for("the tail", || {
        broker
            .run_with(&["produce", "t"], format!("line {sent}\n"))
            .ok();
        sent += 1;
        let child = tail.as_mut()?;
        child.try_wait().unwrap()?;
        Some(finish(tail.take()?))
    });
    let lines: Vec<_> = ran.ok().out.lines().map(str::to_owned).collect();
    assert_eq!(lines.len(), 2);
    let number = |line: &str| line.strip_prefix("line ").unwrap().parse::<u32>().unwrap();
    assert_eq!(number(&lines[0]) + 1, number(&lines[1]));
}

#[test]
fn a_closed_pipe_ends_it_quietly() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    broker
        .run_with(&["produce", "t"], "x\n".repeat(200_000))
        .ok();
    let mut child = broker
        .command(["consume", "t", "--until-end"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdout = child.stdout.take().unwrap();
    let mut few = [0; 10];
    stdout.read_exact(&mut few).unwrap();
    drop(stdout);
    let ran = finish(child);
    assert_eq!((ran.code, ran.err.as_str()), (0, ""));
}

#[test]
fn busy_consumer_can_be_interrupted() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    broker
        .run(&["bench", "produce", "t", "-n", "64000", "-s", "1KiB"])
        .ok();
    let variants: [&[&str]; 2] = [&[], &["--group", "g"]];
    for variant in variants {
        let mut child = broker
            .command([&["consume", "t", "--raw"], variant].concat())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdout = child.stdout.take().unwrap();
        let mut piece = vec![0; 64 << 10];
        let mut bytes = stdout.read(&mut piece).unwrap();
        signal(child.id(), Signal::INT);
        loop {
            // Read slowly enough that the consumer never waits for the next batch.
            std::thread::sleep(Duration::from_millis(5));
            match stdout.read(&mut piece).unwrap() {
                0 => break,
                more => bytes += more,
            }
            assert!(bytes < 64_000 << 10, "{variant:?}: it reads on to the end");
        }
        finish(child).ok();
    }
}

#[test]
fn invalid_arguments_are_usage_errors() {
    let broker = Broker::start();
    for (flags, part) in [
        (&["--from", "yesterday"][..], "RFC 3339"),
        (&["--from", "2026-01-01T00:00:00"], "zone"),
        (&["--format", "%z"], "%z"),
        (&["--raw", "-o", "json"], "cannot be used"),
        (&["--delimiter", "x"], "--raw"),
    ] {
        let mut args = vec!["consume", "t"];
        args.extend(flags);
        run(broker.command(args), b"").fails(2, &[part]);
    }
}

#[test]
#[ignore = "slow"]
fn a_bounded_read_times_out_without_a_broker() {
    let mut broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    // Produce more than the consumer prefetches, so that it cannot reach the end after the broker
    // stops.
    broker
        .run(&["bench", "produce", "t", "-n", "64000", "-s", "1KiB"])
        .ok();
    for end in [&["--until-end"][..], &["--count", "1000000"]] {
        let mut command = broker.command(["consume", "t", "--raw", "--request-timeout", "3s"]);
        let mut child = command
            .args(end)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut first = [0; 10];
        let stdout = child.stdout.as_mut().unwrap();
        stdout.read_exact(&mut first).unwrap();
        broker.kill();
        let ran = finish(child).fails(4, &["no contact for 3s", "UNREACHABLE", "next:"]);
        assert_eq!(ran.err.matches("lost contact").count(), 1, "{}", ran.err);
        assert!(ran.bytes.len() < 64_000 << 10);
        broker.spawn(&[]);
    }
}

#[test]
fn a_tail_reports_an_outage_and_resumes() {
    let mut broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    broker.run_with(&["produce", "t"], "before\n").ok();
    let mut child = broker
        .command(["consume", "t", "--request-timeout", "3s"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "before");
    broker.kill();
    // Wait longer than the timeout of a bounded read.
    std::thread::sleep(Duration::from_secs(4));
    broker.spawn(&[]);
    broker.run_with(&["produce", "t"], "after\n").ok();
    assert_eq!(lines.next().unwrap().unwrap(), "after");
    signal(child.id(), Signal::INT);
    let ran = finish(child);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_eq!(ran.err.matches("lost contact").count(), 1, "{}", ran.err);
}

#[test]
fn nonexistent_positions_are_rejected_in_bounded_reads_too() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    broker.run_with(&["produce", "t"], "a\nb\n").ok();
    broker.run(&["topic", "create", "hello"]).ok();
    for command in ["consume", "produce"] {
        broker
            .run(&[command, "helo"])
            .fails(1, &["did you mean `hello`?", "UNKNOWN_TOPIC"]);
    }
    let read = |from| broker.run(&["consume", "t", "--from", from, "--until-end"]);
    read("99").fails(1, &["OFFSET_OUT_OF_RANGE", "offsets 0 to 2"]);
    assert_eq!(read("2").ok().out, "");
    assert_eq!(read("1").ok().out, "b\n");
}
