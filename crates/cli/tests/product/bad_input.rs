//! Operator mistakes must produce clear errors and no damage. See `errors` for invalid
//! configuration and the broker's tests for full disks.

use std::fs;
use std::net::TcpListener;
use std::time::Duration;

use rustix::process::Signal;
use tempfile::TempDir;

use crate::harness::{Broker, run_without_broker, signal, wait_for};

#[test]
fn unreadable_configuration_is_reported() {
    let dir = TempDir::new().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    fs::write(path("binary.toml"), b"[broker]\nid = \xff\xfe\n").unwrap();
    fs::create_dir(path("directory.toml")).unwrap();
    for name in ["missing.toml", "binary.toml", "directory.toml"] {
        let ran = run_without_broker([
            "server",
            "--config",
            &path(name),
            "--data-dir",
            &path("data"),
        ]);
        ran.fails(2, &[&path(name), "CONFIG_INVALID", "next:"]);
    }
    assert!(!fs::exists(path("data")).unwrap(), "nothing was made");
}

#[test]
fn port_in_use_is_reported_with_its_key() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    let dir = TempDir::new().unwrap();
    let data = dir.path().join("data");
    for (flag, key) in [
        ("--grpc-listen", "listen.grpc"),
        ("--http-listen", "listen.http"),
        ("--peer-listen", "listen.peer"),
    ] {
        let mut args = vec!["server", "--data-dir", data.to_str().unwrap()];
        for other in ["--grpc-listen", "--http-listen", "--peer-listen"] {
            args.extend([other, if other == flag { &taken } else { "127.0.0.1:0" }]);
        }
        // The peer listener is opened only if seeds are configured.
        args.extend(["--seeds", "127.0.0.1:1"]);
        run_without_broker(args).fails(1, &[&taken, key, "ADDRESS_IN_USE", "next:"]);
    }
}

#[test]
fn unusable_data_directory_is_reported() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, "mine").unwrap();
    let below = file.join("data");
    // Not even root can create a directory in `/sys`.
    let sys = "/sys/timberline".as_ref();
    // The error names the path that causes the problem.
    for (path, named) in [
        (file.as_path(), file.as_path()),
        (&below, &file),
        (sys, sys),
    ] {
        let (path, named) = (path.to_str().unwrap(), named.to_str().unwrap());
        let ran = run_without_broker([
            "server",
            "--data-dir",
            path,
            "--grpc-listen",
            "127.0.0.1:0",
            "--http-listen",
            "127.0.0.1:0",
        ]);
        ran.fails(1, &[named, "DATA_DIR_UNUSABLE", "--data-dir"]);
    }
    assert_eq!(fs::read_to_string(file).unwrap(), "mine");
}

#[test]
fn a_second_signal_or_kill_9_in_the_middle_of_a_stop_loses_nothing() {
    let mut broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    let mut expected = String::new();
    for (round, second) in [Signal::TERM, Signal::KILL, Signal::TERM, Signal::INT]
        .iter()
        .enumerate()
    {
        let records: String = (0..200).map(|n| format!("{round}-{n}\n")).collect();
        broker.run_with(&["produce", "t"], &records).ok();
        expected.push_str(&records);
        let pid = broker.pid();
        signal(pid, Signal::TERM);
        std::thread::sleep(Duration::from_millis(round as u64));
        // The broker may have exited already.
        let _ = rustix::process::kill_process(
            rustix::process::Pid::from_raw(pid as i32).unwrap(),
            *second,
        );
        let mut child = broker.take();
        wait_for("the broker to end", || child.try_wait().unwrap());
        broker.spawn(&[]);
    }
    assert_eq!(
        broker.run(&["consume", "t", "--until-end"]).ok().out,
        expected
    );
}
