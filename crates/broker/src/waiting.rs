//! What clients and probes are told by a start that waits for other brokers: a cluster is founded when all seeds are there.

use std::sync::Arc;

use timberline_node::Lifecycle;
use timberline_proto::error::{ApiError, Reason};

use crate::config::AccessMode;

/// Where a start says what it waits for, and whether strangers may hear it.
#[derive(Clone)]
pub(crate) struct WaitingStart {
    pub(crate) lifecycle: Arc<Lifecycle>,
    is_open: bool,
}

impl WaitingStart {
    pub(crate) fn new(lifecycle: &Arc<Lifecycle>, access: AccessMode) -> WaitingStart {
        WaitingStart {
            lifecycle: Arc::clone(lifecycle),
            // Who a caller is can't be known without a cluster.
            is_open: access != AccessMode::Enforce,
        }
    }

    /// What is waited for, in words; `None`: nothing that others have to bring.
    pub(crate) fn why(&self) -> Option<String> {
        let why = self.lifecycle.waits_for()?;
        Some(match self.is_open {
            true => format!("this broker waits for other brokers: {why}"),
            false => {
                "this broker waits for other brokers; its log says what it waits for".to_owned()
            }
        })
    }

    /// What a call is refused with.
    pub(crate) fn refusal(&self) -> ApiError {
        match self.why() {
            Some(why) => ApiError::new(Reason::NoCluster, why),
            None => ApiError::new(Reason::Draining, "this broker is starting"),
        }
    }

    /// Ends when nothing is waited for any more. Owns what it needs.
    pub(crate) fn over(&self) -> impl Future<Output = ()> + Send + 'static {
        let lifecycle = Arc::clone(&self.lifecycle);
        async move { lifecycle.waits_no_more().await }
    }
}
