//! Every command names the real cause when it is given another listener's port.

use crate::harness::Broker;
use crate::tls::Certificates;

/// Starts a broker and returns its gRPC, Kafka and HTTP addresses.
fn start(environment: Vec<(String, String)>) -> (Broker, [(&'static str, String); 3]) {
    let broker = Broker::start_in(environment, &["--kafka-listen", "127.0.0.1:0"]);
    let banner = broker.announced();
    let after = |label| {
        banner
            .split_whitespace()
            .skip_while(|word| *word != label)
            .nth(1)
            .unwrap()
            .to_owned()
    };
    let http = after("console").split('/').nth(2).unwrap().to_owned();
    (
        broker,
        [
            ("gRPC", after("gRPC")),
            ("Kafka", after("Kafka")),
            ("HTTP", http),
        ],
    )
}

const COMMANDS: [(&str, &[&str]); 3] = [
    ("gRPC", &["topic", "list", "--bootstrap"]),
    ("Kafka", &["mirror", "--from"]),
    ("HTTP", &["probe", "--http"]),
];

#[test]
fn the_protocol_of_a_wrong_port_is_named() {
    let (broker, listeners) = start(Vec::new());
    for (expected, command) in COMMANDS {
        for (found, address) in listeners.iter().filter(|(found, _)| *found != expected) {
            let cause = format!("serves the {found} protocol, but this command needs {expected}");
            broker
                .run(&[command, &[address]].concat())
                .fails(1, &[&cause, "WRONG_PORT"]);
        }
    }
}

#[test]
fn a_port_that_requires_tls_says_so() {
    let dir = tempfile::tempdir().unwrap();
    let required = ["GRPC", "KAFKA", "HTTP"].map(|listener| (listener, "required"));
    let (_encrypted, listeners) =
        start(Certificates::make(dir.path(), "ours").broker_environment(&required));
    let plain = Broker::start();
    for (_, command) in COMMANDS {
        for (_, address) in &listeners {
            plain
                .run(&[command, &[address]].concat())
                .fails(1, &["requires TLS", "TLS_REFUSED"]);
        }
    }
}
