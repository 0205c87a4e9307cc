//! TLS: generated certificates, TLS-only brokers, and migrating a running cluster.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;

use crate::harness::{
    Broker, CommandOutput, binary, finish, run, run_without_broker, signal, spawn, wait_for,
};
use crate::trio::{Trio, assert_each_once};

/// A directory of certificates and the broker environment variables that refer to them.
pub(crate) struct Certificates {
    dir: PathBuf,
}

impl Certificates {
    #[track_caller]
    pub(crate) fn make(dir: &Path, name: &str) -> Certificates {
        let dir = dir.join(name);
        let to = dir.to_str().unwrap();
        run_without_broker(["generate", "certificates", "--output", to]).ok();
        Certificates { dir }
    }

    pub(crate) fn file(&self, name: &str) -> String {
        self.dir.join(name).to_str().unwrap().to_owned()
    }

    pub(crate) fn broker_environment(&self, uses: &[(&str, &str)]) -> Vec<(String, String)> {
        let files = [
            ("CERTIFICATE_FILE", self.file("broker.pem")),
            ("KEY_FILE", self.file("broker.key")),
            ("CA_FILE", self.file("ca.pem")),
        ];
        let uses = uses.iter().map(|(key, value)| (*key, (*value).to_owned()));
        let all = files.into_iter().chain(uses);
        all.map(|(key, value)| (format!("TIMBERLINE_TLS__{key}"), value))
            .collect()
    }

    /// Issues a certificate of the same CA for another server, and returns a broker's variables for it.
    fn other_server(&self, name: &str, uses: &[(&str, &str)]) -> Vec<(String, String)> {
        use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

        let read = |file| fs::read_to_string(self.file(file)).unwrap();
        let ca_key = rcgen::KeyPair::from_pem(&read("ca.key")).unwrap();
        let issuer = rcgen::Issuer::from_ca_cert_pem(&read("ca.pem"), ca_key).unwrap();
        let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        let key = rcgen::KeyPair::generate().unwrap();
        let other = Certificates::make(&self.dir, name);
        // Overwriting keeps the key file's permissions.
        for (file, text) in [
            ("ca.pem", read("ca.pem")),
            ("broker.pem", params.signed_by(&key, &issuer).unwrap().pem()),
            ("broker.key", key.serialize_pem()),
        ] {
            fs::write(other.file(file), text).unwrap();
        }
        other.broker_environment(uses)
    }

    /// Runs a command with a client certificate.
    #[track_caller]
    fn run(&self, broker: &Broker, args: &[&str]) -> CommandOutput {
        let mut command = broker.command(args);
        command
            .env("TIMBERLINE_TLS_CA", self.file("ca.pem"))
            .env("TIMBERLINE_TLS_CERTIFICATE", self.file("client.pem"))
            .env("TIMBERLINE_TLS_KEY", self.file("client.key"));
        run(command, b"hello\n")
    }
}

#[test]
fn tls_only_broker() {
    let dir = tempfile::tempdir().unwrap();
    let certs = Certificates::make(dir.path(), "ours");
    let others = Certificates::make(dir.path(), "others");
    let environment = certs.broker_environment(&[("GRPC", "required"), ("KAFKA", "required")]);
    let broker = Broker::start_in(environment, &["--kafka-listen", "127.0.0.1:0"]);
    certs.run(&broker, &["topic", "create", "t"]).ok();
    certs.run(&broker, &["produce", "t"]).ok();
    let read = certs
        .run(&broker, &["consume", "t", "-e", "-f", "%v\n"])
        .ok();
    assert_eq!(read.out, "hello\n");
    let briefly = ["topic", "list", "--request-timeout", "1s"];
    // Fails immediately with a TLS error instead of a timeout.
    broker
        .run(&["topic", "list"])
        .fails(1, &["the server requires TLS", "TLS_REFUSED", "--tls-ca"]);
    others
        .run(&broker, &briefly)
        .fails(1, &["not signed by a trusted CA"]);
    let nameless = ["--tls-ca", &certs.file("ca.pem")];
    broker
        .run(&[&["topic", "list"], &nameless[..]].concat())
        .fails(
            1,
            &["the server requires a client certificate", "TLS_REFUSED"],
        );
    // A plaintext client gets an explanation.
    let mut stream = TcpStream::connect(broker.grpc()).unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    let mut output = String::new();
    let _ = stream.read_to_string(&mut output);
    assert!(output.contains("TLS only"), "{output}");
}

