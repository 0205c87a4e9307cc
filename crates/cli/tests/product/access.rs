//! Users, ACLs and quotas.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use timberline_test_support::base_port;

use crate::harness::{Broker, CommandOutput, binary, run, run_without_broker, wait_for};
use crate::tls::Certificates;
use crate::trio::{Trio, assert_each_once};

/// Generates certificates, including one for the administrator.
#[track_caller]
pub(crate) fn certificates(dir: &Path) -> Certificates {
    let certs = Certificates::make(dir, "ours");
    let to = dir.join("ours");
    let args = ["generate", "certificates", "--client", "admin", "--output"];
    run_without_broker(args.into_iter().chain([to.to_str().unwrap()])).ok();
    certs
}

/// A TLS client and its identity.
pub(crate) struct ClientIdentity<'a> {
    pub(crate) certificates: &'a Certificates,
    pub(crate) user: Option<(&'a str, &'a str)>,
}

impl ClientIdentity<'_> {
    pub(crate) fn apply(&self, command: &mut Command) {
        command.env("TIMBERLINE_TLS_CA", self.certificates.file("ca.pem"));
        match self.user {
            // Authenticated by certificate.
            Some(("admin", "")) => command
                .env(
                    "TIMBERLINE_TLS_CERTIFICATE",
                    self.certificates.file("admin.pem"),
                )
                .env("TIMBERLINE_TLS_KEY", self.certificates.file("admin.key")),
            Some((user, password)) => command
                .env("TIMBERLINE_USER", user)
                .env("TIMBERLINE_PASSWORD", password),
            None => command,
        };
    }

    #[track_caller]
    pub(crate) fn run(&self, broker: &Broker, args: &[&str], input: &str) -> CommandOutput {
        let mut command = broker.command(args);
        self.apply(&mut command);
        run(command, input.as_bytes())
    }
}

/// The settings that a secured broker needs in addition to its certificates.
pub(crate) fn secured(certs: &Certificates, uses: &[(&str, &str)]) -> Vec<(String, String)> {
    let mut all = vec![("CLIENT_CERTIFICATES", "false")];
    all.extend(uses);
    let mut environment = certs.broker_environment(&all);
    let access = [("MODE", "enforce"), ("SUPER_USERS", "admin")];
    let access = access.map(|(key, value)| (format!("TIMBERLINE_ACCESS__{key}"), value.to_owned()));
    environment.extend(access);
    environment
}

