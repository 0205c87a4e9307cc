//! Confirms that metadata is current before reporting that a topic, partition or group does not
//! exist.
//!
//! A restarted or lagging broker has stale metadata. Successful lookups return immediately.
//! Negative results and listings first wait for `Controller::confirm`. If confirmation fails, the
//! broker returns `NO_LEADER` and clients retry.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::list_offsets_item::At;
use timberline_proto::v1::{ListOffsetsItem, TopicRef};
use timberline_replication::partition::{Directory, TopicHandle};
use timberline_replication::terms::confirm_leadership;

use super::Session;

/// How long a stream waits for confirmation that the metadata is current. Waiting blocks the
/// stream's later requests.
const STREAM_WAIT: Duration = Duration::from_secs(1);

/// The part of a request that must wait, such as for current metadata or for validation.
pub type Deferred<T> = BoxFuture<'static, Result<T, ApiError>>;

/// Decides whether errors of one request are final. Confirms the metadata at most once.
#[derive(Default)]
pub struct MetadataRetry(Option<Result<(), ApiError>>);

impl MetadataRetry {
    /// Succeeds if stale metadata could have caused the error and the metadata is now current.
    ///
    /// # Errors
    /// The final error.
    pub async fn prepare(&mut self, session: &Session, error: ApiError) -> Result<(), ApiError> {
        match &self.0 {
            _ if !may_be_stale(&error) => Err(error),
            Some(confirmed) => confirmed.clone().and(Err(error)),
            None => {
                let confirmed =
                    Box::pin(session.node.controller.confirm_for_call(STREAM_WAIT)).await;
                self.0.insert(confirmed).clone()
            }
        }
    }

    /// Runs `attempt`, and again if its error is not final.
    ///
    /// # Errors
    /// The final error.
    pub async fn run<T>(
        &mut self,
        session: &Session,
        attempt: impl Fn() -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        match attempt() {
            Err(error) => self.prepare(session, error).await?,
            done => return done,
        }
        attempt()
    }
}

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
    /// [`MetadataRetry`] for a stream that is polled. Returns `None` if the error is final.
    pub fn retry_if_stale<T>(
        &self,
        error: &ApiError,
        attempt: impl FnOnce(&Session) -> Result<T, ApiError> + Send + 'static,
    ) -> Option<Deferred<T>> {
        let (session, error) = may_be_stale(error).then(|| (self.clone(), error.clone()))?;
        Some(Box::pin(async move {
            MetadataRetry::default().prepare(&session, error).await?;
            attempt(&session)
        }))
    }

    /// Whether this broker is applying metadata changes. It is not if its disk has stalled or
    /// failed.
    pub fn follows_metadata(&self) -> bool {
        self.node.controller.check_follows_metadata().is_ok()
    }

    /// Whether this broker has had no controller for longer than an election takes, and so may be
    /// isolated.
    pub fn lacks_controller(&self) -> bool {
        self.node.controller.missing_controller().is_some()
    }

    /// Before a listing, waits until the metadata is confirmed to be current. Only clients wait;
    /// the console uses local state.
    ///
    /// # Errors
    /// `NO_LEADER` if the confirmation fails.
    pub(super) async fn confirm_metadata(&self) -> Result<(), ApiError> {
        match self.is_from_client() {
            true => self.node.controller.await_current_metadata().await,
            false => Ok(()),
        }
    }

    /// Confirms that this broker still leads the partitions whose end offsets these items need,
    /// since it may have been replaced without noticing. Returns true for each item whose
    /// confirmation failed. The leader of that partition will soon either step down or be
    /// confirmed.
    pub(super) async fn unconfirmed_ends(
        &self,
        items: &[ListOffsetsItem],
        topics: &[Result<Arc<TopicHandle>, Box<ApiError>>],
    ) -> Vec<bool> {
        let mut unconfirmed = vec![false; items.len()];
        if self.node.topology.peers().is_none() {
            return unconfirmed;
        }
        let led = items.iter().enumerate().filter_map(|(at, item)| {
            if matches!(item.at, Some(At::Earliest(_)) | None) {
                return None;
            }
            let partition = topics[at].as_ref().ok()?.local_partition(item.partition)?;
            let leadership = partition.leader_state();
            (leadership.is_local && leadership.committed_in_term).then_some((at, partition))
        });
        let (indexes, led): (Vec<usize>, Vec<_>) = led.unzip();
        for (at, confirmed) in indexes
            .into_iter()
            .zip(confirm_leadership(&self.node.topology, &led).await)
        {
            unconfirmed[at] = !confirmed;
        }
        unconfirmed
    }
}

/// Whether the topic and partition are in the local metadata. If not, call
/// `Controller::await_current_metadata` before responding.
pub(crate) fn is_known(
    directory: &Directory,
    topic: Option<&TopicRef>,
    partition: Option<i32>,
) -> bool {
    let found = directory.resolve(topic);
    let found = found.and_then(|topic| match partition {
        Some(number) => topic.check_number(number),
        None => Ok(()),
    });
    !found.is_err_and(|error| may_be_stale(&error))
}
