//! A reader's block from tiered storage.
//!
//! The block is loaded by a task that signals the reader, so a slow store delays no other partition
//! of the same fetch. A reader holds at most one block, and the readers of one signal share a limit.

use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_base::api_errors::{from_tier, task_ended};
use timberline_proto::error::ApiError;
use timberline_replication::partition::{Partition, Signal};
use timberline_replication::tier::Tier;
use timberline_tier::{Error, Fetched};
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::oneshot::{self, error::TryRecvError};

/// A failure is reported no sooner than this, because Kafka's clients retry at once.
const FAILURE_DELAY: Duration = Duration::from_millis(100);

/// How long a failure that no reader has seen is kept for the next one.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(2);

/// A block, and its share of the signal's limit.
pub(super) struct Loaded {
    pub(super) fetched: Fetched,
    _slot: OwnedSemaphorePermit,
}

/// The block at an offset.
pub(super) enum RemoteRead {
    Loading(i64, oneshot::Receiver<Result<Loaded, Error>>),
    Loaded(Loaded),
}

impl RemoteRead {
    /// Starts loading the block that contains `offset`. The signal then fires with `key`.
    pub(super) fn start(
        tier: &Arc<Tier>,
        partition: &Partition,
        offset: i64,
        signal: &Arc<Signal>,
        key: u64,
    ) -> RemoteRead {
        let (mut sender, receiver) = oneshot::channel();
        let (remote, tier, signal) = (tier.remote(partition), Arc::clone(tier), Arc::clone(signal));
        let replica = partition.replica;
        // A client without a fetch session has a new reader for each fetch, and would never see a
        // failure that takes longer than its wait.
        let failed = tier.progress.lock().get_mut(&replica).and_then(|progress| {
            progress
                .failed_read
                .take_if(|(at, _, since)| *at == offset && since.elapsed() < FAILURE_AGE_MAX)
        });
        let is_fresh = failed.is_none();
        let remote = failed.map_or(remote, |(_, error, _)| Err(error));
        tokio::spawn(async move {
            let slot = tokio::select! {
                biased;
                () = sender.closed() => return,
                Ok(slot) = signal.remote_blocks().acquire_owned() => slot,
            };
            // From here on the load outlives its reader, so that the client's next fetch finds the
            // block in the cache.
            let fetched = match (remote, tier.loads.try_acquire()) {
                (Ok(remote), Ok(_load)) => remote.read(offset, true).await,
                (Err(error), _) => Err(error),
                (_, Err(_)) => Err(Error::Unavailable(
                    "too many reads are waiting for the store".into(),
                )),
            };
            let loaded = fetched.map(|fetched| Loaded {
                fetched,
                _slot: slot,
            });
            if loaded.is_err() {
                tokio::time::sleep(FAILURE_DELAY).await;
            }
            match sender.send(loaded) {
                Ok(()) => signal.notify(key),
                Err(Err(error)) if is_fresh => {
                    if let Some(progress) = tier.progress.lock().get_mut(&replica) {
                        progress.failed_read = Some((offset, error, Instant::now()));
                    }
                }
                Err(_) => {}
            }
        });
        RemoteRead::Loading(offset, receiver)
    }

    /// The offset that this read serves next.
    pub(super) fn offset(&self) -> i64 {
        match self {
            RemoteRead::Loading(offset, _) => *offset,
            RemoteRead::Loaded(loaded) => loaded.fetched.offset(),
        }
    }

    /// Takes the task's result, if it has finished.
    pub(super) fn poll(mut self) -> Result<RemoteRead, ApiError> {
        let RemoteRead::Loading(_, receiver) = &mut self else {
            return Ok(self);
        };
        match receiver.try_recv() {
            Ok(loaded) => loaded
                .map(RemoteRead::Loaded)
                .map_err(|error| from_tier(&error)),
            Err(TryRecvError::Empty) => Ok(self),
            Err(TryRecvError::Closed) => Err(task_ended()),
        }
    }
}