#[test]
#[ignore = "slow"]
fn users_may_do_only_what_acls_allow() {
    let dir = tempfile::tempdir().unwrap();
    let certs = certificates(dir.path());
    let audit = dir.path().join("audit.jsonl");
    let mut environment = secured(&certs, &[("GRPC", "required"), ("HTTP", "required")]);
    let trail = audit.to_str().unwrap().to_owned();
    environment.push(("TIMBERLINE_ACCESS__AUDIT_FILE".to_owned(), trail));
    let broker = Broker::start_in(environment, &[]);
    let admin = ClientIdentity {
        certificates: &certs,
        user: Some(("admin", "")),
    };
    let nobody = ClientIdentity {
        certificates: &certs,
        user: None,
    };
    for args in [&["topic", "list"][..], &["topic", "create", "t"]] {
        nobody
            .run(&broker, args, "")
            .fails(1, &["authentication is required", "UNAUTHENTICATED"]);
    }
    for topic in ["orders", "audit"] {
        admin.run(&broker, &["topic", "create", topic], "").ok();
    }
    let made = admin.run(&broker, &["user", "create", "alice", "-o", "json"], "");
    let password = made.ok().json()["password"].as_str().unwrap().to_owned();
    let alice = ClientIdentity {
        certificates: &certs,
        user: Some(("alice", &password)),
    };
    // An authenticated user without permissions.
    alice
        .run(&broker, &["produce", "orders"], "1\n")
        .fails(1, &["topic orders", "PERMISSION_DENIED"]);
    let add = [
        "acl",
        "add",
        "alice",
        "read,write",
        "topic:orders",
        "group:g",
    ];
    admin.run(&broker, &add, "").ok();
    alice.run(&broker, &["produce", "orders"], "1\n2\n").ok();
    let read = ["consume", "orders", "-e", "-f", "%v\n"];
    assert_eq!(alice.run(&broker, &read, "").ok().out, "1\n2\n");
    let in_group = ["consume", "orders", "--group", "g", "-e", "-f", "%v\n"];
    assert_eq!(alice.run(&broker, &in_group, "").ok().out, "1\n2\n");
    // Existing and missing topics produce the same error.
    for topic in ["audit", "nothing"] {
        let expected = format!("topic {topic}");
        alice
            .run(&broker, &["consume", topic, "-e"], "")
            .fails(1, &[&expected, "PERMISSION_DENIED"]);
    }
    let listed = alice
        .run(&broker, &["topic", "list", "-o", "json"], "")
        .ok();
    assert_eq!(listed.json().as_array().unwrap().len(), 1, "{}", listed.out);
    for args in [
        &["topic", "create", "mine"][..],
        &["topic", "delete", "orders", "--yes"],
        &["user", "list"],
        &["acl", "add", "alice", "all", "cluster"],
        &["group", "describe", "h"],
    ] {
        alice
            .run(&broker, args, "")
            .fails(1, &["alice", "PERMISSION_DENIED"]);
    }
    let explain = ["acl", "explain", "alice", "write", "topic:audit"];
    let expected = admin
        .run(&broker, &explain, "")
        .fails(3, &["may not write"]);
    assert!(
        expected
            .out
            .contains("no ACL allows alice to write topic audit")
    );
    let wrong = ClientIdentity {
        certificates: &certs,
        user: Some(("alice", "guess")),
    };
    wrong
        .run(&broker, &["topic", "list"], "")
        .fails(1, &["unknown user or wrong password"]);
    // Deny ACLs take precedence, and a deleted user cannot authenticate.
    let deny = ["acl", "add", "*", "write", "topic:*", "--deny"];
    admin.run(&broker, &deny, "").ok();
    alice
        .run(&broker, &["produce", "orders"], "3\n")
        .fails(1, &["alice is not allowed to write to any topic"]);
    admin.run(&broker, &["user", "delete", "alice"], "").ok();
    alice
        .run(&broker, &["topic", "list"], "")
        .fails(1, &["unknown user or wrong password"]);
    let trail = wait_for("the audit trail", || {
        let text = std::fs::read_to_string(&audit).ok()?;
        text.contains("no ACL allows alice to create topic mine")
            .then_some(text)
    });
    assert!(trail.contains(r#""user":"admin""#) && !trail.contains(&password));
}

/// Sends an HTTPS request, anonymously or with a client certificate, and returns the response.
pub(crate) fn https_get(
    http: &str,
    certs: &Certificates,
    path: &str,
    name: Option<&str>,
) -> String {
    let [ca, pem, key] = ["ca.pem".to_owned()]
        .into_iter()
        .chain(["pem", "key"].map(|ending| format!("{}.{ending}", name.unwrap_or("client"))))
        .map(|file| certs.file(&file))
        .collect::<Vec<_>>()
        .try_into()
        .unwrap();
    let login = name.map(|_| (Path::new(&pem), Path::new(&key)));
    let tls = timberline_client::ClientTls::new(Some(Path::new(&ca)), login).unwrap();
    let stream = TcpStream::connect(http).unwrap();
    let mut stream = tls.wrap(http, stream).unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: {http}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    String::from_utf8_lossy(&response).into_owned()
}

#[test]
fn pages_require_authentication_but_probes_do_not() {
    let dir = tempfile::tempdir().unwrap();
    let certs = certificates(dir.path());
    let mut environment = secured(&certs, &[("GRPC", "required"), ("HTTP", "required")]);
    for (key, value) in [
        ("ACCESS__METRICS_USERS", "client"),
        ("METRICS__GROUP_INTERVAL", "100ms"),
    ] {
        environment.push((format!("TIMBERLINE_{key}"), value.to_owned()));
    }
    let broker = Broker::start_in(environment, &[]);
    let announced = broker.announced();
    let (_, http) = announced.split_once("://").unwrap();
    let http = http.split('/').next().unwrap();
    for (path, expected) in [
        ("/livez", "200"),
        ("/metrics", "200"),
        ("/console/", "401"),
        ("/console/api/racks", "401"),
        ("/debug/config", "401"),
        ("/debug/log", "401"),
        ("/nothing", "401"),
    ] {
        let response = https_get(http, &certs, path, None);
        let status = response.lines().next().unwrap_or_default();
        assert!(status.contains(expected), "{path}: {status}");
    }
    // A certificate replaces the password, and a metrics user needs no ACL.
    for (path, name, expected) in [
        ("/console/", "admin", "200"),
        ("/debug/config", "admin", "200"),
        ("/metrics/detailed", "client", "200"),
        ("/debug/config", "client", "403"),
        ("/console/api/racks", "client", "403"),
    ] {
        let response = https_get(http, &certs, path, Some(name));
        let status = response.lines().next().unwrap_or_default();
        assert!(status.contains(expected), "{path} as {name}: {status}");
    }
    // Group names are visible only to authorized users; group counts are visible to all users.
    let admin = ClientIdentity {
        certificates: &certs,
        user: Some(("admin", "")),
    };
    admin.run(&broker, &["topic", "create", "t"], "").ok();
    admin.run(&broker, &["produce", "t"], "1\n").ok();
    // A topic's page needs no right to its configuration.
    for acl in [["describe", "cluster"], ["read", "topic:t"]] {
        admin
            .run(&broker, &["acl", "add", "client", acl[0], acl[1]], "")
            .ok();
    }
    let page = https_get(http, &certs, "/console/api/topics/t", Some("client"));
    assert!(page.starts_with("HTTP/1.1 200"), "{page}");
    let read = ["consume", "t", "--group", "takeover", "--count", "1"];
    admin.run(&broker, &read, "").ok();
    wait_for("the group in the metrics", || {
        let response = https_get(http, &certs, "/metrics", Some("client"));
        response.contains("group=\"takeover\"").then_some(())
    });
    let response = https_get(http, &certs, "/metrics", None);
    assert!(
        response.contains("timberline_groups 1") && !response.contains("takeover"),
        "{response}"
    );
}

/// Producers are unaffected while authentication is introduced and then enforced.
#[test]
#[ignore = "slow"]
fn a_running_cluster_is_secured_step_by_step() {
    let dir = tempfile::tempdir().unwrap();
    let certs = certificates(dir.path());
    let as_user = |name, password| ClientIdentity {
        certificates: &certs,
        user: Some((name, password)),
    };
    let (admin, alice) = (as_user("admin", ""), as_user("alice", "pencil"));
    let step = |grpc: &str, mode: &str| {
        let mut all = secured(&certs, &[("GRPC", grpc), ("PEER", "required")]);
        all.retain(|(key, _)| key != "TIMBERLINE_ACCESS__MODE");
        all.push(("TIMBERLINE_ACCESS__MODE".to_owned(), mode.to_owned()));
        all
    };
    let mut trio = Trio::start(&step("optional", "off"));
    let health = |command: &mut Command| admin.apply(command);
    trio.wait_healthy(&health);
    let run_as =
        |trio: &Trio, identity: Option<&ClientIdentity<'_>>, args: &[&str], input: &str| {
            let mut command = trio.command(args);
            if let Some(identity) = identity {
                identity.apply(&mut command);
            }
            run(command, input.as_bytes())
        };
    let create = ["topic", "create", "t", "--partitions", "3"];
    run_as(&trio, None, &create, "").ok();
    let create = ["user", "create", "alice", "--password-stdin", "--prepare"];
    run_as(&trio, Some(&admin), &create, "pencil\n").ok();
    let allow = ["acl", "add", "alice", "read,write", "topic:t", "--prepare"];
    run_as(&trio, Some(&admin), &allow, "").ok();
    let mut written = 0;
    for (grpc, mode, identity) in [
        ("optional", "log", None),
        ("optional", "log", Some(&alice)),
        ("required", "enforce", Some(&alice)),
    ] {
        trio.roll(&step(grpc, mode), &health, &mut |trio| {
            let lines: String = (written..written + 100).map(|n| format!("{n}\n")).collect();
            run_as(trio, identity, &["produce", "t"], &lines).ok();
            written += 100;
        });
    }
    assert!((1..=3).any(|id| trio.log(id).contains("would be refused")));
    let read = run_as(
        &trio,
        Some(&alice),
        &["consume", "t", "-e", "-f", "%v\n"],
        "",
    );
    assert_each_once(&read.ok(), written);
    let stranger = ["topic", "list", "--request-timeout", "1s"];
    assert_ne!(run_as(&trio, None, &stranger, "").code, 0);
    // Brokers forward requests with the user's identity.
    let elsewhere = ["consume", "t", "--tail", "1", "-e"];
    run_as(&trio, Some(&alice), &elsewhere, "").ok();
    for args in [
        &["topic", "create", "u"][..],
        &["topic", "delete", "t", "--yes"],
    ] {
        run_as(&trio, Some(&alice), args, "").fails(1, &["alice", "PERMISSION_DENIED"]);
    }
}

/// Runs the first section of each page as written, in one shell and directory.
#[test]
#[ignore = "slow"]
fn the_walkthroughs_run_one_after_another() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    // The pages must not use the current profile. This suite needs no curl.
    let mut script =
        "timberline profile create other --bootstrap 127.0.0.1:1\ncurl() { :; }\n".to_owned();
    for name in [
        "operating/security",
        "operating/tiered-storage",
        "operating/backup",
        "using/schema-registry",
        "using/delays",
        "operating/regions",
    ] {
        let page = std::fs::read_to_string(docs.join(format!("{name}.md"))).unwrap();
        let blocks = page.split("\n## ").nth(1).unwrap().split("```sh\n").skip(1);
        script.extend(blocks.map(|block| block.split("```").next().unwrap()));
    }
    let port = base_port();
    let up = format!("dev up --base-port {port}");
    let script = script
        .replace(":7071", &format!(":{port}"))
        .replace("7171", &base_port().to_string())
        .replace("dev up", &up)
        .replace(&format!("{up} --base-port"), "dev up --base-port");
    let dir = tempfile::tempdir().unwrap();
    let program = Path::new(env!("CARGO_BIN_EXE_timberline"));
    let path = std::env::var("PATH").unwrap();
    let shell = |script: &str| {
        let clean = binary();
        let removed = clean.get_envs().filter(|(_, value)| value.is_none());
        let mut command = Command::new("sh");
        for (name, _) in removed {
            command.env_remove(name);
        }
        command
            .args(["-c", script])
            .current_dir(dir.path())
            .env(
                "PATH",
                format!("{}:{path}", program.parent().unwrap().display()),
            )
            .env("XDG_STATE_HOME", dir.path().join("state"))
            .env("XDG_CONFIG_HOME", dir.path());
        command.stdin(std::process::Stdio::null());
        crate::harness::finish_within(
            crate::harness::spawn(command),
            std::time::Duration::from_mins(5),
        )
    };
    let ran = shell(&script);
    shell("timberline dev down");
    for output in [
        "hello\n",
        "100000\n3 brokers are down",
        "1\n2\n3\n",
        "later\n",
        "continues from restore point",
        "replaced at",
        r#"{"id":1}"#,
    ] {
        assert!(ran.out.contains(output), "{output}: {ran:?}");
    }
    assert_eq!(ran.err.matches("error:").count(), 1, "{ran:?}");
    assert!(
        ran.err
            .contains("no ACL allows this user to describe topic salaries"),
        "{ran:?}"
    );
}

