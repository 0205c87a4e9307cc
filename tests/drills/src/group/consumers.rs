//! The consumers of a group drill and their observations.
//!
//! Each consumer has its own runtime, so that it can be killed like a process, closing its
//! connections without leaving the group.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use timberline_client::{
    Client, ClientOptions, GroupConsumer, GroupOptions, OffsetCommit, RecordBatch,
};
use timberline_workload::drill::tail::ObservedRecord;
use timberline_workload::drill::tracker::{DecodedValue, recognize};
use timberline_workload::{Error, Result};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, oneshot};

/// Commit interval per member. Three members make about 100 commits per second.
const COMMIT_INTERVAL: Duration = Duration::from_millis(25);
/// Timeout for a member to leave the group.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn unix_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as i64)
}

/// The group members' observations of one partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    /// The member that last read the partition.
    pub(super) owner: Option<usize>,
    /// When the owner first read a record written after [`Watch::begin`].
    pub(super) since: Option<Instant>,
    /// Maximum end-to-end latency since monitoring began.
    pub(super) worst: Duration,
}

struct Observations {
    partitions: Vec<Observation>,
    /// Only records sent after this time are measured.
    from_ms: i64,
    consumed: Vec<ObservedRecord>,
    /// The last acknowledged offset commit of each partition.
    committed: BTreeMap<i32, i64>,
    commits: u64,
    /// For each member, the time of the last commit response and the longest gap between responses.
    commit_gaps: BTreeMap<usize, (Instant, Duration)>,
    error: Option<String>,
}

/// Tracks the reads and commits of a group's members.
pub(super) struct Watch {
    run: u64,
    observations: Mutex<Observations>,
}

