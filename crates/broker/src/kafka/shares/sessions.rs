//! Share sessions. A session belongs to a group member and may be used on any connection. It ends
//! with the connection that opened it, which releases its records.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use timberline_kafka::Code;
use timberline_proto::error::{ApiError, Reason};
use timberline_runtime::sync::Mutex;
use timberline_service::{Operation, QueueWorker, Resource, Session};
use timberline_state::groups::limits::is_id;
use tokio::sync::OwnedMutexGuard;

use crate::kafka::error;

/// Maximum number of sessions on a broker, and of those that one connection has opened.
const SESSIONS_MAX: usize = 20_000;
const CONNECTION_SESSIONS_MAX: usize = 2_000;
/// Special epochs: open and close a session.
pub(super) const OPEN_EPOCH: i32 = 0;
pub(super) const CLOSE_EPOCH: i32 = -1;

/// A request-level error.
pub(super) type Rejection = (Code, String);
/// A group ID and a member ID.
pub(super) type Key = (String, String);

pub(super) struct ShareSession {
    /// The epoch that the next request must have.
    epoch: i32,
    pub(super) worker: QueueWorker,
}

struct Entry {
    /// The address of the [`Sessions`] that opened it, as its identity.
    owner: usize,
    session: Arc<tokio::sync::Mutex<ShareSession>>,
}

/// All sessions of a broker.
#[derive(Default)]
pub(in crate::kafka) struct Registry(Mutex<HashMap<Key, Entry>>);

/// One connection's access to the sessions.
pub(in crate::kafka) struct Sessions {
    registry: Arc<Registry>,
    opened: Box<Mutex<HashSet<Key>>>,
}

impl Drop for Sessions {
    fn drop(&mut self) {
        let opened = std::mem::take(&mut *self.opened.lock());
        for key in opened {
            let mut all = self.registry.0.lock();
            let is_own = all.get(&key).is_some_and(|entry| entry.owner == self.id());
            let removed = is_own.then(|| all.remove(&key));
            // Release the records without holding the lock.
            drop(all);
            drop(removed);
        }
    }
}

pub(super) fn rejection(cause: ApiError) -> Rejection {
    let code = match cause.reason {
        Some(Reason::InvalidArgument) => Code::InvalidRequest,
        _ => error::code(&cause),
    };
    (code, cause.message)
}

/// Validates the IDs of a request, and authorizes it.
pub(super) fn key(
    session: &Session,
    group: Option<String>,
    member: Option<String>,
) -> Result<Key, Rejection> {
    let ids = group
        .zip(member)
        .filter(|(group, member)| is_id(group) && is_id(member));
    let invalid = || {
        (
            Code::InvalidRequest,
            "the group ID or the member ID is invalid".to_owned(),
        )
    };
    let key = ids.ok_or_else(invalid)?;
    session
        .allow(Operation::Read, Resource::Group(&key.0))
        .map_err(rejection)?;
    Ok(key)
}

impl Sessions {
    pub(in crate::kafka) fn new(registry: &Arc<Registry>) -> Sessions {
        Sessions {
            registry: Arc::clone(registry),
            opened: Box::default(),
        }
    }

    fn id(&self) -> usize {
        std::ptr::from_ref(&*self.opened).addr()
    }

    /// Whether closing the connection would release records.
    pub(in crate::kafka) fn holds_records(&self) -> bool {
        let own: Vec<_> = {
            let (all, opened) = (self.registry.0.lock(), self.opened.lock());
            let entries = opened.iter().filter_map(|key| all.get(key));
            let own = entries.filter(|entry| entry.owner == self.id());
            own.map(|entry| Arc::clone(&entry.session)).collect()
        };
        (own.iter()).any(|session| {
            session
                .try_lock()
                .map_or(true, |mut session| session.worker.holds_records())
        })
    }

    /// Opens a session. The member keeps its records only if it uses the same connection as before,
    /// because otherwise it may not have received them.
    pub(super) async fn open(
        &self,
        session: &Session,
        key: &Key,
    ) -> Result<OwnedMutexGuard<ShareSession>, Rejection> {
        let worker = session.queue_worker(&key.0, &key.1).map_err(rejection)?;
        let (opened, _replaced) = {
            let (mut all, mut own) = (self.registry.0.lock(), self.opened.lock());
            match all.get(key) {
                Some(entry) if entry.owner == self.id() => (Arc::clone(&entry.session), None),
                known => {
                    own.retain(|key| all.get(key).is_some_and(|entry| entry.owner == self.id()));
                    if known.is_none() && all.len() >= SESSIONS_MAX
                        || own.len() >= CONNECTION_SESSIONS_MAX
                    {
                        let message = "this broker or connection has too many share sessions";
                        return Err((Code::ShareSessionLimitReached, message.to_owned()));
                    }
                    let session =
                        Arc::new(tokio::sync::Mutex::new(ShareSession { epoch: 1, worker }));
                    let entry = Entry {
                        owner: self.id(),
                        session: Arc::clone(&session),
                    };
                    own.insert(key.clone());
                    (session, all.insert(key.clone(), entry))
                }
            }
        };
        let mut opened = opened.lock_owned().await;
        opened.epoch = 1;
        opened.worker.forget_all();
        Ok(opened)
    }

    /// Finds an open session and advances its epoch. [`CLOSE_EPOCH`] also unregisters it.
    pub(super) async fn resume(
        &self,
        key: &Key,
        epoch: i32,
    ) -> Result<OwnedMutexGuard<ShareSession>, Rejection> {
        let invalid = || {
            (
                Code::InvalidShareSessionEpoch,
                format!("the session's epoch is not {epoch}"),
            )
        };
        let found = match epoch {
            OPEN_EPOCH => return Err(invalid()),
            CLOSE_EPOCH => self
                .registry
                .0
                .lock()
                .remove(key)
                .map(|entry| entry.session),
            _ => self
                .registry
                .0
                .lock()
                .get(key)
                .map(|entry| Arc::clone(&entry.session)),
        };
        let missing = || {
            (
                Code::ShareSessionNotFound,
                "the member has no share session".to_owned(),
            )
        };
        let mut session = found.ok_or_else(missing)?.lock_owned().await;
        if epoch != CLOSE_EPOCH && epoch != session.epoch {
            return Err(invalid());
        }
        session.epoch = epoch.checked_add(1).unwrap_or(1);
        Ok(session)
    }
}
