//! Warnings that need an operator's attention but do not make a cluster unhealthy.

use std::net::TcpListener;

use crate::harness::{Broker, run, wait_for};
use crate::trio::Trio;

fn listen(key: &str, value: &str) -> [(String, String); 1] {
    [(format!("TIMBERLINE_LISTEN__{key}"), value.to_owned())]
}

/// Waits until the cluster is healthy and warns about these brokers, then returns the warning text.
#[track_caller]
fn warnings_of(trio: &Trio, brokers: &[i64]) -> String {
    wait_for("the warnings", || {
        let health = run(trio.command(&["cluster", "health", "-o", "json"]), b"");
        let health = (health.code == 0).then(|| health.json())?;
        // Ignore host warnings, such as an in-memory temporary directory, which apply to all
        // brokers.
        let mut warnings = health["warnings"].as_array().unwrap().clone();
        warnings.retain(|warning| warning["text"].as_str().unwrap().contains("reach"));
        let about = warnings
            .iter()
            .map(|warning| warning["broker"].as_i64().unwrap());
        let is_so = about.eq(brokers.iter().copied());
        is_so.then(|| serde_json::to_string(&warnings).unwrap())
    })
}

#[test]
fn warns_until_a_broker_has_a_kafka_listener() {
    let mut trio = Trio::start(&[]);
    warnings_of(&trio, &[]);
    trio.kill(2);
    trio.restart(2, &listen("KAFKA", "none"));
    assert!(warnings_of(&trio, &[2]).contains("set listen.kafka"));
    let health = run(trio.command(&["cluster", "health"]), b"");
    let line = "warning: broker 2: Kafka clients of broker";
    assert!(health.out.contains(line), "{}", health.out);
    trio.kill(2);
    trio.restart(2, &[]);
    warnings_of(&trio, &[]);
}

#[test]
fn warns_if_a_broker_limit_is_below_a_topic_limit() {
    let mut trio = Trio::start(&[]);
    warnings_of(&trio, &[]);
    let create = ["topic", "create", "t", "--config=max.message.bytes=8000000"];
    run(trio.command(&create), b"").ok();
    trio.kill(3);
    let limit = "TIMBERLINE_LIMITS__MESSAGE_BYTES_MAX";
    trio.restart(3, &[(limit.to_owned(), "2MiB".to_owned())]);
    let line = "warning: broker 3: topic t has max.message.bytes=8000000";
    let health = wait_for("the warning", || {
        let health = run(trio.command(&["cluster", "health"]), b"").out;
        health.contains(line).then_some(health)
    });
    let named = health.matches("limits.message_bytes_max of 2MiB");
    assert_eq!(named.count(), 1, "{health}");
}

#[test]
fn warns_about_a_leader_that_clients_cannot_reach() {
    let mut trio = Trio::start(&[]);
    warnings_of(&trio, &[]);
    let create = ["topic", "create", "t", "--partitions=3"];
    let create = [create.as_slice(), &["--replication-factor=1"]].concat();
    run(trio.command(&create), b"").ok();
    // This listener accepts connections but never responds.
    let mute = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = mute.local_addr().unwrap().to_string();
    trio.kill(3);
    trio.restart(3, &listen("GRPC_ADVERTISE", &address));
    // The first warnings may refer to the broker's previous address.
    wait_for("the new address", || {
        warnings_of(&trio, &[3]).contains(&address).then_some(())
    });

    let described = run(trio.command(&["topic", "describe", "t"]), b"").ok();
    let line = "Broker 3 did not respond";
    assert!(described.out.contains(line), "{}", described.out);
    let read = run(trio.command(&["consume", "t", "--timeout=4s"]), b"");
    read.fails(4, &["waiting: ", &address, "UNREACHABLE"]);
}

#[test]
fn settings_of_a_feature_that_is_off_are_warnings() {
    let settings = [
        ("TIER__ENDPOINT", "http://127.0.0.1:1", "[tier]"),
        ("BACKUP__INTERVAL", "5m", "[backup]"),
        ("CANARY__INTERVAL", "5s", "[canary]"),
        ("ACCESS__SUPER_USERS", "admin", "access.super_users"),
        ("ACCESS__METRICS_USERS", "scraper", "access.metrics_users"),
    ];
    let environment =
        settings.map(|(key, value, _)| (format!("TIMBERLINE_{key}"), value.to_owned()));
    let broker = Broker::start_in(environment.to_vec(), &[]);
    wait_for("the warnings", || {
        let health = broker.run(&["cluster", "health"]).out;
        let is_named = |(.., key): &(_, _, &str)| health.contains(&format!("{key} has no effect"));
        settings.iter().all(is_named).then_some(())
    });
}

#[test]
fn settings_that_a_store_does_not_use_are_warnings() {
    let store = tempfile::tempdir().unwrap();
    let url = format!("tier.url={}", store.path().display());
    let broker = Broker::start_with(&[
        "--set",
        &url,
        "--set",
        "tier.kms_key=alias/a",
        "--set",
        "tier.endpoint=http://127.0.0.1:1",
        "--set",
        "backup.enable=false",
        "--set",
        "backup.retention=30d",
    ]);
    wait_for("the warning", || {
        let health = broker.run(&["cluster", "health"]).out;
        let expected = [
            "tier.kms_key has no effect",
            "tier.endpoint has no effect",
            "backup.enable is false",
        ];
        expected
            .iter()
            .all(|text| health.contains(text))
            .then_some(())
    });
}

#[test]
fn a_password_that_nothing_checks_is_a_warning() {
    let broker = Broker::start();
    broker
        .run_with(
            &["user", "create", "alice", "--password-stdin", "--prepare"],
            "a long enough password\n",
        )
        .ok();
    wait_for("the warning", || {
        let health = broker.run(&["cluster", "health"]).out;
        health.contains("passwords have no effect").then_some(())
    });
}
