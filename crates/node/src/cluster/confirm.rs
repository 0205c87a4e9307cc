//! Whether what this broker knows is current. It may have been away: stopped, hung, or cut off.
//!
//! ```text
//! confirm ─► controller: ask the voters for their terms ─► revision ─► wait until the table here has it
//! ```
//!
//! - **Metadata.** [`Core::confirm`] ends when the table here has all that was committed when it was called. Whatever destroys, and
//!   whoever says that something is not there, rests on a [`Confirmed`].
//! - **A partition's end.** [`Core::confirm_leads`] asks the voters of partitions that are led here (`terms`).
//! - **Taking over.** A replica stands for election only while the metadata here were confirmed lately (`Currency::is_current`).
//!
//! Not here: whether partitions that are led here go on. They do, with their own majority, with or without a controller.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;

use super::terms::{self, ANSWER_WAIT, is_older};
use crate::core::Core;
use crate::leadership::Confirmed;
use crate::partition::{METADATA, Partition};
use crate::peer::question;

/// Asks the controller for a revision that a majority confirms.
pub(crate) const CONFIRM: &str = "internal.Confirm";

/// Asks whether a data directory is still its broker's. Brokers that do not know this question refuse it.
pub(crate) const REGISTERED: &str = "internal.Registered";

/// Between two confirmations that nobody waits for.
const RENEW_EVERY: Duration = Duration::from_secs(2);
/// How long the table here may take to show what the controller has.
const TABLE_WAIT: Duration = Duration::from_secs(1);
/// How long other brokers may take to say how the cluster stands to this one.
const STANDING_WAIT: Duration = Duration::from_secs(1);
/// Between two tries; a change of what is known brings the next one sooner.
const AGAIN_EVERY: Duration = Duration::from_millis(50);

impl Core {
    /// Waits until the metadata here have everything that was committed when this was called, for `patience` at most.
    ///
    /// # Errors
    /// `NO_LEADER`: this broker can't know now.
    pub(crate) async fn confirm(&self, patience: Duration) -> Result<Confirmed, ApiError> {
        let mut changes = self.cluster.changes();
        let mut why = ApiError::new(Reason::NoLeader, "the controller has not responded yet");
        let confirmed = async {
            loop {
                match self
                    .cluster
                    .currency()
                    .confirm_once(self.ask_controller())
                    .await
                {
                    Ok(confirmed) => return confirmed,
                    Err(error) => why = error,
                }
                let _ = tokio::time::timeout(AGAIN_EVERY, changes.changed()).await;
            }
        };
        let confirmed = tokio::time::timeout(patience, confirmed).await;
        confirmed.map_err(|_| unsure(&why))
    }

    async fn ask_controller(&self) -> Result<u64, ApiError> {
        let revision = if self.metadata.is_controller() {
            self.confirm_as_controller().await?
        } else if self.cluster.peers().is_none() && self.store.poisoned().is_some() {
            // It will commit nothing more, and nobody else knows of anything.
            *self.metadata.revisions().borrow()
        } else {
            self.ask_other_controller().await?
        };
        match self.metadata.shows_within(revision, TABLE_WAIT).await {
            true => {
                self.judge_start();
                self.admit_directory();
                Ok(revision)
            }
            false => Err(ApiError::new(
                Reason::NoLeader,
                format!("the local metadata has not reached revision {revision}"),
            )),
        }
    }

    async fn ask_other_controller(&self) -> Result<u64, ApiError> {
        let controller = self.cluster.controller();
        let controller = controller.filter(|broker| *broker != self.cluster.me());
        let (Some(controller), Some(peers)) = (controller, self.cluster.peers()) else {
            return Err(ApiError::new(Reason::NoLeader, "no controller is known"));
        };
        let request = question(CONFIRM, bytes::Bytes::new());
        let answer = peers.forward(controller, request, 2 * ANSWER_WAIT).await?;
        match answer.outcome {
            Some(pb::forward_response::Outcome::Error(error)) => {
                let error = ApiError::from_item(&error);
                match is_older(&error) {
                    true => Ok(answer.revision),
                    false => Err(error),
                }
            }
            _ => Ok(answer.revision),
        }
    }

