//! Standalone or group consumers that tail a topic while it is written and changed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use timberline_client::{
    Client, ConsumerOptions, Error as ClientError, GroupOptions, OffsetCommit, Position, Reason,
    RecordBatch,
};
use timberline_workload::drill::tracker::{DecodedValue, recognize};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::model::{Model, Moment};
use super::notes::{DrillState, FindingKind};
use super::{CHECK_INTERVAL, REQUEST_TIMEOUT, wait_for_flag};

/// How long readers may take to get the last records.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Commit interval per member.
const COMMIT_INTERVAL: Duration = Duration::from_millis(250);
/// Delay before starting a new consumer after an error.
const BACKOFF: Duration = Duration::from_millis(250);

/// The sequence number read at each partition and offset, or `None` if the record does not belong
/// to this topic.
type Observations = BTreeMap<(i32, i64), Option<u64>>;
/// The sequence numbers stored in a partition, keyed by offset.
pub(super) type Stored = BTreeMap<i64, u64>;

/// For each partition, the first unread offset and the number of unread records.
type Gaps = BTreeMap<i32, (i64, usize)>;

/// Readers of a topic.
pub(super) struct Readers {
    shared: Arc<Shared>,
    partitions: watch::Sender<i64>,
    close: watch::Sender<bool>,
    /// The readers' consumer group, if any.
    group: Option<String>,
    tasks: Vec<JoinHandle<()>>,
}

struct Shared {
    notes: Arc<DrillState>,
    topic: Arc<str>,
    run: u64,
    /// A time at which the topic already existed.
    requested_at: Moment,
    observations: Mutex<Observations>,
}

/// The group that reads this topic.
pub(super) fn group_of(topic: &str, iteration: u64) -> String {
    format!("{topic}-readers-{iteration}")
}

impl Readers {
    /// Starts `members` group members, or a standalone consumer if `members` is 0.
    pub(super) fn start(
        notes: Arc<DrillState>,
        topic: &str,
        iteration: u64,
        run: u64,
        partitions: i64,
        members: usize,
    ) -> Readers {
        let shared = Arc::new(Shared {
            requested_at: notes.model(Model::now),
            notes,
            topic: topic.into(),
            run,
            observations: Mutex::default(),
        });
        let partitions = watch::Sender::new(partitions);
        let close = watch::Sender::new(false);
        let mut tasks = Vec::new();
        if members == 0 {
            let alone = Arc::clone(&shared).standalone(partitions.subscribe(), close.subscribe());
            tasks.push(tokio::spawn(alone));
        }
        for number in 0..members {
            let group = group_of(topic, iteration);
            let member = Arc::clone(&shared).member(number, group, close.subscribe());
            tasks.push(tokio::spawn(member));
        }
        Readers {
            shared,
            partitions,
            close,
            group: (members > 0).then(|| group_of(topic, iteration)),
            tasks,
        }
    }

    /// Notifies the readers that the topic now has `total` partitions.
    pub(super) fn grown(&self, total: i64) {
        self.partitions.send_replace(total);
    }

