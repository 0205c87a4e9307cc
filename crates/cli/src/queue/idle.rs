//! Decides whether a worker that receives nothing has drained its queue, for `queue work --idle`.
//!
//! Records that are locked, in back-off or blocked by their key do not count. If the records cannot be
//! described or listed because of ACLs, the idle time alone decides.

use std::time::{Duration, Instant};

use timberline_client::v1::{QueuePartition, QueueRecordState};
use timberline_client::{Admin, Reason, RecordFilter};

use super::failure;
use crate::failure::Failure;
use crate::output::warn;
use crate::values::count;

/// How long a record may be ready without reaching the worker, before the worker fails.
const READY_WAIT: Duration = Duration::from_secs(10);

pub(super) struct IdleCheck<'a> {
    admin: Admin,
    queue: &'a str,
    /// The worker's topics, or none if it reads all.
    topics: &'a [String],
    /// Since when records have been ready, without any arriving.
    ready_since: Option<Instant>,
}

impl<'a> IdleCheck<'a> {
    pub(super) fn new(admin: Admin, queue: &'a str, topics: &'a [String]) -> IdleCheck<'a> {
        IdleCheck {
            admin,
            queue,
            topics,
            ready_since: None,
        }
    }

    /// Notes that a record has arrived.
    pub(super) fn reset(&mut self) {
        self.ready_since = None;
    }

    /// Returns false if the worker should wait for a record that is ready. Cancel-safe.
    ///
    /// # Errors
    /// A partition may have records that the worker cannot get.
    pub(super) async fn is_drained(&mut self) -> Result<bool, Failure> {
        let unknown = |error| failure(error).while_doing("cannot tell whether the queue is empty");
        let queue = match self.admin.describe_queue(self.queue).await {
            Err(error) if error.reason() == Some(Reason::PermissionDenied) => return Ok(true),
            queue => queue.map_err(unknown)?,
        };
        let is_read =
            |at: &QueuePartition| self.topics.is_empty() || self.topics.contains(&at.topic);
        let partitions = Vec::from_iter(queue.partitions.into_iter().filter(is_read));
        if let Some((at, cause)) = partitions.iter().find_map(|at| Some((at, obstacle(at)?))) {
            return Err(undelivered(at, cause));
        }
        for at in &partitions {
            if self.has_ready(at).await.map_err(unknown)? {
                // Other workers hold all locks, for as long as their jobs take.
                if at.limit == "locks" {
                    self.reset();
                }
                return match self.ready_since.get_or_insert_with(Instant::now).elapsed()
                    < READY_WAIT
                {
                    true => Ok(false),
                    false => Err(undelivered(
                        at,
                        "they are ready, but do not reach this worker; check its connection to the leader",
                    )),
                };
            }
        }
        let retrying: i64 = partitions.iter().map(|at| at.retrying).sum();
        if retrying > 0 {
            let records = count(retrying, "record");
            warn(&format!("the queue still has {records} in back-off"));
        }
        Ok(true)
    }

    /// The lag alone does not tell, because it may include markers and open transactions.
    async fn has_ready(&self, at: &QueuePartition) -> timberline_client::Result<bool> {
        if at.lag <= Some(at.locked + at.retrying + at.dead_letters_pending) {
            return Ok(false);
        }
        // The leader may still be reading the keys that precede a ready record. Unread records
        // are listed first, so that one which becomes ready between the two calls is not missed.
        let is_reading = !matches!(at.limit.as_str(), "unfinished" | "memory");
        Ok(is_reading && self.has(at, QueueRecordState::Unread).await?
            || self.has(at, QueueRecordState::Ready).await?)
    }

    async fn has(
        &self,
        at: &QueuePartition,
        state: QueueRecordState,
    ) -> timberline_client::Result<bool> {
        let mut filter = RecordFilter::default();
        filter.state = Some(state);
        match self
            .admin
            .list_queue_records(self.queue, (&at.topic, at.partition), &filter, 1)
            .await
        {
            // No worker has fetched from the partition yet.
            Err(error) if error.reason() == Some(Reason::UnknownPartition) => Ok(true),
            Err(error) if error.reason() == Some(Reason::PermissionDenied) => Ok(false),
            listed => Ok(!listed?.is_empty()),
        }
    }
}

/// Why a partition cannot deliver the records that it may have.
fn obstacle(at: &QueuePartition) -> Option<&str> {
    let is_paused = at.limit == "leader_change" && at.lag != Some(at.locked);
    let error = at.error.as_ref().map(|error| error.message.as_str());
    (error.or(Some(at.problem.as_str()).filter(|text| !text.is_empty())))
        .or(is_paused.then_some("delivery is paused for a leader change"))
}

fn undelivered(at: &QueuePartition, cause: &str) -> Failure {
    Failure::failed(format!(
        "the queue may have more records in {}/{}: {cause}",
        at.topic, at.partition
    ))
}