    /// The revision of the metadata here, once a majority has confirmed that they are led here.
    ///
    /// # Errors
    /// `NO_LEADER`, `NOT_LEADER`.
    pub(crate) async fn confirm_as_controller(&self) -> Result<u64, ApiError> {
        let (topic, number) = METADATA;
        let metadata = self.cluster.hosted(topic, number);
        let metadata = metadata.filter(|_| self.metadata.is_controller());
        let metadata = metadata.ok_or_else(|| {
            let lead = self.cluster.metadata_lead();
            self.cluster.not_leader(topic, number, Some(lead))
        })?;
        let revision = metadata.log.commit_index();
        match self.confirm_leads(&[metadata]).await.as_slice() {
            [true] if self.metadata.shows_within(revision, TABLE_WAIT).await => Ok(revision),
            _ => Err(ApiError::new(
                Reason::NoLeader,
                "no majority has confirmed that this broker is the controller",
            )),
        }
    }

    /// Which of these partitions were led here when this was called, as a majority of their voters confirms.
    pub(crate) async fn confirm_leads(&self, partitions: &[Arc<Partition>]) -> Vec<bool> {
        terms::confirm_leads(&self.cluster, partitions).await
    }

    /// Keeps the metadata here confirmed, so that a replica need not ask before it stands for election.
    pub(crate) async fn keep_current(self: Arc<Self>) {
        loop {
            let renewed = self
                .cluster
                .currency()
                .confirm_once(self.ask_controller())
                .await
                .is_ok();
            let pause = if renewed { RENEW_EVERY } else { AGAIN_EVERY };
            tokio::time::sleep(pause).await;
        }
    }
}

/// How the cluster stands to a data directory.
pub(crate) enum Standing {
    /// It is its broker's.
    Registered,
    /// Another one is.
    Replaced(String),
    /// The broker was removed.
    Removed(String),
    /// Nobody can know it now.
    Unsure,
    /// The others are too old to be asked, or the metadata here name nobody yet.
    Untold,
}

const REPLACED: &str = "another data directory has taken this broker's place in the cluster";
const REMOVED: &str = "this broker was removed from the cluster";

/// Asks the other brokers how the cluster stands to this one's data directory: the first that can know answers.
pub(crate) async fn standing(core: &Core, me: &pb::PeerIdentity) -> Standing {
    let Some(peers) = core.cluster.peers() else {
        return Standing::Registered;
    };
    let brokers = core.cluster.brokers();
    let others = brokers.keys().filter(|broker| **broker != me.broker_id);
    let me: bytes::Bytes = me.encode_to_vec().into();
    let asked: Vec<_> = others
        .map(|broker| {
            Box::pin(peers.ask_within(*broker, question(REGISTERED, me.clone()), STANDING_WAIT))
        })
        .collect();
    let told = match asked.is_empty() {
        true => return Standing::Untold,
        false => futures::future::select_ok(asked).await,
    };
    let why_not = match told {
        Ok((why_not, _)) => String::from_utf8_lossy(&why_not).into_owned(),
        Err(error) if error.reason == Some(Reason::NotSupported) => return Standing::Untold,
        Err(_) => return Standing::Unsure,
    };
    match why_not.as_str() {
        "" => Standing::Registered,
        REMOVED => Standing::Removed(why_not),
        _ => Standing::Replaced(why_not),
    }
}

/// Answers [`REGISTERED`], by what a majority has just confirmed: why not, or nothing.
///
/// # Errors
/// `NO_LEADER`: it can't be known now.
pub(crate) async fn answer_registered(
    core: &Core,
    asker: &pb::PeerIdentity,
) -> Result<&'static str, ApiError> {
    core.confirm(ANSWER_WAIT).await?;
    let table = core.metadata.table();
    Ok(match table.brokers().get(&asker.broker_id) {
        Some(known) if known.directory.as_bytes()[..] == asker.directory_id[..] => "",
        Some(_) => REPLACED,
        None => REMOVED,
    })
}

fn unsure(why: &ApiError) -> ApiError {
    let message = format!(
        "this broker does not know yet whether its metadata are current: {}",
        why.message
    );
    ApiError::new(Reason::NoLeader, message).with_retry_after(2 * AGAIN_EVERY)
}