    /// Waits for the readers to finish and compares their records with `stored`, if known.
    pub(super) async fn finish(self, stored: Option<&[Stored]>) {
        let begun = Instant::now();
        let missing = loop {
            let missing = stored.map_or(Gaps::new(), |stored| self.shared.missing(stored));
            if missing.is_empty() || begun.elapsed() > DRAIN_TIMEOUT {
                break missing;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        };
        if !missing.is_empty() {
            self.shared
                .report_missing(&missing, self.group.as_deref())
                .await;
        }
        self.close.send_replace(true);
        for task in self.tasks {
            let _ = task.await;
        }
        let Some(stored) = stored else {
            return;
        };
        let Shared { notes, topic, .. } = &*self.shared;
        let observations = self.shared.lock();
        let wrong = observations.iter().filter(|((partition, offset), number)| {
            let stored = stored.get(*partition as usize);
            let stored = stored.and_then(|stored| stored.get(offset)).copied();
            stored != **number
        });
        let wrong = wrong.count();
        if wrong > 0 {
            let message =
                format!("tailing {topic}: {wrong} records differed from the stored records");
            notes.add_finding(FindingKind::Error, message);
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Observations> {
        self.observations
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn missing(&self, stored: &[Stored]) -> Gaps {
        let observations = self.lock();
        let all = stored.iter().zip(0..);
        let gaps = all.filter_map(|(stored, partition)| {
            let unseen = |offset: &&i64| !observations.contains_key(&(partition, **offset));
            let mut unseen = stored.keys().filter(unseen);
            let first = *unseen.next()?;
            Some((partition, (first, 1 + unseen.count())))
        });
        gaps.collect()
    }

    /// Reports missing records, with the group's assignment.
    async fn report_missing(&self, missing: &Gaps, group: Option<&str>) {
        let mut message = format!(
            "tailing {} did not finish within {DRAIN_TIMEOUT:?}",
            self.topic
        );
        for (partition, (from, count)) in missing {
            message += &format!(
                "; {count} records of partition {partition} were not received, starting at offset {from}"
            );
        }
        if let Some(group) = group
            && let Some(client) = self.notes.client(0, REQUEST_TIMEOUT).await
        {
            match client.admin().describe_group(group, true).await {
                Ok(group) => message += &format!("; {group:?}"),
                Err(error) => message += &format!("; cannot describe the group: {error}"),
            }
        }
        self.notes.add_finding(FindingKind::Error, message);
    }

    fn read(&self, batch: &RecordBatch) -> Result<(), ClientError> {
        for record in batch.records() {
            let record = record?;
            let number = match recognize(self.run, &record.value.unwrap_or_default()) {
                DecodedValue::Record { partition, number } if partition == batch.partition() => {
                    Some(number)
                }
                _ => None,
            };
            self.lock()
                .insert((batch.partition(), record.offset), number);
        }
        Ok(())
    }

    /// Runs a consumer, counting each error and restarting after it.
    async fn run_with_restarts<F>(
        &self,
        reader_name: &str,
        close: watch::Receiver<bool>,
        work: impl Fn(Client) -> F,
    ) where
        F: Future<Output = Result<(), ClientError>>,
    {
        for iteration in 0.. {
            let Some(client) = self.notes.client(iteration, REQUEST_TIMEOUT).await else {
                return;
            };
            let Err(error) = work(client).await else {
                return;
            };
            let doing = format!("{reader_name} of {}", self.topic);
            self.notes
                .record_rejection(&doing, &self.topic, self.requested_at, &error);
            if tokio::time::timeout(BACKOFF, wait_for_flag(&close))
                .await
                .is_ok()
            {
                return;
            }
        }
    }

    async fn standalone(
        self: Arc<Self>,
        partitions: watch::Receiver<i64>,
        close: watch::Receiver<bool>,
    ) {
        let work = |client| self.read_standalone(client, partitions.clone(), close.clone());
        self.run_with_restarts("a consumer", close.clone(), work)
            .await;
    }

    async fn read_standalone(
        &self,
        client: Client,
        mut partitions: watch::Receiver<i64>,
        close: watch::Receiver<bool>,
    ) -> Result<(), ClientError> {
        let mut consumer = client.consumer(ConsumerOptions::default()).await?;
        let mut positions: BTreeMap<i32, i64> = BTreeMap::new();
        loop {
            let total = *partitions.borrow_and_update() as i32;
            for partition in positions.len() as i32..total {
                let from = Position::Earliest;
                consumer.assign(&self.topic, partition, from).await?;
                positions.insert(partition, 0);
            }
            let batch = tokio::select! {
                batch = consumer.recv_batch() => batch?,
                _ = partitions.changed() => continue,
                () = wait_for_flag(&close) => return Ok(()),
            };
            let position = positions.entry(batch.partition()).or_default();
            if batch.first_offset() != *position {
                let message = format!(
                    "a consumer of {}/{} received offset {} but expected {position}",
                    self.topic,
                    batch.partition(),
                    batch.first_offset(),
                );
                self.notes.add_finding(FindingKind::Error, message);
            }
            *position = batch.next_offset();
            self.read(&batch)?;
        }
    }

    async fn member(self: Arc<Self>, number: usize, group: String, close: watch::Receiver<bool>) {
        let reader_name = format!("member {number} of the group");
        let work = |client| self.read_in_group(client, &group, close.clone());
        self.run_with_restarts(&reader_name, close.clone(), work)
            .await;
    }

    async fn read_in_group(
        &self,
        client: Client,
        group: &str,
        close: watch::Receiver<bool>,
    ) -> Result<(), ClientError> {
        let options = GroupOptions::new(group)
            .topics([&*self.topic])
            .auto_commit(None);
        let mut consumer = client.group_consumer(options).await?;
        let mut committed = Instant::now();
        loop {
            let batch = tokio::select! {
                batch = consumer.recv_batch() => batch?,
                () = wait_for_flag(&close) => break,
            };
            self.read(&batch)?;
            if committed.elapsed() >= COMMIT_INTERVAL {
                let commit = OffsetCommit::after_batch(&batch);
                match consumer.commit_offsets([commit]).await {
                    Ok(()) => {
                        self.notes
                            .committed(group, batch.partition(), batch.next_offset());
                    }
                    // The partition was reassigned.
                    Err(error) if has_moved(&error) => {}
                    Err(error) => return Err(error),
                }
                committed = Instant::now();
            }
        }
        // A member that cannot leave is removed after its session timeout.
        let _ = consumer.close().await;
        Ok(())
    }
}

fn has_moved(error: &ClientError) -> bool {
    let rejected = matches!(
        error.reason(),
        Some(Reason::MemberFenced | Reason::NotAssigned | Reason::CommitBehind)
    );
    rejected || matches!(error, ClientError::NotAssigned { .. })
}
