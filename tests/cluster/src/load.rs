//! A background producer that follows leader redirects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use timberline_proto::error::ApiError;
use timberline_runtime::sync::Mutex;
use tokio::task::JoinHandle;
use tonic::Code;
use tonic::transport::Channel;

use super::{Cluster, TEST_TIMEOUT, channel, once, put, until};

const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Whether a client would retry after this error.
fn should_retry(error: &ApiError) -> bool {
    match error.reason {
        Some(reason) => reason.is_retriable(),
        // The connection was lost or could not be established.
        None => matches!(
            error.code,
            Code::Unavailable | Code::Unknown | Code::Cancelled
        ),
    }
}

/// A single-partition producer that retries indefinitely. Value n has sequence number n.
pub struct Load {
    stop: Arc<AtomicBool>,
    /// The acknowledged offset of each record, indexed by record value.
    acked: Arc<Mutex<Vec<i64>>>,
    task: JoinHandle<Result<(), ApiError>>,
    topic: String,
    partition: i32,
    /// The broker addresses to try. Tests add new brokers.
    pub brokers: Arc<Mutex<Vec<String>>>,
}

/// How long the producer waits for a response before resending.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

impl Load {
    pub async fn start(cluster: &Cluster, topic: &str, partition: i32) -> Load {
        let any = cluster.up().next().unwrap();
        let id = any.new_producer().await;
        let brokers = Arc::new(Mutex::new(cluster.addresses()));
        let stop = Arc::new(AtomicBool::new(false));
        let acked = Arc::new(Mutex::new(Vec::new()));
        let load = Sender {
            id,
            topic: topic.to_owned(),
            partition,
            brokers: Arc::clone(&brokers),
            stop: Arc::clone(&stop),
            acked: Arc::clone(&acked),
        };
        Load {
            stop,
            acked,
            task: tokio::spawn(load.run()),
            topic: topic.to_owned(),
            partition,
            brokers,
        }
    }

    pub fn acked(&self) -> usize {
        self.acked.lock().len()
    }

    /// Waits for `more` further acknowledgements.
    pub async fn await_acks(&self, more: usize) {
        let goal = self.acked() + more;
        until("the producer goes on", async || {
            assert!(
                !self.task.is_finished() || self.stop.load(Ordering::SeqCst),
                "the producer had an error"
            );
            (self.acked() >= goal).then_some(())
        })
        .await;
    }

    /// Stops the producer. Checks that each acknowledged record appears once at its offset, and
    /// that any other record was in flight.
    pub async fn check(self, cluster: &Cluster) {
        self.stop.store(true, Ordering::SeqCst);
        let ended = tokio::time::timeout(TEST_TIMEOUT, self.task).await;
        if let Err(error) = ended.expect("the last answer").unwrap() {
            panic!("the producer had an error: {error}");
        }
        let mut read = cluster.read(&self.topic, self.partition).await;
        // Ignore other test records, whose values are not numbers.
        read.retain(|(_, value)| value.parse::<usize>().is_ok());
        let acked = self.acked.lock().clone();
        let values: Vec<String> = read.iter().map(|(_, value)| value.clone()).collect();
        let sent: Vec<String> = (0..read.len()).map(|n| n.to_string()).collect();
        assert_eq!(values, sent, "each once and in order");
        for (value, offset) in acked.iter().enumerate() {
            assert_eq!(
                read.get(value).map(|(at, _)| at),
                Some(offset),
                "value {value}"
            );
        }
    }
}

struct Sender {
    id: i64,
    topic: String,
    partition: i32,
    brokers: Arc<Mutex<Vec<String>>>,
    stop: Arc<AtomicBool>,
    acked: Arc<Mutex<Vec<i64>>>,
}

impl Sender {
    async fn run(self) -> Result<(), ApiError> {
        let mut next = 0usize;
        let mut address = self.brokers.lock()[0].clone();
        let mut channels: BTreeMap<String, Channel> = BTreeMap::new();
        for sequence in 0.. {
            if self.stop.load(Ordering::SeqCst) {
                return Ok(());
            }
            let value = sequence.to_string();
            let stamp = Some((self.id, sequence));
            let offset = loop {
                let connected = channels.entry(address.clone());
                let to = connected.or_insert_with(|| channel(&address)).clone();
                let sent = put(to, once(&self.topic, self.partition, &value, stamp));
                let error = match tokio::time::timeout(RESPONSE_TIMEOUT, sent).await {
                    Ok(Ok(offset)) => break offset,
                    Ok(Err(error)) => Some(error),
                    Err(_) => None,
                };
                if let Some(error) = error.as_ref().filter(|error| !should_retry(error)) {
                    return Err(error.clone());
                }
                let redirect =
                    error.and_then(|error| error.metadata.get("leader_address").cloned());
                address = match redirect.filter(|redirect| *redirect != address) {
                    Some(redirect) => redirect,
                    None => {
                        tokio::time::sleep(RETRY_INTERVAL).await;
                        let brokers = self.brokers.lock();
                        next += 1;
                        brokers[next % brokers.len()].clone()
                    }
                };
            };
            self.acked.lock().push(offset);
        }
        Ok(())
    }
}
