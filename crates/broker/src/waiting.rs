//! The status reported to clients and probes while a starting broker waits for others.
//! Bootstrapping a cluster requires all seeds.

use std::sync::Arc;

use timberline_proto::error::{ApiError, Reason};
use timberline_service::Lifecycle;

use crate::config::AccessMode;

/// The startup status, and whether unauthenticated callers may see its details.
#[derive(Clone)]
pub(crate) struct WaitingStart {
    pub(crate) lifecycle: Arc<Lifecycle>,
    shows_details: bool,
}

impl WaitingStart {
    pub(crate) fn new(lifecycle: &Arc<Lifecycle>, access: AccessMode) -> WaitingStart {
        WaitingStart {
            lifecycle: Arc::clone(lifecycle),
            // Callers cannot be authenticated before the cluster exists.
            shows_details: access != AccessMode::Enforce,
        }
    }

    /// Describes what startup is waiting for; `None` if it is not waiting for other brokers.
    pub(crate) fn reason(&self) -> Option<String> {
        let why = self.lifecycle.wait_reason()?;
        Some(match self.shows_details {
            true => format!("this broker waits for other brokers: {why}"),
            false => {
                "this broker waits for other brokers; its log says what it waits for".to_owned()
            }
        })
    }

    /// The error returned to callers.
    pub(crate) fn rejection(&self) -> ApiError {
        match self.reason() {
            Some(reason) => ApiError::new(Reason::NoCluster, reason),
            None => ApiError::new(Reason::Draining, "this broker is starting"),
        }
    }

    /// Resolves when startup stops waiting for other brokers.
    pub(crate) fn wait_ended(&self) -> impl Future<Output = ()> + Send + 'static {
        let lifecycle = Arc::clone(&self.lifecycle);
        async move { lifecycle.startup_unblocked().await }
    }
}
