//! Confirms that metadata is current before reporting that a topic, partition or group does not
//! exist.
//!
//! A restarted or lagging broker has stale metadata. Successful lookups return immediately.
//! Negative results and listings first wait for [`Core::confirm`]. If confirmation fails, the
//! broker returns `NO_LEADER` and clients retry.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{ListOffsetsItem, TopicRef, list_offsets_item::At};

use super::{Operation, Session};
use crate::core::Core;

/// How long a call waits for confirmation that the metadata is current. Shorter than client
/// timeouts.
const CALL_WAIT: Duration = Duration::from_secs(5);
/// How long a stream waits for confirmation that the metadata is current. Waiting blocks the
/// stream's later requests.
const STREAM_WAIT: Duration = Duration::from_secs(1);
/// How long a call that can fall back to local metadata waits for confirmation that the metadata is
/// current.
const OVERVIEW_WAIT: Duration = Duration::from_millis(500);

/// A future that succeeds once the local state is confirmed to be current, or fails with the error
/// for the client.
pub type Confirmation = Pin<Box<dyn Future<Output = Result<(), ApiError>> + Send>>;

/// Whether stale metadata could have caused the error.
pub(super) fn may_be_stale(error: &ApiError) -> bool {
    matches!(
        error.reason,
        Some(
            Reason::UnknownTopic
                | Reason::UnknownPartition
                | Reason::UnknownBroker
                | Reason::UnknownOperation
                | Reason::TopicExists
                | Reason::InvalidReplicationFactor
                | Reason::NotEnoughBrokers
                | Reason::RecordTooLarge
        )
    )
}

impl Session {
    /// If stale metadata could have caused the error, returns a future that resolves once the
    /// metadata is current. The caller awaits it, retries once and treats that result as final.
    pub fn confirm_if_stale(&self, error: &ApiError) -> Option<Confirmation> {
        may_be_stale(error).then(|| {
            let core = Arc::clone(self.core());
            let confirmed = async move { core.confirm_for_call(STREAM_WAIT).await };
            Box::pin(confirmed) as Confirmation
        })
    }

    /// Whether this broker is applying metadata changes. It is not if its disk has stalled or
    /// failed.
    pub fn follows_metadata(&self) -> bool {
        self.core().check_follows_metadata().is_ok()
    }

    /// Whether this broker has had no controller for longer than an election takes, and so may be
    /// isolated.
    pub fn lacks_controller(&self) -> bool {
        self.core().missing_controller().is_some()
    }

    /// Before a listing, waits until the metadata is confirmed to be current. Only clients wait;
    /// the console uses local state.
    ///
    /// # Errors
    /// `NO_LEADER` if the confirmation fails.
    pub(super) async fn confirm_metadata(&self) -> Result<(), ApiError> {
        match self.is_from_client() {
            true => self.core().await_current_metadata().await,
            false => Ok(()),
        }
    }

    /// Confirms that this broker still leads the partitions whose end offsets these items need,
    /// since it may have been replaced without noticing. Returns true for each item whose
    /// confirmation failed. The leader of that partition will soon either step down or be
    /// confirmed.
    pub(super) async fn unconfirmed_ends(&self, items: &[ListOffsetsItem]) -> Vec<bool> {
        let led = items.iter().enumerate().filter_map(|(at, item)| {
            if matches!(item.at, Some(At::Earliest(_)) | None) {
                return None;
            }
            let topic = self.topic(Operation::Describe, item.topic.as_ref()).ok()?;
            let partition = topic.local_partition(item.partition)?;
            let leadership = partition.leader_state();
            (leadership.is_local && leadership.committed_in_term).then_some((at, partition))
        });
        let (indexes, led): (Vec<usize>, Vec<_>) = led.unzip();
        let mut unconfirmed = vec![false; items.len()];
        for (at, confirmed) in indexes
            .into_iter()
            .zip(self.core().confirm_leadership(&led).await)
        {
            unconfirmed[at] = !confirmed;
        }
        unconfirmed
    }
}

impl Core {
    /// Waits until the local metadata is confirmed to be current.
    ///
    /// # Errors
    /// `NO_LEADER` if the confirmation fails.
    pub(super) async fn await_current_metadata(&self) -> Result<(), ApiError> {
        self.confirm_for_call(CALL_WAIT).await
    }

    async fn confirm_for_call(&self, timeout: Duration) -> Result<(), ApiError> {
        self.check_follows_metadata()?;
        self.confirm(timeout).await.map(drop)
    }

    /// Fails if a stalled or failed disk keeps this broker from applying metadata, so that callers
    /// try another broker. Never fails on a standalone broker.
    ///
    /// # Errors
    /// `NO_LEADER`, with the cause.
    pub(super) fn check_follows_metadata(&self) -> Result<(), ApiError> {
        let cause = |_| self.store.poisoned().or_else(|| self.lifecycle.stalled());
        let Some(cause) = self.cluster.peers().and_then(cause) else {
            return Ok(());
        };
        let message = format!(
            "broker {} does not follow the metadata: {cause}",
            self.cluster.me()
        );
        Err(ApiError::new(Reason::NoLeader, message).with_retry_after(OVERVIEW_WAIT))
    }

    /// Briefly tries to confirm that the metadata is current. Ignores failure, because overviews
    /// are most useful during outages.
    pub(super) async fn try_confirm_metadata(&self) {
        let _ = self.confirm_for_call(OVERVIEW_WAIT).await;
    }

    /// Whether the topic and partition are in the local metadata. If not, call
    /// [`Core::await_current_metadata`] before responding.
    pub(super) fn knows(&self, topic: Option<&TopicRef>, partition: Option<i32>) -> bool {
        let found = self.directory.resolve(topic);
        let found = found.and_then(|topic| match partition {
            Some(number) => topic.check_number(number),
            None => Ok(()),
        });
        !found.is_err_and(|error| may_be_stale(&error))
    }
}