impl Watch {
    pub(super) fn new(run: u64, partitions: usize) -> Arc<Watch> {
        let observation = Observation {
            owner: None,
            since: None,
            worst: Duration::ZERO,
        };
        Arc::new(Watch {
            run,
            observations: Mutex::new(Observations {
                partitions: vec![observation; partitions],
                from_ms: unix_ms(),
                consumed: Vec::new(),
                committed: BTreeMap::new(),
                commits: 0,
                commit_gaps: BTreeMap::new(),
                error: None,
            }),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Observations> {
        self.observations
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Restarts the measurement, ignoring records that were already sent.
    pub(super) fn begin(&self) {
        let mut observations = self.lock();
        observations.from_ms = unix_ms();
        for observation in &mut observations.partitions {
            observation.since = None;
            observation.worst = Duration::ZERO;
        }
        let now = Instant::now();
        for gap in observations.commit_gaps.values_mut() {
            *gap = (now, Duration::ZERO);
        }
    }

    pub(super) fn partitions(&self) -> Vec<Observation> {
        self.lock().partitions.clone()
    }

    pub(super) fn take_consumed(&self) -> Vec<ObservedRecord> {
        std::mem::take(&mut self.lock().consumed)
    }

    pub(super) fn committed(&self) -> BTreeMap<i32, i64> {
        self.lock().committed.clone()
    }

    pub(super) fn commits(&self) -> u64 {
        self.lock().commits
    }

    /// The longest time that a member went without a commit response, including ongoing gaps.
    pub(super) fn worst_commit_gap(&self) -> Duration {
        let now = Instant::now();
        let gaps = self.lock().commit_gaps.clone();
        let gaps = gaps
            .values()
            .map(|(last, longest)| (*longest).max(now - *last));
        gaps.max().unwrap_or_default()
    }

    /// Stops tracking a departed member.
    pub(super) fn remove_member(&self, member: usize) {
        self.lock().commit_gaps.remove(&member);
    }

    pub(super) fn error(&self) -> Option<String> {
        self.lock().error.clone()
    }

    fn fail(&self, error: &dyn std::fmt::Display) {
        self.lock().error.get_or_insert_with(|| error.to_string());
    }

    fn read(&self, member: usize, batch: &RecordBatch) -> Result<()> {
        let now_ms = unix_ms();
        let now = Instant::now();
        let mut noted = Vec::new();
        let mut youngest = i64::MIN;
        let mut worst = Duration::ZERO;
        let mut guard = self.lock();
        let observations = &mut *guard;
        for record in batch.records() {
            let record = record?;
            youngest = youngest.max(record.timestamp_ms);
            if record.timestamp_ms >= observations.from_ms {
                let latency = (now_ms - record.timestamp_ms).max(0) as u64;
                worst = worst.max(Duration::from_millis(latency));
            }
            let seen = recognize(self.run, &record.value.unwrap_or_default());
            if seen != DecodedValue::Foreign {
                noted.push(ObservedRecord {
                    partition: batch.partition(),
                    offset: record.offset,
                    seen,
                });
            }
        }
        observations.consumed.append(&mut noted);
        let from_ms = observations.from_ms;
        if let Some(observation) = observations.partitions.get_mut(batch.partition() as usize) {
            if observation.owner != Some(member) {
                observation.owner = Some(member);
                observation.since = None;
            }
            if youngest >= from_ms {
                observation.since.get_or_insert(now);
            }
            observation.worst = observation.worst.max(worst);
        }
        Ok(())
    }

    fn committed_now(&self, member: usize, partition: i32, offset: i64) {
        let mut observations = self.lock();
        observations.commits += 1;
        let known = observations.committed.entry(partition).or_insert(offset);
        *known = (*known).max(offset);
        let now = Instant::now();
        let (last, longest) = observations
            .commit_gaps
            .entry(member)
            .or_insert((now, Duration::ZERO));
        *longest = (*longest).max(now - *last);
        *last = now;
    }
}

/// A running member.
pub(super) struct Member {
    pub(super) number: usize,
    runtime: Option<Runtime>,
    close: Option<oneshot::Sender<()>>,
    left: mpsc::Receiver<()>,
}

impl Member {
    /// Starts a member. If `commits` is set, the member repeatedly commits its offsets and waits
    /// for each response.
    pub(super) fn start(
        number: usize,
        client: ClientOptions,
        options: GroupOptions,
        commits: bool,
        watch: Arc<Watch>,
    ) -> Result<Member> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .map_err(Error::io("starting a member's threads"))?;
        let (close, closing) = oneshot::channel();
        let (leaving, left) = mpsc::channel(1);
        runtime.spawn(async move {
            let run = run(number, client, options, commits, &watch, closing);
            if let Err(error) = run.await {
                watch.fail(&error);
            }
            drop(leaving);
        });
        Ok(Member {
            number,
            runtime: Some(runtime),
            close: Some(close),
            left,
        })
    }

    /// Stops the member abruptly, simulating `kill -9`.
    pub(super) fn kill(mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }

    /// Leaves the group gracefully and waits for completion.
    pub(super) async fn leave(mut self) {
        drop(self.close.take());
        let _ = tokio::time::timeout(LEAVE_TIMEOUT, self.left.recv()).await;
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

async fn run(
    number: usize,
    client: ClientOptions,
    options: GroupOptions,
    commits: bool,
    watch: &Watch,
    mut closing: oneshot::Receiver<()>,
) -> Result<()> {
    let client = Client::connect(client).await?;
    let mut consumer: GroupConsumer = client.group_consumer(options).await?;
    let mut committed_at = Instant::now();
    loop {
        let batch = tokio::select! {
            batch = consumer.recv_batch() => batch?,
            _ = &mut closing => break,
        };
        watch.read(number, &batch)?;
        // Commit only the currently assigned partitions, because others may have moved to another
        // member.
        if commits && committed_at.elapsed() >= COMMIT_INTERVAL {
            let commit = OffsetCommit::after_batch(&batch);
            consumer.commit_offsets([commit]).await?;
            watch.committed_now(number, batch.partition(), batch.next_offset());
            committed_at = Instant::now();
        }
    }
    consumer.close().await?;
    Ok(())
}