#[test]
fn a_queue_needs_permissions_for_its_group_its_topic_and_its_dead_letters() {
    let dir = tempfile::tempdir().unwrap();
    let certs = certificates(dir.path());
    let broker = Broker::start_in(secured(&certs, &[("GRPC", "required")]), &[]);
    let run_as = |user, command: &str| {
        let identity = ClientIdentity {
            certificates: &certs,
            user: Some(user),
        };
        identity.run(&broker, &Vec::from_iter(command.split(' ')), "secret\n")
    };
    let admin = |command: &str| run_as(("admin", ""), command).ok();
    for command in ["queue create jobs", "topic create dead", "produce jobs"] {
        admin(command);
    }
    let created = admin("user create alice -o json").json();
    let alice = |command| run_as(("alice", created["password"].as_str().unwrap()), command);
    let work = "queue work jobs --topic jobs -q -n 1 -- sh -c exit${IFS}65";
    admin("acl add alice describe topic:jobs");
    alice(work).fails(1, &["group jobs", "PERMISSION_DENIED"]);
    admin("acl add alice read,alter-configs group:jobs");
    alice(work).fails(1, &["topic jobs", "PERMISSION_DENIED"]);
    let configure = "queue configure jobs --set errors.deadletterqueue.topic.name=dead";
    alice(configure).fails(1, &["topic dead", "PERMISSION_DENIED"]);
    admin("acl add alice read,write topic:dead");
    alice(configure).ok();
    // Alice must not obtain the records of a topic that she cannot read through its dead letters.
    admin(work);
    wait_for("the copy is refused", || {
        let described = admin("queue describe jobs").out;
        described.contains("may not read topic jobs").then_some(())
    });
    assert_eq!(alice("consume dead --until-end").ok().out, "");
    admin("acl add alice read topic:jobs");
    assert_eq!(
        alice("consume dead --from beginning -n 1").ok().out,
        "secret\n"
    );

    // A user without rights to the settings does not learn the dead-letter topic's name.
    admin("topic create layoffs");
    let replace = "queue configure jobs --set errors.deadletterqueue.topic.name=layoffs";
    run_as(("admin", ""), replace).fails(0, &["have not been redriven"]);
    for command in ["topic delete layoffs --yes", "produce jobs", work] {
        admin(command);
    }
    wait_for("the copy fails", || {
        admin("queue describe jobs")
            .out
            .contains("layoffs")
            .then_some(())
    });
    let created = admin("user create bob -o json").json();
    admin("acl add bob describe group:jobs topic:jobs");
    for command in [
        "queue records jobs",
        "queue retry jobs --offset 0",
        "queue discard jobs --offset 0 --yes",
    ] {
        run_as(("bob", created["password"].as_str().unwrap()), command)
            .fails(1, &["PERMISSION_DENIED"]);
    }
    for command in ["queue describe jobs", "group explain jobs"] {
        let shown = run_as(("bob", created["password"].as_str().unwrap()), command);
        assert!(
            shown.out.contains("jobs") && !shown.out.contains("layoffs"),
            "{shown:?}"
        );
    }
}