#[test]
fn certificates_are_renewed_while_a_broker_runs() {
    let dir = tempfile::tempdir().unwrap();
    let certs = Certificates::make(dir.path(), "ours");
    let broker = Broker::start_in(certs.broker_environment(&[("GRPC", "optional")]), &[]);
    broker.run(&["topic", "create", "plain"]).ok();
    let to = certs.dir.to_str().unwrap();
    run_without_broker(["generate", "certificates", "--output", to])
        .fails(1, &["nothing was written"]);
    let before = fs::read(certs.file("ca.pem")).unwrap();
    run_without_broker(["generate", "certificates", "--output", to, "--force"]).ok();
    assert_eq!(
        fs::read(certs.file("ca.pem")).unwrap(),
        before,
        "the CA stays"
    );
    wait_for("the new certificate", || {
        broker
            .log()
            .contains("new certificates are used")
            .then_some(())
    });
    // Certificate renewal tools send SIGHUP.
    signal(broker.pid(), Signal::HUP);
    wait_for("the signal", || {
        broker
            .log()
            .contains("SIGHUP changes nothing")
            .then_some(())
    });
    certs.run(&broker, &["topic", "create", "by-tls"]).ok();
    let days = |name: &str| days_in_metric(&broker, name);
    let remaining = days("timberline_certificate_remaining_seconds");
    assert!((729.0..740.0).contains(&remaining), "{remaining}");
    assert!(days("timberline_certificate_lifetime_seconds") >= remaining);

    fs::write(certs.file("broker.pem"), "half of a file").unwrap();
    wait_for("the warning", || {
        let health = certs.run(&broker, &["cluster", "health"]).ok().out;
        let line = "warning: broker 1: the new certificates cannot be used";
        health.contains(line).then_some(())
    });
    assert!(days("timberline_certificate_refused ") > 0.0);
}

fn days_in_metric(broker: &Broker, name: &str) -> f64 {
    let announced = broker.announced();
    let (_, rest) = announced.split_once("http://").unwrap();
    let mut stream = TcpStream::connect(rest.split('/').next().unwrap()).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).unwrap();
    let value = page.lines().find_map(|line| line.strip_prefix(name));
    value.unwrap().trim().parse::<f64>().unwrap() / 86_400.0
}

#[test]
#[cfg(unix)]
fn unusable_tls_settings_are_reported_at_startup() {
    use std::os::unix::fs::PermissionsExt;

    let dir = tempfile::tempdir().unwrap();
    let certs = Certificates::make(dir.path(), "ours");
    let start = |environment: Vec<(String, String)>| {
        let mut command = binary();
        command
            .args(["server", "--grpc-listen", "127.0.0.1:0", "--http-listen"])
            .args(["127.0.0.1:0", "--data-dir"])
            .arg(dir.path().join("data"))
            .envs(environment);
        finish(spawn(command))
    };
    let mut without_ca = certs.broker_environment(&[("GRPC", "required")]);
    without_ca.retain(|(key, _)| !key.ends_with("CA_FILE"));
    start(without_ca).fails(2, &["tls.client_certificates", "name the CA"]);
    let key = certs.file("broker.key");
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
    let output = start(certs.broker_environment(&[("GRPC", "required")]));
    assert_ne!(output.code, 0);
    assert!(
        output.err.contains("private key is world-readable"),
        "{}",
        output.err
    );
}

