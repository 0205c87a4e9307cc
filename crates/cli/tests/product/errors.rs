//! Tests of exit codes and error messages that need no broker.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;

use tempfile::TempDir;

use crate::harness::{binary, run, run_without_broker};

#[test]
fn an_unreachable_broker() {
    let mut command = binary();
    // Limit the wait for a restarting broker.
    let soon = ["--request-timeout", "100ms"];
    command.args(["topic", "list", "--bootstrap", "127.0.0.1:1"]);
    command.args(soon);
    let ran = run(command, b"").fails(
        1,
        &[
            "error: cannot reach 127.0.0.1:1: ",
            "[UNREACHABLE]",
            "next: Start a broker with `timberline server`",
        ],
    );
    assert_eq!(ran.out, "");
}

#[test]
fn unknown_commands_exit_with_code_2() {
    for words in [&["verify", "replicas"][..], &["bench", "failover"]] {
        run_without_broker(words).fails(2, &["unrecognized subcommand"]);
    }
}

#[test]
fn thread_creation_failure_is_reported() {
    let mut command = binary();
    // Request a stack larger than the address space.
    command.env("RUST_MIN_STACK", (1u64 << 60).to_string());
    command.args(["topic", "list", "--bootstrap", "127.0.0.1:1"]);
    run(command, b"").fails(1, &["cannot start a thread", "limits"]);
}

#[test]
fn bytes_that_are_not_utf8() {
    let latin = OsStr::from_bytes(b"gr\xf6\xdfe");
    let dir = TempDir::new().unwrap();
    let server = |variable: &str, data_dir: &OsStr| {
        let mut command = binary();
        // Startup fails on the invalid log filter only if all earlier checks pass.
        command.args(["server", "--log-filter", "=x=", "--data-dir"]);
        command.arg(dir.path().join(data_dir)).env(variable, latin);
        run(command, b"")
    };
    server("GECOS", "d".as_ref()).fails(2, &["log filter"]);
    server("TIMBERLINE_BROKER__RACK", "d".as_ref())
        .fails(2, &["TIMBERLINE_BROKER__RACK", "not UTF-8"]);
    server("GECOS", latin).fails(2, &["--data-dir", "not UTF-8"]);
    // Create the directory that earlier releases used for the data.
    fs::create_dir(dir.path().join(&*latin.to_string_lossy())).unwrap();
    server("GECOS", latin).fails(2, &["log filter"]);
    run_without_broker(["produce".as_ref(), latin]).fails(2, &["UTF-8"]);
}

#[test]
fn usage() {
    run_without_broker([""; 0]).fails(2, &["Usage: timberline"]);
    run_without_broker(["prodcue"]).fails(2, &["produce"]);
    run_without_broker(["produce"]).fails(2, &["<TOPIC>"]);
    run_without_broker(["topic", "create", "t", "--partitions", "many"]).fails(2, &["many"]);
    run_without_broker(["bench", "produce", "t", "--size", "1XB"]).fails(2, &["1XB"]);
    let help = run_without_broker(["--help"]).ok().out;
    assert!(
        help.contains("timberline demo") && help.contains("Exit codes"),
        "{help}"
    );
    for command in [
        "server",
        "produce",
        "consume",
        "demo",
        "topic create",
        "topic trim",
        "bench produce",
        "verify log",
        "cluster info",
        "completions",
        "explain",
    ] {
        let mut words: Vec<_> = command.split(' ').collect();
        words.push("--help");
        let help = run_without_broker(words).ok().out;
        assert!(
            help.contains("Examples:") && help.contains(&format!("timberline {command}")),
            "{command} does not teach by example"
        );
    }
    assert!(
        run_without_broker(["--version"])
            .ok()
            .out
            .starts_with("timberline ")
    );
}

#[test]
fn configuration_errors_name_key_line_and_the_nearest_key() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("broker.toml");
    let name = file.to_str().unwrap();
    let check = |text: &str, parts: &[&str]| {
        fs::write(&file, text).unwrap();
        let ran = run_without_broker([
            "server",
            "--config",
            name,
            "--data-dir",
            dir.path().join("d").to_str().unwrap(),
        ]);
        ran.fails(2, parts).fails(2, &["CONFIG_INVALID", "next:"]);
    };
    check(
        "[log]\nsegment_byte = \"1GiB\"\n",
        &[
            "broker.toml:2",
            "log.segment_byte",
            "did you mean `log.segment_bytes`",
        ],
    );
    check("\n[lisen]\n", &["broker.toml:2", "lisen", "[listen]"]);
    check(
        "[log]\nsegment_bytes = \"lots\"\n",
        &["broker.toml:2", "log.segment_bytes", "lots"],
    );
    check("[broker]\nid = 0\n", &["broker.id", "out of range"]);
    check("[broker\n", &["broker.toml:1"]);
    check(
        "[listen]\ngrpc = \"0.0.0.0:0\"\n",
        &["listen.grpc", "loopback", "listen.insecure"],
    );
    run_without_broker(["server", "--set", "log.segment_byte=1GiB"])
        .fails(2, &["flag", "did you mean"]);
    run_without_broker(["server", "--config", "/nonexistent/x.toml"])
        .fails(2, &["/nonexistent/x.toml"]);
    run_without_broker(["server", "--log-filter", "=x="]).fails(2, &["log filter"]);
    let mut command = binary();
    command
        .arg("server")
        .env("TIMBERLINE_LOG__SEGMENT_BYTE", "1GiB");
    run(command, b"").fails(2, &["TIMBERLINE_LOG__SEGMENT_BYTE", "did you mean"]);
    assert!(!dir.path().join("d").exists(), "nothing was made");
}

#[test]
fn an_invalid_address_is_explained() {
    for (address, parts) in [
        ("127.0.0.1", &["port is missing", "127.0.0.1:7071"][..]),
        ("a:1,broker2", &["port is missing in `broker2`"]),
        (
            "http://127.0.0.1:7071",
            &["leave out `http://`: 127.0.0.1:7071"],
        ),
        ("broker:x", &["`broker:x` is not HOST:PORT"]),
    ] {
        run_without_broker(["topic", "list", "--bootstrap", address]).fails(2, parts);
    }
    let ran =
        run_without_broker(["probe", "--http", "127.0.0.1:1"]).fails(1, &["--http HOST:PORT"]);
    assert!(!ran.err.contains("--bootstrap"), "{}", ran.err);
}

#[test]
fn a_reason_is_explained_and_a_misspelt_one_guessed() {
    let text = run_without_broker(["explain", "NO_LEADER"]).ok().out;
    assert!(
        text.contains("The partition currently has no leader."),
        "{text}"
    );
    run_without_broker(["explain", "NOLEADER"]).fails(1, &["did you mean `NO_LEADER`?"]);
}
