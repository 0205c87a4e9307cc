//! Confirms that this broker's state is current. The broker may have been stopped, hung or
//! disconnected.
//!
//! ```text
//! confirm ─► controller: check the voters' terms ─► revision ─► wait for the local table
//! ```
//!
//! - **Metadata.** [`Core::confirm`] completes when the local table has everything committed before
//!   the call. Destructive actions and "not found" responses require a [`Confirmed`].
//! - **End offsets.** [`Core::confirm_leadership`] checks with the voters of partitions that this
//!   broker leads (`terms`).
//! - **Elections.** A replica stands for election only if the local metadata was confirmed recently
//!   (`MetadataFreshness::is_current`).
//!
//! Existing leaders are not affected: they need only their own majority, not a controller.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;

use super::terms::{self, RESPONSE_TIMEOUT, is_unsupported};
use crate::core::Core;
use crate::leadership::Confirmed;
use crate::partition::{METADATA, Partition};
use crate::peer::internal_request;

/// Internal RPC that requests a majority-confirmed metadata revision from the controller.
pub(crate) const CONFIRM: &str = "internal.Confirm";

/// Internal RPC that checks whether a data directory is still registered to its broker. Older
/// brokers reject this request.
pub(crate) const REGISTERED: &str = "internal.Registered";

/// Interval between background checks that the local metadata is current.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the local metadata to reach the controller's revision.
const REVISION_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for peers to report this broker's registration status.
const REGISTRATION_STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Retry interval. A cluster state change triggers an earlier retry.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

impl Core {
    /// Waits, up to the given timeout, until the local metadata has everything committed before
    /// this call.
    ///
    /// # Errors
    /// `NO_LEADER`: the metadata cannot be confirmed now.
    pub(crate) async fn confirm(&self, timeout: Duration) -> Result<Confirmed, ApiError> {
        let mut changes = self.cluster.changes();
        let mut cause = ApiError::new(Reason::NoLeader, "the controller has not responded yet");
        let confirmed = async {
            loop {
                match self
                    .cluster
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
        } else if self.cluster.peers().is_none() && self.store.poisoned().is_some() {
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
                self.verify_boot();
                self.admit_directory();
                Ok(revision)
            }
            false => Err(ApiError::new(
                Reason::NoLeader,
                format!("the local metadata has not reached revision {revision}"),
            )),
        }
    }

    async fn fetch_remote_revision(&self) -> Result<u64, ApiError> {
        let controller = self.cluster.controller();
        let controller = controller.filter(|broker| *broker != self.cluster.me());
        let (Some(controller), Some(peers)) = (controller, self.cluster.peers()) else {
            return Err(ApiError::new(Reason::NoLeader, "no controller is known"));
        };
        let request = internal_request(CONFIRM, bytes::Bytes::new());
        let response = peers
            .forward(controller, request, 2 * RESPONSE_TIMEOUT)
            .await?;
        match response.outcome {
            Some(pb::forward_response::Outcome::Error(error)) => {
                let error = ApiError::from_item(&error);
                match is_unsupported(&error) {
                    true => Ok(response.revision),
                    false => Err(error),
                }
            }
            _ => Ok(response.revision),
        }
    }

    /// Returns the metadata revision once a majority has confirmed that this broker is the
    /// controller.
    ///
    /// # Errors
    /// `NO_LEADER`, `NOT_LEADER`.
    pub(crate) async fn confirm_as_controller(&self) -> Result<u64, ApiError> {
        let (topic, number) = METADATA;
        let metadata = self.cluster.hosted(topic, number);
        let metadata = metadata.filter(|_| self.metadata.is_controller());
        let metadata = metadata.ok_or_else(|| {
            let leadership = self.cluster.metadata_leadership();
            self.cluster.not_leader(topic, number, Some(leadership))
        })?;
        let revision = metadata.log.commit_index();
        match self.confirm_leadership(&[metadata]).await.as_slice() {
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

    /// For each partition, whether a majority confirms that this broker was its leader at the time
    /// of the call.
    pub(crate) async fn confirm_leadership(&self, partitions: &[Arc<Partition>]) -> Vec<bool> {
        terms::confirm_leadership(&self.cluster, partitions).await
    }

    /// Periodically verifies that the local metadata is current, so that elections need not wait
    /// for that check.
    pub(crate) async fn keep_current(self: Arc<Self>) {
        loop {
            let renewed = self
                .cluster
                .freshness()
                .confirm_once(self.fetch_controller_revision())
                .await
                .is_ok();
            let pause = if renewed {
                RENEW_INTERVAL
            } else {
                RETRY_INTERVAL
            };
            tokio::time::sleep(pause).await;
        }
    }
}

/// The registration status of a data directory.
pub(crate) enum RegistrationStatus {
    /// The directory is registered to this broker.
    Registered,
    /// Another directory is registered to this broker.
    Replaced(String),
    /// The broker was removed.
    Removed(String),
    /// The status cannot be checked against current metadata now.
    Unconfirmed,
    /// The peers do not support the request, or the local metadata lists no peers yet.
    Unavailable,
}

const REPLACED: &str = "another data directory has taken this broker's place in the cluster";
const REMOVED: &str = "this broker was removed from the cluster";

/// Requests this data directory's status from all peers. Uses the first response that is based on
/// metadata known to be current.
pub(crate) async fn registration_status(core: &Core, me: &pb::PeerIdentity) -> RegistrationStatus {
    let Some(peers) = core.cluster.peers() else {
        return RegistrationStatus::Registered;
    };
    let brokers = core.cluster.brokers();
    let others = brokers.keys().filter(|broker| **broker != me.broker_id);
    let me: bytes::Bytes = me.encode_to_vec().into();
    let requests: Vec<_> = others
        .map(|broker| {
            Box::pin(peers.request_within(
                *broker,
                internal_request(REGISTERED, me.clone()),
                REGISTRATION_STATUS_TIMEOUT,
            ))
        })
        .collect();
    let result = match requests.is_empty() {
        true => return RegistrationStatus::Unavailable,
        false => futures::future::select_ok(requests).await,
    };
    let rejection = match result {
        Ok((rejection, _)) => String::from_utf8_lossy(&rejection).into_owned(),
        Err(error) if error.reason == Some(Reason::NotSupported) => {
            return RegistrationStatus::Unavailable;
        }
        Err(_) => return RegistrationStatus::Unconfirmed,
    };
    match rejection.as_str() {
        "" => RegistrationStatus::Registered,
        REMOVED => RegistrationStatus::Removed(rejection),
        _ => RegistrationStatus::Replaced(rejection),
    }
}

/// Handles [`REGISTERED`] after verifying that the local metadata is current. Returns the reason
/// for rejection, or an empty string.
///
/// # Errors
/// `NO_LEADER`: the metadata cannot be verified now.
pub(crate) async fn handle_registered(
    core: &Core,
    requester: &pb::PeerIdentity,
) -> Result<&'static str, ApiError> {
    core.confirm(RESPONSE_TIMEOUT).await?;
    let table = core.metadata.table();
    Ok(match table.brokers().get(&requester.broker_id) {
        Some(known) if known.directory.as_bytes()[..] == requester.directory_id[..] => "",
        Some(_) => REPLACED,
        None => REMOVED,
    })
}

fn unconfirmed_error(cause: &ApiError) -> ApiError {
    let message = format!(
        "this broker does not know yet whether its metadata are current: {}",
        cause.message
    );
    ApiError::new(Reason::NoLeader, message).with_retry_after(2 * RETRY_INTERVAL)
}
