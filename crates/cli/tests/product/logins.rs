//! Running clients whose password, user or limits change.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Child;

use tempfile::TempDir;
use timberline_client::{
    Client, ClientOptions, ClientTls, Login, ProducerOptions, ProducerRecord, Reason,
};

use crate::access::{ClientIdentity, certificates, https_get, secured};
use crate::harness::{Broker, CommandOutput, finish, spawn};
use crate::tls::Certificates;

/// A broker with the topic `t`, and the user `app` with the password `first`.
struct Secured {
    broker: Broker,
    certificates: Certificates,
    _dir: TempDir,
}

impl Secured {
    fn start() -> Secured {
        let dir = tempfile::tempdir().unwrap();
        let certificates = certificates(dir.path());
        let environment = secured(&certificates, &[("GRPC", "required"), ("HTTP", "optional")]);
        let this = Secured {
            broker: Broker::start_in(environment, &[]),
            certificates,
            _dir: dir,
        };
        this.admin(
            "topic create t --partitions 1 --config retention.ms=123456789",
            "",
        );
        this.admin("user create app --password-stdin", "first");
        this.admin("acl add app read topic:t group:*", "");
        this
    }

    fn identity<'a>(&'a self, user: (&'a str, &'a str)) -> ClientIdentity<'a> {
        ClientIdentity {
            certificates: &self.certificates,
            user: Some(user),
        }
    }

    #[track_caller]
    fn admin(&self, line: &str, input: &str) -> CommandOutput {
        let args = Vec::from_iter(line.split(' '));
        self.identity(("admin", ""))
            .run(&self.broker, &args, input)
            .ok()
    }

    async fn connect_as_app(&self) -> Client {
        let ca = self.certificates.file("ca.pem");
        let options = ClientOptions::default()
            .bootstrap([self.broker.grpc()])
            .tls(ClientTls::new(Some(Path::new(&ca)), None).unwrap())
            .login(Login::new("app", "first"));
        Client::connect(options).await.unwrap()
    }

    fn spawn_as_app(&self, line: &str) -> Child {
        let mut command = self.broker.command(line.split(' '));
        self.identity(("app", "first")).apply(&mut command);
        spawn(command)
    }
}

fn next_line(child: &mut Child) -> String {
    let mut line = String::new();
    let mut output = BufReader::new(child.stdout.as_mut().unwrap());
    output.read_line(&mut line).unwrap();
    line
}

#[test]
fn clients_outlast_a_password_change_but_not_their_user() {
    let cluster = Secured::start();
    cluster.admin("queue create jobs --topic t --dead-letters dead", "");
    cluster.admin("produce t", "before\n");
    let mut start = |line: &str| {
        let mut child = cluster.spawn_as_app(line);
        assert_eq!(next_line(&mut child), "before\n");
        child
    };
    let bounded = [
        "queue work jobs --count 2",
        "consume t --from beginning -g g --count 2",
    ];
    let endless = [
        "consume t --from beginning",
        "consume t --from beginning -g h",
    ];
    let (bounded, mut endless) = (bounded.map(&mut start), endless.map(&mut start));
    cluster.admin("user create app --password-stdin", "second");
    finish(cluster.spawn_as_app("topic list")).fails(1, &["wrong password"]);
    cluster.admin("produce t", "changed\n");
    // Both fail unless their last acknowledgement or commit succeeds.
    for child in bounded {
        assert_eq!(finish(child).ok().out, "changed\n");
    }
    for child in &mut endless {
        assert_eq!(next_line(child), "changed\n");
    }
    cluster.admin("user delete app", "");
    cluster.admin("user create app --password-stdin", "third");
    cluster.admin("produce t", "secret\n");
    for child in endless {
        assert_eq!(finish(child).fails(1, &["UNAUTHENTICATED"]).out, "");
    }
}

/// The broker may notice the deletion only after the name exists again.
#[tokio::test]
async fn an_idle_connection_does_not_pass_to_a_new_user_of_its_name() {
    let cluster = Secured::start();
    let admin = cluster.connect_as_app().await.admin();
    cluster.admin("user create app --password-stdin", "second");
    admin.describe_topic("t").await.unwrap();
    cluster.admin("user delete app", "");
    cluster.admin("user create app --password-stdin", "third");
    let refused = admin.describe_topic("t").await.unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::Unauthenticated));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_fails_with_the_cause_when_its_old_password_needs_a_new_connection() {
    let mut cluster = Secured::start();
    cluster.admin("acl add app write topic:t", "");
    let client = cluster.connect_as_app().await;
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    let send = async || producer.send(ProducerRecord::value("t", "v")).await?.await;
    send().await.unwrap();
    cluster.admin("user create app --password-stdin", "second");
    send().await.unwrap();
    cluster.broker.stop();
    cluster.broker.spawn(&[]);
    let failed = send().await.unwrap_err();
    assert_eq!(failed.reason(), Some(Reason::Unauthenticated), "{failed}");
}

#[test]
fn a_topics_settings_need_their_permission() {
    let cluster = Secured::start();
    let describe = || {
        finish(cluster.spawn_as_app("topic describe t -o json"))
            .ok()
            .out
    };
    assert!(!describe().contains("123456789"));
    cluster.admin("acl add app describe-configs topic:t", "");
    assert!(describe().contains("123456789"));
}

#[test]
fn the_console_charges_records_to_the_consume_quota() {
    let cluster = Secured::start();
    cluster.admin("produce t", &("x".repeat(50_000) + "\n").repeat(10));
    cluster.admin("acl add client read topic:t", "");
    cluster.admin("quota set --of-user client --consume 1KiB", "");
    let path = "/console/api/topics/t/records?partition=0&offset=0&bytes=65536";
    let page = https_get(
        &cluster.broker.http(),
        &cluster.certificates,
        path,
        Some("client"),
    );
    assert!(page.len() > 200_000, "{page}");
    // The quota is used up for minutes.
    let mut consume = cluster
        .broker
        .command("consume t --from beginning --count 1 --timeout 1s".split(' '));
    for (variable, file) in [
        ("CA", "ca.pem"),
        ("CERTIFICATE", "client.pem"),
        ("KEY", "client.key"),
    ] {
        consume.env(
            format!("TIMBERLINE_TLS_{variable}"),
            cluster.certificates.file(file),
        );
    }
    finish(spawn(consume)).fails(4, &["no record received"]);
}
