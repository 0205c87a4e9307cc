//! What may be denied: that a topic, a partition or a group is not there is said only by who can know.
//!
//! A broker that was away, or is a moment behind, has old metadata. What it finds there it answers at once; before it denies
//! something, or tells a list, it has its metadata confirmed ([`Core::confirm`]). While that can't be had it answers `NO_LEADER`, and
//! clients ask on.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{ListOffsetsItem, TopicRef, list_offsets_item::At};

use super::{Operation, Session};
use crate::core::Core;

/// How long a call waits for confirmed metadata; a client waits longer.
const CALL_WAIT: Duration = Duration::from_secs(5);
/// How long a stream waits, on which others may follow.
const STREAM_WAIT: Duration = Duration::from_secs(1);
/// How long a call waits that tells what is known in any case, and who is missing.
const OVERVIEW_WAIT: Duration = Duration::from_millis(500);

/// Ends when the metadata here are confirmed, or can't be: then it says what to answer.
pub type Doubt = Pin<Box<dyn Future<Output = Result<(), ApiError>> + Send>>;

/// Whether the error rests on what the metadata don't have, or may have otherwise.
pub(super) fn denies(error: &ApiError) -> bool {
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
    /// `Some` for a refusal that may be wrong, because the metadata here may be old: whoever got it asks again once they are
    /// confirmed, and takes the next answer as final.
    pub fn doubt(&self, refusal: &ApiError) -> Option<Doubt> {
        denies(refusal).then(|| {
            let core = Arc::clone(self.core());
            let confirmed = async move { core.confirm_for_call(STREAM_WAIT).await };
            Box::pin(confirmed) as Doubt
        })
    }

    /// Whether this broker learns of changes of the metadata: it does not while its disk hangs, or after that has failed.
    pub fn follows_metadata(&self) -> bool {
        self.core().check_follows().is_ok()
    }

    /// Whether this broker has known no controller for longer than elections take: it may be the one that is cut off.
    pub fn lacks_controller(&self) -> bool {
        self.core().lonely().is_some()
    }

    /// Waits for confirmed metadata, before a list is told. Only clients wait: the console shows what is known.
    ///
    /// # Errors
    /// `NO_LEADER`: this broker can't know now.
    pub(super) async fn certain(&self) -> Result<(), ApiError> {
        match self.is_of_client() {
            true => self.core().certain().await,
            false => Ok(()),
        }
    }

    /// Makes sure of the ends of partitions that these items ask for and that are led here: a leader may have been replaced without
    /// having heard of it. Those that nobody confirms step down or are confirmed soon. Which items have such an end, by their places.
    pub(super) async fn unsure_ends(&self, items: &[ListOffsetsItem]) -> Vec<bool> {
        let led = items.iter().enumerate().filter_map(|(at, item)| {
            if matches!(item.at, Some(At::Earliest(_)) | None) {
                return None;
            }
            let topic = self.topic(Operation::Describe, item.topic.as_ref()).ok()?;
            let partition = topic.hosted_here(item.partition)?;
            let lead = partition.lead();
            (lead.here && lead.settled).then_some((at, partition))
        });
        let (places, led): (Vec<usize>, Vec<_>) = led.unzip();
        let mut unsure = vec![false; items.len()];
        for (at, confirmed) in places
            .into_iter()
            .zip(self.core().confirm_leads(&led).await)
        {
            unsure[at] = !confirmed;
        }
        unsure
    }
}

impl Core {
    /// Waits for confirmed metadata.
    ///
    /// # Errors
    /// `NO_LEADER`: this broker can't know now.
    pub(super) async fn certain(&self) -> Result<(), ApiError> {
        self.confirm_for_call(CALL_WAIT).await
    }

    async fn confirm_for_call(&self, patience: Duration) -> Result<(), ApiError> {
        self.check_follows()?;
        self.confirm(patience).await.map(drop)
    }

    /// A broker whose disk hangs or has failed learns of no change: its callers are better off at another one, if it has a cluster.
    ///
    /// # Errors
    /// `NO_LEADER`, with the cause.
    pub(super) fn check_follows(&self) -> Result<(), ApiError> {
        let cause = |_| self.store.poisoned().or_else(|| self.lifecycle.stalled());
        let Some(cause) = self.cluster.peers().and_then(cause) else {
            return Ok(());
        };
        let why = format!(
            "broker {} does not follow the metadata: {cause}",
            self.cluster.me()
        );
        Err(ApiError::new(Reason::NoLeader, why).with_retry_after(OVERVIEW_WAIT))
    }

    /// Tries to have confirmed metadata for an overview, which is of most use while something is wrong.
    pub(super) async fn nearly_certain(&self) {
        let _ = self.confirm_for_call(OVERVIEW_WAIT).await;
    }

    /// Whether the topic, and this partition of it, are known here: otherwise [`Core::certain`] comes before an answer.
    pub(super) fn knows(&self, topic: Option<&TopicRef>, partition: Option<i32>) -> bool {
        let found = self.directory.resolve(topic);
        let found = found.and_then(|topic| match partition {
            Some(number) => topic.check_number(number),
            None => Ok(()),
        });
        !found.is_err_and(|error| denies(&error))
    }
}
