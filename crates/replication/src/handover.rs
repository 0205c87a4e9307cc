//! Lets a higher layer prepare for a planned change of leaders.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use uuid::Uuid;

/// One partition, or all that this broker leads.
pub type Scope = Option<(Uuid, i32)>;

/// The preparation lasts until this is dropped.
pub type Prepared = Box<dyn Send + Sync>;

/// Has state that only a partition's leader knows.
pub trait Participant: Send + Sync {
    /// Waits for clients no longer than `limit`.
    fn prepare(self: Arc<Self>, scope: Scope, limit: Duration) -> BoxFuture<'static, Prepared>;
}

pub struct Handover {
    participant: OnceLock<Weak<dyn Participant>>,
    limit: Duration,
}

impl Handover {
    pub fn new(limit: Duration) -> Arc<Handover> {
        Arc::new(Handover {
            participant: OnceLock::new(),
            limit,
        })
    }

    pub fn register(&self, participant: Weak<dyn Participant>) {
        let _ = self.participant.set(participant);
    }

    /// `limit` may shorten the configured wait.
    pub async fn prepare(&self, scope: Scope, limit: Duration) -> Option<Prepared> {
        let participant = self.participant.get()?.upgrade()?;
        Some(participant.prepare(scope, limit.min(self.limit)).await)
    }
}
