//! Who may do what on this broker: the configuration and the metadata's rules in one answer, and what is written down of it.
//!
//! `audit`: the trail. `pace`: how much somebody may send and receive. `tokens`: the keys they are
//! checked with. `session::access` asks here; nobody else does.

mod audit;
mod pace;
mod tokens;

use std::net::SocketAddr;
use std::sync::Arc;

use timberline_login::Proven;
use timberline_proto::error::{ApiError, Reason};
use timberline_state::access::{Decision, Question, Rights};
use tokio::sync::Semaphore;

pub(crate) use self::audit::{Audit, Entry, LOGIN, Source};
pub(crate) use self::pace::Paces;
use self::tokens::Tokens;
use crate::config::{AccessMode, BrokerConfig};
use crate::{Error, clock};

/// As whom a caller is known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) name: Arc<str>,
    pub(crate) lasts: Lasts,
}

/// How long somebody is who it has shown to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lasts {
    /// As long as the connection.
    Connected,
    /// As long as the metadata have the user: it logged in with a password.
    Listed,
    /// Until then, in ms since 1970: it logged in with a token.
    Until(i64),
}

impl User {
    /// Why it is nobody any more.
    pub(crate) fn is_over(&self, rights: &Rights) -> Option<String> {
        match self.lasts {
            Lasts::Connected => None,
            Lasts::Listed if rights.access().users.contains_key(&*self.name) => None,
            Lasts::Listed => Some(format!("user {} no longer exists", self.name)),
            Lasts::Until(until_ms) if clock::now_ms() < until_ms => None,
            Lasts::Until(_) => Some("the token has expired".to_owned()),
        }
    }
}

/// See the module.
pub(crate) struct AccessControl {
    mode: AccessMode,
    super_users: Vec<String>,
    metrics_users: Vec<String>,
    /// Passwords that come with every call.
    pub(crate) proven: Proven,
    /// Each takes a millisecond of a core: those who guess must not take all of them.
    pub(crate) hashes: Semaphore,
    pub(crate) audit: Audit,
    pub(crate) paces: Paces,
    pub(crate) tokens: Option<Tokens>,
}

/// The refusal of who has not logged in.
pub(crate) fn unauthenticated(why: &str) -> ApiError {
    ApiError::new(Reason::Unauthenticated, why)
}

impl AccessControl {
    /// # Errors
    /// The audit trail can't be written.
    pub(crate) fn new(config: &BrokerConfig) -> Result<AccessControl, Error> {
        let access = &config.access;
        if access.mode == AccessMode::Enforce && access.super_users.0.is_empty() {
            tracing::warn!(
                "access.super_users is empty: only users with an ACL to alter the cluster can create users and ACLs"
            );
        }
        Ok(AccessControl {
            mode: access.mode,
            super_users: access.super_users.0.clone(),
            metrics_users: access.metrics_users.0.clone(),
            proven: Proven::default(),
            hashes: Semaphore::new(1),
            audit: Audit::open(access.audit_file.0.as_deref())?,
            paces: Paces::default(),
            tokens: Tokens::load(access)?,
        })
    }

    /// Nobody is asked for anything.
    pub(crate) fn is_off(&self) -> bool {
        self.mode == AccessMode::Off
    }

    /// Who has not logged in is refused.
    pub(crate) fn is_enforced(&self) -> bool {
        self.mode == AccessMode::Enforce
    }

    pub(crate) fn is_super(&self, user: &str) -> bool {
        self.super_users.iter().any(|one| one == user)
    }

    /// Whether the user may read all metrics, whatever rules say.
    pub(crate) fn reads_metrics(&self, user: &str) -> bool {
        self.metrics_users.iter().any(|one| one == user)
    }

    /// Whether the user may do this, by the configuration and the rules.
    pub(crate) fn decide(&self, rights: &Rights, question: &Question<'_>) -> Result<(), String> {
        if self.is_super(question.user) {
            return Ok(());
        }
        let user = question.user;
        match rights.decide(question) {
            Decision::Allowed(_) => Ok(()),
            Decision::Denied(None) => Err(format!("no ACL lets {user} {question}")),
            Decision::Denied(Some(acl)) => Err(format!("an ACL states that {acl}")),
        }
    }

    /// Writes down that somebody did not log in where that is not needed yet.
    pub(crate) fn note_stranger(&self, source: Source<'_>) {
        let why = "the client does not log in";
        let entry = Entry::new("", source, LOGIN.to_owned(), "would be refused", why);
        // It does so with every request.
        if self.audit.tell(&entry) {
            self.audit.write(&entry);
        }
    }

    /// Writes down that a listener refused a connection; the log was told.
    pub(crate) fn note_connection(&self, listener: &str, peer: SocketAddr, why: &str) {
        let connection = peer.to_string();
        let source = Source {
            host: &peer.ip().to_canonical().to_string(),
            listener,
            connection: &connection,
            ..Source::default()
        };
        let entry = Entry::new("", source, "connect".to_owned(), "refused", why);
        self.audit.write(&entry);
    }

    /// Writes a refusal down, and gives it.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, unless refusals are only logged.
    pub(crate) fn note(
        &self,
        question: &Question<'_>,
        source: Source<'_>,
        decided: Result<(), String>,
    ) -> Result<(), ApiError> {
        let Err(why) = decided else {
            return Ok(());
        };
        let outcome = match self.is_enforced() {
            true => "refused",
            false => "would be refused",
        };
        let what = question.to_string();
        self.audit
            .refuse(&Entry::new(question.user, source, what, outcome, &why));
        match self.is_enforced() {
            false => Ok(()),
            true => {
                let kind = question.resource.as_str_name();
                Err(ApiError::new(Reason::PermissionDenied, why).with("resource", kind))
            }
        }
    }
}