#[cfg(feature = "registry")]
#[test]
fn subjects_inherit_the_acls_of_their_topics() {
    let dir = tempfile::tempdir().unwrap();
    let (certs, audit) = (certificates(dir.path()), dir.path().join("audit.jsonl"));
    let trail = format!("--set=access.audit_file={}", audit.display());
    let broker = Broker::start_in(secured(&certs, &[("GRPC", "required")]), &[&trail]);
    let run_as = |user, line: &str, input: &str| {
        let identity = ClientIdentity {
            certificates: &certs,
            user: Some(user),
        };
        identity.run(&broker, &Vec::from_iter(line.split(' ')), input)
    };
    let admin = |line| run_as(("admin", ""), line, "\"long\"").ok();
    let created = admin("user create ann -o json").json();
    let ann = |line, input| run_as(("ann", created["password"].as_str().unwrap()), line, input);
    admin("acl add ann read,write topic:t subject:shared*");
    admin("acl add ann write subject:t-key --deny");
    admin("topic create t -p 1 --config schema.validation.value=content");
    ann("registry enable", "").fails(1, &["PERMISSION_DENIED"]);
    admin("registry enable");
    admin("schema register secret - --type avro");

    ann("schema register t-value - --type avro", "\"int\"").ok();
    ann("schema register shared/a - --type avro", "\"int\"").ok();
    ann("schema check t-value - --type avro", "\"string\"").fails(3, &["incompatible"]);
    for denied in [
        "schema register t-key - --type avro",
        "schema get --id 1",
        "schema delete t-value --yes",
        "schema compatibility t-value --set none",
    ] {
        assert!(
            !ann(denied, "\"int\"")
                .fails(1, &["40301"])
                .err
                .contains("secret")
        );
    }
    assert_eq!(ann("schema list -o jsonl", "").ok().json_lines().len(), 2);
    ann("produce t --encode", "5\n\"x\"\n").fails(1, &["line 2", "expected int"]);
    assert_eq!(ann("consume t -e --decode", "").ok().out, "5\n");
    wait_for("the audit lines", || {
        let trail = std::fs::read_to_string(&audit).ok()?;
        let has = |parts: [&str; 2]| {
            trail
                .lines()
                .any(|line| parts.iter().all(|part| line.contains(part)))
        };
        (has(["POST /subjects/t-value/versions", "id=2"])
            && has(["DELETE /subjects/t-value", "failed"]))
        .then_some(())
    });
}
