//! Calls through the HTTP API, the Rust client and the CLI.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use serde_json::{Value, json};
use timberline_client::{
    Error, ProducerOptions, ProducerRecord, RecordMetadata, TransactionOptions,
};
use timberline_test_support::until_true;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::Cluster;
use super::calls::{Call, Item, LARGE, STRICT};
use super::ledger::{Claim, Ledger};

/// A record as the HTTP API and `produce --format json` take it.
fn as_json(call: &Call, item: &Item) -> Value {
    let mut record = json!({"key": item.key, "value": item.text(), "partition": call.partition, "timestamp_ms": item.timestamp_ms});
    record
        .as_object_mut()
        .unwrap()
        .retain(|_, value| !value.is_null());
    record
}

async fn post(address: &str, call: &Call) -> (u16, Value) {
    let records = Vec::from_iter(call.items.iter().map(|item| as_json(call, item)));
    let (topic, body) = (call.topic.name, json!({"records": records}).to_string());
    let request = format!(
        "POST /topics/{topic} HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let (mut stream, mut response) = (
        tokio::net::TcpStream::connect(address).await.unwrap(),
        String::new(),
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (
        head.split(' ').nth(1).unwrap().parse().unwrap(),
        serde_json::from_str(body).unwrap(),
    )
}

pub(super) async fn http(cluster: &Cluster, ledger: &Ledger, mut rng: SmallRng) {
    const RECORD_BYTES_MAX: usize = 3 << 20;
    let mut calls = Vec::from_iter((0..60).map(|_| (Call::any_keyed(&mut rng), true)));
    calls.push((
        Call::of(LARGE, 0, 1, RECORD_BYTES_MAX - rng.random_range(30..99)),
        true,
    ));
    calls.push((
        Call::of(LARGE, 1, 1, RECORD_BYTES_MAX + rng.random_range(0..99)),
        false,
    ));
    calls.push((Call::of(LARGE, 2, 8193, 0), true));
    for (call, is_within_limit) in calls {
        let (status, body) = post(&cluster.rest[rng.random_range(0..3)], &call).await;
        let failed = |code: u64| {
            if code.to_string().starts_with('4') {
                Claim::Refused
            } else {
                Claim::Unknown
            }
        };
        let claim = |result: &Value| match result["error_code"].as_u64() {
            None => Claim::At(
                result["partition"].as_i64().unwrap() as i32,
                result["offset"].as_i64().unwrap(),
            ),
            Some(code) => failed(code),
        };
        let claims = match body["offsets"].as_array() {
            Some(results) => results.iter().map(claim).collect(),
            None => vec![failed(status.into()); call.items.len()],
        };
        let is_stored = claims.iter().all(|claim| matches!(claim, Claim::At(..)));
        ledger.require("HTTP", is_stored == (status == 200), || {
            format!("status {status} for {claims:?}")
        });
        ledger.add("HTTP", &call, claims, is_within_limit && call.is_valid());
    }
}

fn as_record(call: &Call, item: &Item) -> ProducerRecord {
    let mut record = ProducerRecord::value(call.topic.name, item.value.clone());
    record.key = item.key.clone().map(Into::into);
    (record.partition, record.timestamp_ms) = (call.partition, item.timestamp_ms);
    record
}

/// `send` itself refuses some of the oversized records.
fn options() -> ProducerOptions {
    ProducerOptions::default()
        .linger(Duration::ZERO)
        .batch_bytes(STRICT.batch_bytes * 2)
        .buffer_bytes(STRICT.batch_bytes * 5)
}

/// A call for a client, which would wait for some seconds for an unknown partition.
fn client_call(rng: &mut SmallRng) -> Call {
    let calls = std::iter::repeat_with(|| Call::any_keyed(rng));
    calls
        .into_iter()
        .find(|call| call.partition != Some(super::PARTITIONS))
        .unwrap()
}

fn claim_of(result: Result<RecordMetadata, Error>) -> Claim {
    match result {
        Ok(stored) => Claim::At(stored.partition, stored.offset),
        Err(error) if error.outcome_unknown() => Claim::Unknown,
        Err(_) => Claim::Refused,
    }
}

/// Reads some deliveries, and relies on `flush` or `close` for the others.
pub(super) async fn producer(cluster: &Cluster, ledger: &Ledger, mut rng: SmallRng) {
    let mut producer = cluster.client.producer(options()).await.unwrap();
    for _ in 0..80 {
        let (call, reading) = (
            client_call(&mut rng),
            [0.0, 0.5, 1.0][rng.random_range(0..3)],
        );
        let (mut claims, mut kept) = (Vec::new(), Vec::new());
        for (at, item) in call.items.iter().enumerate() {
            let is_read = rng.random_bool(reading);
            match producer.send(as_record(&call, item)).await {
                Ok(delivery) => {
                    claims.push(None);
                    kept.extend(is_read.then_some((at, delivery)));
                }
                Err(error) => claims.push(Some(claim_of(Err(error)))),
            }
        }
        for (at, delivery) in kept {
            claims[at] = Some(claim_of(delivery.await));
        }
        if rng.random() {
            until_true("all outcomes", async || producer.buffered_bytes() == 0).await;
        }
        let flushed = match rng.random_ratio(1, 4) {
            true => {
                std::mem::replace(
                    &mut producer,
                    cluster.client.producer(options()).await.unwrap(),
                )
                .close()
                .await
            }
            false => producer.flush().await,
        };
        let again = producer.flush().await;
        ledger.require("flush", again.is_ok(), || {
            format!("reported twice: {again:?}")
        });
        let may_be_stored = claims
            .iter()
            .filter(|claim| **claim != Some(Claim::Refused))
            .count();
        let unread = if flushed.is_ok() {
            Claim::Stored
        } else {
            Claim::Unknown
        };
        if let Err(error) = &flushed {
            ledger.require("flush", !call.is_valid() && claims.contains(&None), || {
                format!("nothing unread can have failed: {error}")
            });
            ledger.add_count(
                "flush",
                &call,
                vec![Claim::Unknown; call.items.len()],
                0..=may_be_stored.saturating_sub(1),
            );
        }
        let claims = claims.into_iter().map(|claim| claim.unwrap_or(unread));
        ledger.add("flush", &call, claims.collect(), call.is_valid());
    }
}

/// Commits even after `send` has failed.
pub(super) async fn transactions(cluster: &Cluster, ledger: &Ledger, mut rng: SmallRng) {
    let options = TransactionOptions::default().producer(options());
    let mut producer = cluster
        .client
        .transactional_producer("rust", options)
        .await
        .unwrap();
    for _ in 0..50 {
        let (call, transaction) = (client_call(&mut rng), producer.transaction().await.unwrap());
        for item in &call.items {
            let _ = transaction.send(as_record(&call, item)).await;
        }
        let claim = match rng.random_ratio(1, 4) {
            true => transaction
                .abort()
                .await
                .map(|()| Claim::Uncommitted)
                .unwrap(),
            false => match transaction.commit().await {
                Ok(()) => Claim::Stored,
                Err(error) => {
                    ledger.require("Rust transaction", !call.is_valid(), || {
                        format!("a valid transaction fails: {error}")
                    });
                    Claim::Uncommitted
                }
            },
        };
        ledger.add(
            "Rust transaction",
            &call,
            vec![claim; call.items.len()],
            false,
        );
    }
}

pub(super) async fn cli(cluster: &Cluster, ledger: &Ledger, mut rng: SmallRng) {
    let modes: [&[&str]; 3] = [
        &[],
        &["--transactional-id", "cli"],
        &["--transactional-id", "cli", "--commit-every", "3"],
    ];
    for mode in modes.into_iter().cycle().take(18) {
        let call = client_call(&mut rng);
        let lines = call
            .items
            .iter()
            .map(|item| format!("{}\n", as_json(&call, item)));
        let args = [
            &["produce", STRICT.name, "--format", "json", "-o", "json"],
            mode,
        ]
        .concat();
        let ran = cluster.cli(&args, String::from_iter(lines).into()).await;
        ledger.require("CLI", ran.code == 0 || !call.is_valid(), || {
            format!("valid input fails: {}", ran.err)
        });
        let stored = ran.json()["records"].as_u64().unwrap() as usize;
        let claim = |at| match (ran.code, mode.is_empty()) {
            (0, _) => Claim::Stored,
            (_, true) => Claim::Unknown,
            (_, false) if at < stored => Claim::Stored,
            (_, false) => Claim::Uncommitted,
        };
        ledger.add_count(
            "CLI",
            &call,
            (0..call.items.len()).map(claim).collect(),
            stored..=stored,
        );
    }
}
