//! Tests the `timberline dev` commands.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use timberline_test_support::{base_port, watch_process};

use crate::harness::{CommandOutput, binary, finish, run, signal, wait_for};

struct Dev {
    dir: TempDir,
    base: String,
}

impl Dev {
    fn new() -> Dev {
        Dev {
            dir: TempDir::new().unwrap(),
            base: base_port().to_string(),
        }
    }

    fn home(&self) -> &Path {
        self.dir.path()
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = binary();
        command
            .arg("dev")
            .args(args)
            .current_dir(self.home())
            .env("XDG_STATE_HOME", self.home().join("state"));
        command
    }

    fn run(&self, args: &[&str]) -> CommandOutput {
        run(self.command(args), b"")
    }

    fn up(&self) -> CommandOutput {
        let grpc = format!("127.0.0.1:{}", self.base).parse().unwrap();
        watch_process(1, &self.home().join("elsewhere/broker-1/log"), grpc);
        self.run(&[
            "up",
            "--brokers",
            "1",
            "--detach",
            "--dir",
            "elsewhere",
            "--base-port",
            &self.base,
        ])
    }

    fn broker(&self) -> Value {
        self.run(&["status", "-o", "json"]).ok().json()["brokers"][0].clone()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self
            .command(&["down"])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
    }
}

#[test]
fn a_broker_is_killed_paused_resumed_and_started_again() {
    let dev = Dev::new();
    dev.run(&["status"])
        .fails(1, &["there is no cluster", "timberline dev up"]);
    let up = dev.up().ok();
    assert!(
        up.out
            .contains(&format!("bootstrap  127.0.0.1:{}", dev.base)),
        "{}",
        up.out
    );
    let export = format!("export TIMBERLINE_BOOTSTRAP=127.0.0.1:{}", dev.base);
    assert!(up.out.contains(&export), "{}", up.out);
    let first = dev.broker();
    assert_eq!(
        (&first["id"], &first["state"]),
        (&1.into(), &"running".into())
    );
    dev.up().fails(1, &["is running", "dev down"]);
    dev.run(&["kill", "2"]).fails(2, &["there is no broker 2"]);
    dev.run(&["kill", "1"]).ok();
    let dead = dev.broker();
    assert_eq!(
        (&dead["pid"], &dead["state"]),
        (&Value::Null, &"down".into())
    );
    dev.run(&["kill", "1"])
        .fails(1, &["is down", "dev restart 1"]);
    dev.run(&["restart", "1"]).ok();
    dev.run(&["pause", "1"]).ok();
    wait_for("the pause", || {
        (dev.broker()["state"] == "paused").then_some(())
    });
    dev.run(&["resume", "1"]).ok();
    wait_for("the end of the pause", || {
        (dev.broker()["state"] == "running").then_some(())
    });
    let second = dev.broker();
    assert_ne!(first["pid"], second["pid"]);
    // `dev down` also stops a paused broker.
    dev.run(&["pause", "1"]).ok();
    dev.run(&["down"]).ok();
    assert_eq!(dev.broker()["state"], "down");
    // An existing cluster can be restarted only with its original layout.
    dev.run(&["up", "--brokers", "2", "--dir", "elsewhere"])
        .fails(1, &["holds a cluster of 1 broker in"]);
    dev.run(&["up", "--detach", "--dir", "elsewhere"]).ok();
    assert_eq!(dev.broker()["grpc"], first["grpc"]);
}

#[test]
fn a_port_in_use_is_named() {
    let dev = Dev::new();
    let _held = TcpListener::bind(format!("127.0.0.1:{}", dev.base)).unwrap();
    dev.up().fails(
        1,
        &[
            &dev.base,
            "broker 1",
            "in use",
            "--base-port",
            "ADDRESS_IN_USE",
        ],
    );
}

#[test]
fn in_the_foreground_a_signal_brings_it_down() {
    let dev = Dev::new();
    let up = dev
        .command(&["up", "--brokers", "1", "--base-port", &dev.base])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    wait_for("the broker", || {
        let status = dev.run(&["status", "-o", "json"]);
        (status.code == 0 && status.json()["brokers"][0]["state"] == "running").then_some(())
    });
    signal(up.id(), Signal::INT);
    let ran = finish(up);
    assert!(
        ran.code == 0 || ran.err.contains("interrupted"),
        "{}{}",
        ran.out,
        ran.err
    );
    wait_for("its end", || {
        (dev.broker()["state"] == "down").then_some(())
    });
}

#[test]
fn a_removed_broker_is_left_out_when_the_others_start_again() {
    let dev = Dev::new();
    let start = ["up", "--detach", "--brokers", "4", "--base-port", &dev.base];
    dev.run(&start).ok();
    let bootstrap = format!("127.0.0.1:{}", dev.base);
    let broker = |args: &[&str]| {
        let mut command = binary();
        let args = [&["broker"], args, &["--bootstrap", &bootstrap]].concat();
        command.args(args);
        run(command, b"").ok()
    };
    broker(&["decommission", "4", "--wait"]);
    broker(&["decommission", "4", "--remove"]);
    wait_for("its end", || {
        let status = dev.run(&["status", "-o", "json"]).ok().json();
        (status["brokers"][3]["state"] == "down").then_some(())
    });
    dev.run(&["restart", "4"])
        .fails(5, &["broker 4 was removed", "an empty directory"]);
    dev.run(&["down"]).ok();
    let up = dev.run(&["up", "--detach"]).ok();
    assert!(up.out.contains("broker 4 was removed"), "{}", up.out);
    let status = dev.run(&["status", "-o", "json"]).ok().json();
    assert_eq!(status["brokers"].as_array().map(Vec::len), Some(3));
}
