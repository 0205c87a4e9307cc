//! The open-loop load of a drill, sent round-robin to all partitions.
//!
//! Records are sent on schedule regardless of earlier acknowledgements. A task per partition awaits
//! deliveries in order and records outcomes and gaps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_client::{Delivery, Error as ClientError, Producer, ProducerRecord};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use crate::drill::gaps::Gaps;
use crate::drill::program::ClientProgram;
use crate::drill::tracker::{RECORDS_MAX, Tracker, value};
use crate::error::{Error, Result};
use crate::payload::Payloads;

/// Maximum pending records per partition before the load blocks.
const PENDING_MAX: usize = 1 << 16;

/// The workload parameters.
#[derive(Clone, Debug)]
pub struct Plan {
    pub topic: String,
    pub partitions: usize,
    /// Total records per second.
    pub rate: f64,
    /// Value size in bytes.
    pub size: usize,
    pub run: u64,
    /// Number of records to send, or `None` to run until stopped.
    pub records: Option<u64>,
}

/// The client that produces the load.
pub enum Client {
    /// The Timberline client library.
    Library(Producer),
    /// An external client program specified by the user.
    Program(Box<ClientProgram>),
}

impl From<Producer> for Client {
    fn from(producer: Producer) -> Client {
        Client::Library(producer)
    }
}

/// A running load generator.
pub struct Load {
    pub gaps: Arc<Gaps>,
    stop: watch::Sender<bool>,
    sender: JoinHandle<Result<()>>,
    collectors: Vec<JoinHandle<Collector>>,
}

/// The results of a load generator.
pub struct LoadResult {
    /// Each partition's tracker of sent and acknowledged records.
    pub trackers: Vec<Tracker>,
    /// Records that the producer failed to deliver.
    pub failed: u64,
    /// The first produce error.
    pub first_error: Option<Error>,
}

/// A pending delivery that resolves to the record's offset.
enum PendingDelivery {
    Library(Delivery),
    Program(oneshot::Receiver<Result<i64, String>>),
}

impl PendingDelivery {
    /// Waits for the record's acknowledgement and returns its offset.
    async fn wait(self) -> Result<i64> {
        match self {
            PendingDelivery::Library(delivery) => Ok(delivery.await?.offset),
            PendingDelivery::Program(receiver) => match receiver.await {
                Ok(fate) => fate.map_err(Error::ClientProgram),
                Err(_) => Err(Error::ClientProgram(
                    "the client exited without reporting a record's outcome".to_owned(),
                )),
            },
        }
    }
}

struct Sent {
    delivery: PendingDelivery,
    number: u64,
    due: Instant,
}

struct Collector {
    tracker: Tracker,
    failed: u64,
    first_error: Option<Error>,
}

impl Load {
    /// Starts producing.
    pub fn start(client: impl Into<Client>, plan: &Plan) -> Load {
        let gaps = Arc::new(Gaps::new(plan.partitions, Instant::now()));
        let (stop, stopped) = watch::channel(false);
        let mut lanes = Vec::new();
        let mut senders = Vec::new();
        for partition in 0..plan.partitions {
            let (sender, sent) = mpsc::channel(PENDING_MAX);
            let lane = Collector {
                tracker: Tracker::new(plan.run, partition as i32),
                failed: 0,
                first_error: None,
            };
            lanes.push(tokio::spawn(lane.run(partition, sent, Arc::clone(&gaps))));
            senders.push(sender);
        }
        let sender = tokio::spawn(send(client.into(), plan.clone(), senders, stopped));
        Load {
            gaps,
            stop,
            sender,
            collectors: lanes,
        }
    }

    /// Whether the sender stopped unexpectedly.
    pub(super) fn has_ended(&self) -> bool {
        self.sender.is_finished()
    }

    /// Stops producing and waits for every record's outcome, bounded by the producer's delivery
    /// timeout.
    ///
    /// # Errors
    /// Returns the sender task's error.
    pub async fn finish(self) -> Result<LoadResult> {
        self.stop.send_replace(true);
        self.end().await
    }

    /// Waits until all records are sent and their outcomes are known.
    ///
    /// # Errors
    /// Returns the sender task's error.
    pub async fn end(self) -> Result<LoadResult> {
        self.sender.await??;
        let mut loaded = LoadResult {
            trackers: Vec::new(),
            failed: 0,
            first_error: None,
        };
        for lane in self.collectors {
            let lane = lane.await?;
            loaded.trackers.push(lane.tracker);
            loaded.failed += lane.failed;
            loaded.first_error = loaded.first_error.or(lane.first_error);
        }
        Ok(loaded)
    }
}

async fn send(
    mut client: Client,
    plan: Plan,
    lanes: Vec<mpsc::Sender<Sent>>,
    mut stopped: watch::Receiver<bool>,
) -> Result<()> {
    let topic: Arc<str> = plan.topic.as_str().into();
    let mut payloads = Payloads::new(plan.size, plan.run);
    let begun = Instant::now();
    let partitions = plan.partitions as u64;
    let limit = RECORDS_MAX * partitions;
    let wanted = limit.min(plan.records.unwrap_or(limit));
    let mut iteration = 0;
    while iteration < wanted {
        let due = begun + Duration::from_secs_f64(iteration as f64 / plan.rate);
        if due > Instant::now() {
            tokio::select! {
                biased;
                _ = stopped.wait_for(|stop| *stop) => break,
                () = tokio::time::sleep_until(due.into()) => {}
            }
        } else if *stopped.borrow() {
            break;
        }
        let (number, partition) = (iteration / partitions, (iteration % partitions) as usize);
        let value = value(plan.run, partition as i32, number, &payloads.next_value());
        let delivery = match &mut client {
            Client::Library(producer) => {
                let record = ProducerRecord::value(Arc::clone(&topic), value);
                PendingDelivery::Library(
                    enqueue(producer, record.with_partition(partition as i32)).await?,
                )
            }
            Client::Program(program) => {
                PendingDelivery::Program(program.send(partition as i32, number, &value).await?)
            }
        };
        let sent = Sent {
            delivery,
            number,
            due,
        };
        // Sending cannot fail, because the partition's task runs until this sender is dropped.
        let _ = lanes[partition].send(sent).await;
        iteration += 1;
    }
    if let Client::Program(program) = client {
        program.finish().await?;
    }
    if iteration < limit || plan.records == Some(limit) {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "a drill tracks at most {RECORDS_MAX} records per partition; use fewer repetitions or a lower rate"
    )))
}

/// Sends a record, waiting if the producer's buffer is full or the topic metadata is not yet
/// available.
async fn enqueue(producer: &Producer, record: ProducerRecord) -> Result<Delivery> {
    match producer.try_send(record) {
        Ok(delivery) => Ok(delivery),
        Err(rejected)
            if matches!(
                rejected.error,
                ClientError::BufferFull | ClientError::TopicNotReady { .. }
            ) =>
        {
            Ok(producer.send(rejected.record).await?)
        }
        Err(rejected) => Err(rejected.error.into()),
    }
}

impl Collector {
    async fn run(
        mut self,
        partition: usize,
        mut sent: mpsc::Receiver<Sent>,
        gaps: Arc<Gaps>,
    ) -> Collector {
        while let Some(next) = sent.recv().await {
            self.tracker.sent(next.number);
            match next.delivery.wait().await {
                Ok(offset) => {
                    gaps.acknowledged(partition, next.due, Instant::now());
                    self.tracker.acknowledged(next.number, offset);
                }
                Err(error) => {
                    gaps.record_failure();
                    self.failed += 1;
                    self.first_error.get_or_insert(error);
                }
            }
        }
        self
    }
}
