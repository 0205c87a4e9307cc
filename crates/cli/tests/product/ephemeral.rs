//! `timberline server --ephemeral`.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command};

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::harness::{binary, finish, run, signal, spawn, wait_for};

fn server(tmp: &TempDir, flags: &[&str]) -> Command {
    let mut command = binary();
    command
        .args(["server", "--ephemeral"])
        .args(flags)
        .env("TMPDIR", tmp.path());
    command
}

fn next_line(child: &mut Child) -> Value {
    let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
    serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap()
}

fn is_empty(tmp: &TempDir) -> bool {
    tmp.path().read_dir().unwrap().next().is_none()
}

fn await_closed_ports(ready: &Value) {
    for address in ready["kafka"].as_str().unwrap().split(',') {
        wait_for("the broker to exit", || TcpStream::connect(address).err());
    }
}

fn client(ready: &Value, arguments: &str, input: &str) -> Vec<u8> {
    let mut command = binary();
    command
        .args(arguments.split(' '))
        .args(["--bootstrap", ready["grpc"].as_str().unwrap()]);
    run(command, input.as_bytes()).ok().bytes
}

#[test]
fn brokers_clean_up_when_their_parent_is_killed() {
    for flags in ["", "--brokers 3"] {
        let tmp = TempDir::new().unwrap();
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &format!("\"$0\" server --ephemeral {flags} & wait")])
            .arg(binary().get_program())
            .env("TMPDIR", tmp.path());
        let mut parent = spawn(shell);
        let ready = next_line(&mut parent);
        client(&ready, "topic create t", "");
        assert!(!is_empty(&tmp));
        parent.kill().unwrap();
        parent.wait().unwrap();
        await_closed_ports(&ready);
        wait_for("the directory to be deleted", || {
            is_empty(&tmp).then_some(())
        });
    }
}

#[test]
fn only_the_directory_of_a_killed_broker_is_deleted_by_the_next_one() {
    let tmp = TempDir::new().unwrap();
    let exists = |ready: &Value| Path::new(ready["data_dir"].as_str().unwrap()).exists();
    let [mut killed, mut running] =
        [&["--brokers", "1"][..], &[]].map(|flags| spawn(server(&tmp, flags)));
    let [of_killed, of_running] = [&mut killed, &mut running].map(next_line);
    killed.kill().unwrap();
    killed.wait().unwrap();
    await_closed_ports(&of_killed);
    let mut next = spawn(server(&tmp, &[]));
    next_line(&mut next);
    assert!(!exists(&of_killed) && exists(&of_running));
    for (child, how) in [(running, Signal::TERM), (next, Signal::HUP)] {
        signal(child.id(), how);
        assert_eq!(finish(child).code, 0);
    }
    assert!(is_empty(&tmp));
}

#[test]
fn records_survive_kill_and_restart_commands() {
    let tmp = TempDir::new().unwrap();
    let mut cluster = spawn(server(&tmp, &["--brokers", "3"]));
    let ready = next_line(&mut cluster);
    let mut succeeds = |command: &str| {
        writeln!(cluster.stdin.as_mut().unwrap(), "{command}").unwrap();
        next_line(&mut cluster)["ok"] == true
    };
    client(
        &ready,
        "topic create t --partitions 1 --replication-factor 3",
        "",
    );
    client(&ready, "produce t", "a\n");
    assert!(succeeds("kill 1"));
    client(&ready, "produce t", "b\n");
    for command in ["kill 1", "restart 4", "kill", &"x".repeat(5000)] {
        assert!(!succeeds(command), "{command}");
    }
    for command in [
        "kill 2",
        "kill 3",
        "restart 1",
        "restart 2",
        "restart 3",
        "restart 3",
    ] {
        assert!(succeeds(command), "{command}");
    }
    assert_eq!(client(&ready, "consume t --until-end", ""), b"a\nb\n");
    signal(cluster.id(), Signal::TERM);
    assert_eq!(finish(cluster).code, 0);
}

#[test]
fn invalid_options_leave_nothing_behind() {
    let tmp = TempDir::new().unwrap();
    for (flags, expected) in [
        (&["--set", "storage.data_dir=mine"][..], "storage.data_dir"),
        (&["--set", "num.partitions=1"], "kafka.partitions"),
        (&["--brokers", "3", "--set", "broker.id=1"], "broker.id"),
        (&["--brokers", "2"], "1 or 3"),
        (&["--seeds", "127.0.0.1:1"], "cluster.seeds"),
        (&["--kafka-environment"], "KAFKA_SUPER_USERS"),
    ] {
        let mut command = server(&tmp, flags);
        command.env("KAFKA_SUPER_USERS", "User:admin");
        run(command, b"").fails(2, &[expected]);
        assert!(is_empty(&tmp));
    }
}
