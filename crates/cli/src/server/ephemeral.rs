//! `timberline server --ephemeral`: a broker for the duration of a test.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::process::parent_id;
use std::time::Duration;

use serde_json::{Value, json};
use timberline_broker::config::TlsUse;
use timberline_broker::{Broker, BrokerConfig};
use tokio::signal::unix::SignalKind;

use crate::failure::Failure;
use crate::signals::{self, Signals};

/// Completes when `parent` has exited. `PR_SET_PDEATHSIG` would also fire when only the thread that
/// started this process exits.
pub(super) async fn parent_exited(parent: u32) {
    while parent_id() == parent {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Runs `work` until a signal arrives or the parent exits. There is no drain, because the data is
/// about to be deleted.
pub(super) async fn until_stopped(
    parent: u32,
    work: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let (mut signals, mut hangup) = (Signals::listen()?, signals::listen(SignalKind::hangup())?);
    tokio::select! {
        outcome = Box::pin(work) => outcome,
        _ = signals.next() => Ok(()),
        _ = hangup.recv() => Ok(()),
        () = parent_exited(parent) => Ok(()),
    }
}

/// Runs one broker in this process.
pub(super) async fn serve(config: BrokerConfig) -> Result<(), Failure> {
    let broker = Broker::start(config.clone())
        .await
        .map_err(super::start_failure)?;
    super::require_kafka_listener(&config, &broker)?;
    let entry = describe(
        config.broker.id,
        broker.kafka_addr(),
        broker.grpc_addr(),
        broker.http_addr(),
        broker.registry_addr(),
        broker.rest_addr(),
    );
    announce(&[entry], &config)?;
    broker.wait().await;
    Err(Failure::failed(broker.given_up().unwrap_or_else(|| {
        "the broker stopped unexpectedly".to_owned()
    })))
}

pub(super) fn describe(
    id: i32,
    kafka: Option<SocketAddr>,
    grpc: SocketAddr,
    http: SocketAddr,
    registry: Option<SocketAddr>,
    rest: Option<SocketAddr>,
) -> Value {
    json!({"id": id, "kafka": kafka, "grpc": grpc, "http": http, "registry": registry, "rest": rest})
}

/// Prints the line that tells the parent that the brokers are ready.
pub(super) fn announce(brokers: &[Value], config: &BrokerConfig) -> Result<(), Failure> {
    let all = |listener: &str| -> Vec<&str> {
        brokers
            .iter()
            .filter_map(|broker| broker[listener].as_str())
            .collect()
    };
    let scheme = if config.tls.kafka == TlsUse::Required {
        "https"
    } else {
        "http"
    };
    let url = |listener| {
        all(listener)
            .first()
            .map(|address| format!("{scheme}://{address}"))
    };
    print_line(&json!({
        "kafka": all("kafka").join(","),
        "grpc": all("grpc").join(","),
        "http": all("http").first(),
        "registry_url": url("registry"),
        "rest_url": url("rest"),
        "data_dir": config.storage.data_dir.to_string_lossy(),
        "pid": std::process::id(),
        "brokers": brokers,
    }))
}

/// Fails on a closed pipe, which also detects a parent that exited before this process started.
pub(super) fn print_line(line: &Value) -> Result<(), Failure> {
    writeln!(io::stdout(), "{line}")
        .map_err(|error| Failure::failed(format!("writing to standard output: {error}")))
}
