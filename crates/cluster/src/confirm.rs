//! Confirms that this broker's state is current. The broker may have been stopped, hung or
//! disconnected.
//!
//! ```text
//! confirm ─► controller: check the voters' terms ─► revision ─► wait for the local table
//! ```
//!
//! - **Metadata.** `Controller::confirm` completes when the local table has everything committed before
//!   the call. Destructive actions and "not found" responses require a [`Confirmed`].
//! - **End offsets.** [`confirm_leadership`] checks with the voters of partitions that this
//!   broker leads (`terms`).
//! - **Elections.** A replica stands for election only if the local metadata was confirmed recently
//!   (`MetadataFreshness::is_current`).
//!
//! Existing leaders are not affected: they need only their own majority, not a controller.

use std::sync::Arc;
use std::time::Duration;

use timberline_base::tasks::Task;
use timberline_peer::calls;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_replication::leadership::Confirmed;
use timberline_replication::partition::METADATA;
use timberline_replication::terms::{RESPONSE_TIMEOUT, confirm_leadership};

use crate::controller::Controller;

/// Interval between background checks that the local metadata is current.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the local metadata to reach the controller's revision.
const REVISION_TIMEOUT: Duration = Duration::from_secs(1);
/// Retry interval. A cluster state change triggers an earlier retry.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// How long a call waits for confirmation that the metadata is current. Shorter than client
/// timeouts.
const CALL_WAIT: Duration = Duration::from_secs(5);

/// How long a call that can fall back to local metadata waits for confirmation that the metadata is
/// current.
const OVERVIEW_WAIT: Duration = Duration::from_millis(500);

impl Controller {
    /// Waits until the local metadata is confirmed to be current.
    ///
    /// # Errors
    /// `NO_LEADER` if the confirmation fails.
    pub async fn await_current_metadata(&self) -> Result<(), ApiError> {
        self.confirm_for_call(CALL_WAIT).await
    }

    pub async fn confirm_for_call(&self, timeout: Duration) -> Result<(), ApiError> {
        self.check_follows_metadata()?;
        // Boxed, so that the futures of calls which rarely need it stay small.
        Box::pin(self.confirm(timeout)).await.map(drop)
    }

    /// Fails if a stalled or failed disk keeps this broker from applying metadata, so that callers
    /// try another broker. Never fails on a standalone broker.
    ///
    /// # Errors
    /// `NO_LEADER`, with the cause.
    pub fn check_follows_metadata(&self) -> Result<(), ApiError> {
        let cause = |_| self.store.poisoned().or_else(|| self.lifecycle.stalled());
        let Some(cause) = self.topology.peers().and_then(cause) else {
            return Ok(());
        };
        let message = format!(
            "broker {} does not follow the metadata: {cause}",
            self.topology.me()
        );
        Err(ApiError::new(Reason::NoLeader, message).with_retry_after(OVERVIEW_WAIT))
    }

    /// Briefly tries to confirm that the metadata is current. Ignores failure, because overviews
    /// are most useful during outages.
    pub async fn try_confirm_metadata(&self) {
        let _ = self.confirm_for_call(OVERVIEW_WAIT).await;
    }

    /// Waits, up to the given timeout, until the local metadata has everything committed before
    /// this call.
    ///
    /// # Errors
    /// `NO_LEADER`: the metadata cannot be confirmed now.
    pub async fn confirm(&self, timeout: Duration) -> Result<Confirmed, ApiError> {
        let mut changes = self.topology.changes();
        let mut cause = ApiError::new(Reason::NoLeader, "the controller has not responded yet");
        let confirmed = async {
            loop {
                match self
                    .topology
                    .freshness()
                    .confirm_once(self.fetch_controller_revision())
                    .await
                {
                    Ok(confirmed) => return confirmed,
                    Err(error) => cause = error,
                }
                let _ = tokio::time::timeout(RETRY_INTERVAL, changes.changed()).await;
            }
        };
        let confirmed = tokio::time::timeout(timeout, confirmed).await;
        confirmed.map_err(|_| unconfirmed_error(&cause))
    }

    async fn fetch_controller_revision(&self) -> Result<u64, ApiError> {
        let revision = if self.metadata.is_controller() {
            self.confirm_as_controller().await?
        } else if self.topology.peers().is_none() && self.store.poisoned().is_some() {
            // A standalone broker with failed storage commits nothing more, so its metadata is
            // current.
            *self.metadata.revisions().borrow()
        } else {
            self.fetch_remote_revision().await?
        };
        match self
            .metadata
            .reaches_revision_within(revision, REVISION_TIMEOUT)
            .await
        {
            true => {
                self.boot.verify();
                Ok(revision)
            }
            false => Err(ApiError::new(
                Reason::NoLeader,
                format!("the local metadata has not reached revision {revision}"),
            )),
        }
    }

    async fn fetch_remote_revision(&self) -> Result<u64, ApiError> {
        let controller = self.topology.controller();
        let controller = controller.filter(|broker| *broker != self.topology.me());
        let (Some(controller), Some(peers)) = (controller, self.topology.peers()) else {
            return Err(ApiError::new(Reason::NoLeader, "no controller is known"));
        };
        let request = calls::CONFIRM.request(&());
        let response = peers
            .forward(controller, request, 2 * RESPONSE_TIMEOUT)
            .await?;
        match response.outcome {
            Some(pb::forward_response::Outcome::Error(error)) => Err(ApiError::from_item(&error)),
            _ => Ok(response.revision),
        }
    }

    /// Returns the metadata revision once a majority has confirmed that this broker is the
    /// controller.
    ///
    /// # Errors
    /// `NO_LEADER`, `NOT_LEADER`.
    pub async fn confirm_as_controller(&self) -> Result<u64, ApiError> {
        let (topic, number) = METADATA;
        let metadata = self.topology.hosted(topic, number);
        let metadata = metadata.filter(|_| self.metadata.is_controller());
        let metadata = metadata.ok_or_else(|| {
            let leadership = self.topology.metadata_leadership();
            self.topology.not_leader(topic, number, Some(leadership))
        })?;
        let revision = metadata.log.commit_index();
        match confirm_leadership(&self.topology, &[metadata])
            .await
            .as_slice()
        {
            [true]
                if self
                    .metadata
                    .reaches_revision_within(revision, REVISION_TIMEOUT)
                    .await =>
            {
                Ok(revision)
            }
            _ => Err(ApiError::new(
                Reason::NoLeader,
                "no majority has confirmed that this broker is the controller",
            )),
        }
    }

    /// Periodically verifies that the local metadata is current, so that elections need not wait
    /// for that check.
    pub async fn keep_current(self: Arc<Self>, task: Task) {
        task.reports_every(RENEW_INTERVAL);
        task.tolerates(Duration::from_secs(10));
        loop {
            let freshness = self.topology.freshness();
            let pause = match freshness
                .confirm_once(self.fetch_controller_revision())
                .await
            {
                Ok(_) => {
                    task.works();
                    RENEW_INTERVAL
                }
                Err(error) => {
                    task.fails(format!(
                        "this broker's metadata may be out of date: {error}"
                    ));
                    RETRY_INTERVAL
                }
            };
            tokio::time::sleep(pause).await;
        }
    }
}

fn unconfirmed_error(cause: &ApiError) -> ApiError {
    let message = format!(
        "this broker does not know yet whether its metadata are current: {}",
        cause.message
    );
    ApiError::new(Reason::NoLeader, message).with_retry_after(2 * RETRY_INTERVAL)
}