/// Producers are unaffected by three rolling restarts with mixed TLS settings.
#[test]
fn a_running_cluster_moves_to_tls_between_its_brokers() {
    let dir = tempfile::tempdir().unwrap();
    let certs = Certificates::make(dir.path(), "ours");
    let mut trio = Trio::start(&[]);
    let plainly = |_: &mut Command| {};
    trio.wait_healthy(&plainly);
    let create = ["topic", "create", "t", "--partitions", "3"];
    run(trio.command(&create), b"").ok();
    let mut written = 0;
    let mut write = |trio: &Trio| {
        let lines: String = (written..written + 100).map(|n| format!("{n}\n")).collect();
        run(trio.command(&["produce", "t"]), lines.as_bytes()).ok();
        written += 100;
    };
    for step in ["optional", "preferred", "required"] {
        trio.roll(
            &certs.broker_environment(&[("PEER", step)]),
            &plainly,
            &mut write,
        );
    }
    write(&trio);
    let read = run(trio.command(&["consume", "t", "-e", "-f", "%v\n"]), b"").ok();
    assert_each_once(&read, written);
    // Neither a client certificate nor plaintext is accepted from a peer.
    let mut stranger = certs.broker_environment(&[("PEER", "required")]);
    for (key, file) in [
        ("TIMBERLINE_TLS__CERTIFICATE_FILE", "client.pem"),
        ("TIMBERLINE_TLS__KEY_FILE", "client.key"),
    ] {
        stranger.retain(|(known, _)| known != key);
        stranger.push((key.to_owned(), certs.file(file)));
    }
    for (environment, expected) in [
        (stranger, "cannot be used by a broker"),
        (
            certs.other_server("web", &[("PEER", "required")]),
            "its common name \\\"web\\\"",
        ),
        (
            Vec::new(),
            "the connection is plaintext, but this listener requires TLS",
        ),
    ] {
        trio.kill(3);
        trio.restart(3, &environment);
        wait_for(expected, || trio.log(1).contains(expected).then_some(()));
    }
    // A new broker learns of the likely cause too.
    trio.kill(3);
    fs::remove_dir_all(trio.data_dir(3)).unwrap();
    trio.restart(3, &certs.other_server("shop", &[("PEER", "required")]));
    wait_for("the hint", || {
        trio.log(3).contains("tls.peer_names").then_some(())
    });
}

#[test]
fn brokers_with_certificates_of_their_own_admit_no_other_service() {
    let dir = tempfile::tempdir().unwrap();
    let certs = Certificates::make(dir.path(), "ours");
    let required = [("PEER", "required")];
    let own = [1, 2, 3].map(|id| certs.other_server(&format!("log-{id}"), &required));
    let mut trio = Trio::start(&own[0]);
    // Each broker finds the others' new certificates at their addresses.
    for (id, environment) in (1..).zip(&own) {
        trio.kill(id);
        trio.restart(id, environment);
        trio.wait_healthy(&|_| {});
    }

    let wiki = certs.other_server("wiki", &[("PEER", "required"), ("PEER_NAMES", "*")]);
    let (data, log) = (dir.path().join("wiki"), dir.path().join("wiki.log"));
    let mut intruder = binary();
    let address = timberline_test_support::free_address().to_string();
    intruder.args(["server", "--broker-id", "4", "--peer-listen", &address]);
    for listener in ["--grpc-listen", "--kafka-listen", "--http-listen"] {
        intruder.args([listener, "127.0.0.1:0"]);
    }
    intruder.args([
        "--seeds",
        &trio.peer(1),
        "--set",
        "storage.journal_bytes=16MiB",
    ]);
    let output = fs::File::create(log).unwrap();
    intruder.arg("--data-dir").arg(data).envs(wiki);
    let mut intruder = intruder.stderr(output).spawn().unwrap();
    let outcome = wait_for("a decision", || {
        let brokers = run(trio.command(&["cluster", "brokers", "-o", "json"]), b"").out;
        let is_refused = trio
            .log(1)
            .contains("has presented its common name \\\"wiki");
        (is_refused || brokers.contains(&address)).then_some(is_refused)
    });
    intruder.kill().and_then(|()| intruder.wait()).unwrap();
    assert!(outcome, "the wiki is a broker");
}

#[test]
fn a_certificate_that_no_listener_uses_is_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let certificates = Certificates::make(dir.path(), "certificates");
    let broker = Broker::start_in(certificates.broker_environment(&[]), &[]);
    crate::harness::wait_for("the warning", || {
        let health = broker.run(&["cluster", "health"]).out;
        (health.contains("tls.certificate_file has no effect")).then_some(())
    });
}
