//! Connection profiles. The browser test of the console also uses them, with TLS and passwords.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::harness::{Broker, CommandOutput, binary, run};

fn run_in(config: &Path, line: &str, variables: &[(&str, &str)]) -> CommandOutput {
    let mut command = binary();
    command
        .args(line.split(' '))
        .env("XDG_CONFIG_HOME", config)
        .envs(variables.iter().copied());
    run(command, b"pencil\n")
}

#[test]
fn a_command_uses_a_profile_or_the_variables_but_not_both() {
    let (config, a, b) = (
        tempfile::tempdir().unwrap(),
        Broker::start(),
        Broker::start(),
    );
    let run = |line: &str, variables: &[(&str, &str)]| run_in(config.path(), line, variables);
    for (name, broker) in [("a", &a), ("b", &b)] {
        run(
            &format!("profile create {name} --bootstrap {}", broker.grpc()),
            &[],
        )
        .ok();
        run(&format!("topic create {name}"), &[]).ok();
    }
    run("profile use a", &[]).ok();
    let (at_b, named_b) = (
        ("TIMBERLINE_BOOTSTRAP", b.grpc()),
        ("TIMBERLINE_PROFILE", "b"),
    );
    for (flags, variables, expected) in [
        ("", &[][..], "a"),
        ("", &[at_b], "b"),
        ("", &[named_b], "b"),
        (
            " --profile a",
            &[at_b, ("TIMBERLINE_TLS", "1"), ("TIMBERLINE_USER", "x")],
            "a",
        ),
        (&format!(" --bootstrap {}", a.grpc()), &[named_b], "a"),
    ] {
        assert_eq!(
            run(&format!("topic list -o json{flags}"), variables)
                .ok()
                .json()[0]["name"],
            expected
        );
    }
    for line in [
        "--profile b topic list",
        &format!("-b {} topic list", b.grpc()),
    ] {
        assert_eq!(
            run(&format!("{line} -o json"), &[]).ok().json()[0]["name"],
            "b"
        );
    }
    run("--profile b server", &[]).fails(2, &["--profile"]);
    let at_a = format!("This changes the cluster a at {}.", a.grpc());
    run("topic delete a", &[]).fails(1, &[&at_a, "nothing was changed"]);
    // The flag overrides the profile, whose name would then mislead.
    let line = format!("topic delete b --profile a -b {}", b.grpc());
    run(&line, &[]).fails(1, &[&format!("This changes the cluster at {}.", b.grpc())]);
    run("topic list", &[at_b, named_b]).fails(2, &["both"]);
    run("topic list", &[("TIMBERLINE_USER", "x")]).fails(2, &["profile a does not apply"]);
    b.run(&["queue", "create", "b", "--dead-letters", "dead"])
        .ok();
    b.run_with(&["produce", "b"], "job").ok();
    assert_eq!(
        run(
            "queue work b -n 1 --profile b -- printenv TIMBERLINE_PROFILE",
            &[]
        )
        .out,
        "b\n"
    );
    run(
        &format!("queue work b --profile a --bootstrap {} -- true", b.grpc()),
        &[],
    )
    .fails(2, &["would inherit"]);
    run("profile delete a", &[]).ok();
    run("topic list --profile a", &[]).fails(2, &["no profile named a"]);
    run("profile use ../b", &[]).fails(2, &["name"]);
}

#[test]
fn a_secret_stays_private() {
    let config = tempfile::tempdir().unwrap();
    let run = |line| run_in(config.path(), line, &[]);
    run("profile create p --bootstrap 127.0.0.1:1 --tls --user u --password-stdin").ok();
    let file = config.path().join("timberline/profiles/p.toml");
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert!(!run("profile list -o json").ok().out.contains("pencil"));
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o644)).unwrap();
    run("topic list").fails(2, &["chmod 600"]);
    std::fs::write(&file, "password = pencil").unwrap();
    assert!(
        !run("topic list")
            .fails(2, &["line 1"])
            .err
            .contains("pencil")
    );
}
