//! Container support: probes, `can-stop`, rack validation and the files of `deploy/`.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use timberline_test_support::free_address;

use crate::harness::{Broker, binary, run, run_without_broker};

#[test]
fn probe_queries_a_broker() {
    let mut broker = Broker::start();
    let http = broker.http();
    for probe in ["readyz", "livez", "startupz"] {
        let ran = run_without_broker(["probe", probe, "--http", &http, "--timeout", "20s"]).ok();
        assert_eq!(ran.out, "ok\n");
    }
    // Use the same environment variable as the broker, as a container would.
    let mut command = binary();
    command
        .args(["probe", "--timeout", "20s"])
        .env("TIMBERLINE_LISTEN__HTTP", &http);
    assert_eq!(run(command, b"").ok().out, "ok\n");
    broker.kill();
    run_without_broker(["probe", "--http", &http]).fails(1, &["no response from", "UNREACHABLE"]);
}

#[test]
fn probe_reports_failure_and_times_out() {
    // With an unreachable seed, the broker starts but is not ready.
    let dir = tempfile::tempdir().unwrap();
    let http = free_address().to_string();
    let mut child = binary()
        .args(["server", "--data-dir"])
        .arg(dir.path())
        .args([
            "--grpc-listen",
            "127.0.0.1:0",
            "--peer-listen",
            "127.0.0.1:0",
        ])
        .args(["--http-listen", &http, "--seeds", "127.0.0.1:1,127.0.0.1:2"])
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .spawn()
        .unwrap();
    crate::harness::wait_for("it to live", || {
        (run_without_broker(["probe", "livez", "--http", &http]).code == 0).then_some(())
    });
    for probe in ["readyz", "startupz"] {
        let ran = run_without_broker(["probe", probe, "--http", &http, "--timeout", "20s"]);
        ran.fails(3, &["starting"]);
    }
    child.kill().unwrap();
    child.wait().unwrap();

    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    run_without_broker(["probe", "--http", &address, "--timeout", "200ms"])
        .fails(1, &["no response from"]);
}

#[test]
fn can_stop_defaults_to_the_local_broker_and_times_out() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    // It is never safe to stop the only broker.
    let flags = ["broker", "can-stop", "--wait", "--wait-timeout", "300ms"];
    let mut command = broker.command(flags);
    command.env("TIMBERLINE_BROKER__ID", "1");
    run(command, b"").fails(3, &["without broker 1 there is no majority"]);
    broker.run(&flags).fails(2, &["<BROKER>"]);
}

#[test]
fn an_empty_rack_is_rejected() {
    run_without_broker(["server", "--rack", ""]).fails(2, &["the rack is empty"]);
}

#[test]
fn files_are_generated() {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy");
    let rules = fs::read_to_string(deploy.join("prometheus/timberline.rules.yml")).unwrap();
    assert_eq!(run_without_broker(["generate", "alerts"]).ok().out, rules);
    // The chart has a copy, because a link would break when the chart is copied.
    let copy = deploy.join("kubernetes/timberline/files/timberline.rules.yml");
    assert!(
        fs::read_to_string(&copy).unwrap() == rules,
        "copy the alerts to {}",
        copy.display()
    );
    run_without_broker(["generate", "compose"]).fails(2, &["--output"]);

    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().join("new");
    let at = at.to_str().unwrap();
    let output = run_without_broker(["generate", "compose", "--output", at])
        .ok()
        .out;
    assert!(output.contains("compose/docker-compose.yml"), "{output}");
    for file in output.lines() {
        let name = Path::new(file).strip_prefix(at).unwrap();
        assert_eq!(
            fs::read(file).unwrap(),
            fs::read(deploy.join(name)).unwrap()
        );
    }
    fs::write(output.lines().next().unwrap(), "mine").unwrap();
    run_without_broker(["generate", "compose", "--output", at]).fails(1, &["differs", "--force"]);
    run_without_broker(["generate", "compose", "--output", at, "--force"]).ok();
}
