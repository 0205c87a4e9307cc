//! The replacements for Kafka's scripts, and listeners beyond the first two. The expected results of
//! creating, changing and describing a topic are those of Kafka 4.3.1's scripts.

use std::os::unix::process::CommandExt;

use crate::harness::{Broker, CommandOutput, binary, run, run_without_broker, wait_for};
use crate::trio::Trio;

/// Runs a command line whose first word is the name of a script.
fn script(line: &str, address: &str) -> CommandOutput {
    script_with_input(line, address, "")
}

fn script_with_input(line: &str, address: &str, input: &str) -> CommandOutput {
    let (mut words, mut command) = (line.split(' '), binary());
    command.arg0(format!("/opt/kafka/bin/{}", words.next().unwrap()));
    command.args(words).args(["--bootstrap-server", address]);
    run(command, input.as_bytes())
}

fn free_address() -> String {
    timberline_test_support::free_address().to_string()
}

#[test]
fn topics_are_set_up_as_with_kafkas_scripts() {
    let address = free_address();
    let _broker = Broker::start_with(&["--kafka-listen", &address]);
    let topics = |options: &str| script(&format!("kafka-topics.sh {options}"), &address);
    let create = "--create --topic a --partitions 2 --config cleanup.policy=compact,delete";
    assert_eq!(topics(create).ok().out, "Created topic a.\n");
    topics(create).fails(1, &["Topic 'a' already exists."]);
    assert_eq!(topics(&format!("{create} --if-not-exists")).ok().out, "");
    topics("--create --topic=ab").ok();
    topics("--create --topic b --config retention.ms=soon").fails(1, &["retention.ms"]);
    assert_eq!(topics("--list --exclude-internal").ok().out, "a\nab\n");

    topics("--alter --topic a --partitions 3").ok();
    let change = "kafka-configs --alter --entity-type topics --entity-name a --add-config retention.ms=60000,cleanup.policy=[delete]";
    let changed = script(change, &address).ok().out;
    assert_eq!(changed, "Completed updating config for topic a.\n");
    let described = topics("--describe --topic a").ok().out;
    for part in [
        "\tPartitionCount: 3\tReplicationFactor: 1\tConfigs: ",
        "retention.ms=60000",
        "\tTopic: a\tPartition: 2\tLeader: 1\tReplicas: 1\tIsr: 1\tElr: \tLastKnownElr: \n",
    ] {
        assert!(described.contains(part), "{described}");
    }

    topics("--alter --topic a --partitions 20").ok();
    topics("--alter --topic a.* --partitions 20").fails(1, &[]);
    assert!(
        topics("--describe --topic ab")
            .ok()
            .out
            .contains("PartitionCount: 20")
    );

    topics("--delete --topic a").ok();
    assert_eq!(topics("--list --topic a.*").ok().out, "ab\n");
    topics("--describe --topic a").fails(1, &["Topic 'a' does not exist as expected"]);
    topics("--delete --topic a --if-exists").ok();
    topics("--describe --under-replicated-partitions").fails(1, &["Kafka's own image"]);

    let id = script("kafka-cluster.sh cluster-id", &address).ok().out;
    assert!(id.starts_with("Cluster ID: "), "{id}");
    script("cub kafka-ready 1 20", &address).ok();
    script(
        "cub kafka-ready 1 20",
        address.trim_start_matches("127.0.0.1"),
    )
    .ok();
    script("cub kafka-ready 2 2", &address).fails(1, &["1 of 2 brokers"]);
    script("cub kafka-ready 1 1", &free_address()).fails(1, &["no broker"]);
}

#[test]
fn clients_of_a_named_listener_get_each_brokers_address_for_it() {
    let mut trio = Trio::start(&[]);
    let addresses = [(); 3].map(|()| [free_address(), free_address()]);
    for (id, [first, second]) in (1..).zip(&addresses) {
        let listeners = format!("first://{first},SECOND://{second}");
        trio.kill(id);
        trio.restart(id, &[("TIMBERLINE_KAFKA__LISTENERS".to_owned(), listeners)]);
        let expected = (id == 1).then_some("has no listener FIRST");
        wait_for("the warning about other brokers", || {
            let health = run(trio.command(&["cluster", "health"]), b"");
            (expected.is_none_or(|text| health.out.contains(text))).then_some(())
        });
    }
    for listener in 0..2 {
        wait_for("the addresses of all brokers", || {
            let listed = script("kafka-broker-api-versions", &addresses[0][listener]).out;
            let line = |(id, of): (i32, &[String; 2])| format!("{} (id: {id} ", of[listener]);
            let mut lines = (1..).zip(&addresses).map(line);
            lines.all(|line| listed.contains(&line)).then_some(())
        });
    }
}

#[test]
fn invalid_named_listeners_are_rejected() {
    for (setting, expected) in [
        ("listeners=A://0.0.0.0:1", "is not loopback"),
        ("listeners=A://localhost:1", "is not IP:PORT"),
        ("listeners=127.0.0.1:1", "is not NAME://HOST:PORT"),
        ("listeners=A://127.0.0.1:1,a://127.0.0.1:2", "used twice"),
        ("advertised_listeners=A://a:1", "has no listener A"),
    ] {
        run_without_broker(["server", "--set", &format!("kafka.{setting}")]).fails(2, &[expected]);
    }
}

/// `tests/kafka/reference/record_console.py` has recorded the transcript with Kafka 4.3.1.
#[test]
fn the_console_scripts_print_what_kafkas_do() {
    let address = free_address();
    let _broker = Broker::start_with(&[
        "--kafka-listen",
        &address,
        "--set",
        "kafka.auto_create_topics=true",
    ]);
    // The wording of errors and warnings differs.
    let results = |text: &str| {
        let lines = text.trim_start().lines().map(str::trim_end);
        let lines = lines.filter(|line| {
            !["Error: ", "Warn: ", "* "]
                .iter()
                .any(|start| line.starts_with(start))
        });
        Vec::from_iter(lines).join("\n").trim_start().to_owned()
    };
    for step in include_str!("../fixtures/kafka-console.txt")
        .split("$ ")
        .skip(1)
    {
        let (line, expected) = step.split_once('\n').unwrap();
        let (line, input) = line.split_once(" < ").unwrap_or((line, ""));
        let input: String = serde_json::from_str(&format!("\"{input}\"")).unwrap();
        let output = script_with_input(line, &address, &input);
        match expected.strip_suffix("status 0\n") {
            Some(expected) => assert_eq!(
                (output.code, results(&output.out)),
                (0, results(expected)),
                "{line}"
            ),
            None => drop(output.fails(1, &[])),
        }
    }
    script(
        "kafka-console-producer --topic a --producer-property security.protocol=SSL",
        &address,
    )
    .fails(1, &["security.protocol is not supported"]);
}
