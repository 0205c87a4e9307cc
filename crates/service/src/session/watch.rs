//! Streams metadata whenever it changes.

use std::time::Duration;

use timberline_base::lifecycle::{ActiveCall, Phase};
use timberline_proto::error::ApiError;
use timberline_proto::v1::{GetMetadataResponse, WatchMetadataRequest, WatchMetadataResponse};
use tokio::sync::watch;

use super::calls::describe::{self, check_count};
use super::{Operation, Resource, Session};

/// Minimum interval between responses, which coalesces changes.
const RESPONSE_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// A metadata subscription.
pub struct Watch {
    session: Session,
    request: WatchMetadataRequest,
    revisions: watch::Receiver<u64>,
    /// Leadership and liveness changes, which are not in the metadata log and have no revision.
    changes: watch::Receiver<u64>,
    last_sent: Option<GetMetadataResponse>,
    _active: ActiveCall,
}

impl Session {
    /// Starts a watch. The first response is immediate.
    ///
    /// # Errors
    /// `DRAINING`, `INVALID_ARGUMENT`.
    pub fn watch(&self, request: WatchMetadataRequest) -> Result<Watch, ApiError> {
        let active = self.begin()?;
        self.allow(Operation::Describe, Resource::Visible)?;
        check_count(&request.topics)?;
        let mut revisions = self.node.metadata.revisions();
        revisions.mark_changed();
        Ok(Watch {
            session: self.clone(),
            request,
            revisions,
            changes: self.node.topology.changes(),
            last_sent: None,
            _active: active,
        })
    }
}

impl Watch {
    /// Waits for the next change and returns the metadata, or `None` when the broker stops.
    ///
    /// # Errors
    /// The response is too large, or the metadata cannot be confirmed to be current. An error ends
    /// the watch.
    pub async fn next(&mut self) -> Option<Result<WatchMetadataResponse, ApiError>> {
        let node = &self.session.node;
        loop {
            tokio::select! {
                changed = self.revisions.changed() => changed.ok()?,
                changed = self.changes.changed() => changed.ok()?,
                () = node.lifecycle.reached(Phase::Draining) => return None,
            }
            if self.last_sent.is_some() {
                tokio::time::sleep(RESPONSE_INTERVAL_MIN).await;
            }
            let revision = *self.revisions.borrow_and_update();
            self.changes.mark_unchanged();
            let topics = &self.request.topics;
            let known = !topics.is_empty() && describe::all_known(&node.directory, topics, 0);
            let certain = match known {
                true => Ok(()),
                false => node.controller.await_current_metadata().await,
            };
            let metadata =
                match certain.and_then(|()| describe::metadata(&self.session, topics, false)) {
                    Ok(metadata) => metadata,
                    Err(error) => return Some(Err(error)),
                };
            if self.last_sent.as_ref() == Some(&metadata) {
                continue;
            }
            self.last_sent = Some(metadata.clone());
            return Some(Ok(WatchMetadataResponse {
                revision,
                metadata: Some(metadata),
            }));
        }
    }
}
