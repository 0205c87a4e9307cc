//! Records the calls that change something in the audit trail.
//!
//! **Invariant.** A change that may have taken effect has a line, even if its caller disconnects.

use timberline_access::Entry;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::ItemError;

use super::Session;
use crate::node::debug::without_userinfo;

/// A request's description for the audit trail. It never contains secrets.
#[derive(Default)]
pub struct Change {
    /// The objects that it affects.
    pub(super) objects: String,
    /// Its other arguments.
    pub(super) details: String,
}

pub(super) fn list<T: std::fmt::Display>(items: impl IntoIterator<Item = T>) -> String {
    let listed = Vec::from_iter(items.into_iter().map(|item| item.to_string()));
    format!("[{}]", listed.join(", "))
}

/// Removes the parts of every URL in a text that may be credentials.
pub(super) fn without_url_secrets(text: &str) -> String {
    let redact = |word: &str| match word.contains("://") {
        true => without_userinfo(word)
            .split(['?', '#'])
            .next()
            .unwrap_or_default()
            .to_owned(),
        false => word.to_owned(),
    };
    Vec::from_iter(text.split(' ').map(redact)).join(" ")
}

/// A change in progress. If it is dropped, its outcome is recorded as unknown.
pub(super) struct PendingChange<'a> {
    session: &'a Session,
    what: String,
    details: String,
    outcome: (&'static str, String),
}

impl Session {
    /// Whether this caller's changes are recorded here. The broker that received a forwarded call
    /// records it.
    pub(super) fn is_audited(&self) -> bool {
        self.node.access.audit.is_on() && !self.is_from_peer() && !self.caller.is_broker
    }

    /// Begins a change. `describe` may return `None` if this request needs no line.
    pub(super) fn begin_change(
        &self,
        call: &str,
        describe: impl FnOnce() -> Option<Change>,
    ) -> Option<PendingChange<'_>> {
        let call = match call {
            "internal.CreatePlacedTopic" => "CreateTopic",
            "internal.AddPlacedPartitions" => "AddPartitions",
            "internal.CommitInTransaction" => "Commit",
            call => call,
        };
        let change = self.is_audited().then(describe).flatten()?;
        Some(PendingChange {
            session: self,
            what: format!("{call} {}", change.objects).trim_end().to_owned(),
            details: change.details,
            outcome: (
                "unknown",
                "the caller did not wait for the result".to_owned(),
            ),
        })
    }
}

impl PendingChange<'_> {
    pub(super) fn add_objects(&mut self, objects: &str) {
        if !objects.is_empty() {
            self.what = format!("{} {objects}", self.what);
        }
    }

    /// Records the result, given the error of each item that a response lists.
    pub(super) fn finish(mut self, result: Result<Vec<Option<ItemError>>, &ApiError>) {
        self.outcome = outcome(result);
    }
}

/// Maximum number of failed items that a line describes.
const ERRORS_MAX: usize = 100;

fn outcome(result: Result<Vec<Option<ItemError>>, &ApiError>) -> (&'static str, String) {
    let items = match result {
        Err(error) if may_have_effect(error) => return ("unknown", error.message.clone()),
        Err(error) => return ("failed", error.message.clone()),
        Ok(items) => items,
    };
    let errors = Vec::from_iter(items.iter().flatten().map(ApiError::from_item));
    let uncertain = errors.iter().find(|error| may_have_effect(error));
    if errors.is_empty() {
        return ("done", String::new());
    }
    let outcome = match uncertain {
        Some(_) => "unknown",
        None if errors.len() == items.len() => "failed",
        None => "done",
    };
    let (failed, all) = (errors.len(), items.len());
    let messages = Vec::from_iter(errors.iter().take(ERRORS_MAX).map(|at| at.message.as_str()));
    (
        outcome,
        format!("{failed} of {all} items failed: {}", messages.join("; ")),
    )
}

/// Whether the error can follow the proposal of a change, which a later leader may commit.
fn may_have_effect(error: &ApiError) -> bool {
    matches!(
        error.reason,
        Some(
            Reason::Timeout
                | Reason::PeerUnreachable
                | Reason::NotLeader
                | Reason::NoLeader
                | Reason::Draining
                | Reason::StoragePoisoned
        )
    )
}

impl Drop for PendingChange<'_> {
    fn drop(&mut self) {
        let (caller, (outcome, why)) = (&self.session.caller, &self.outcome);
        let (user, why) = (caller.user(), without_url_secrets(why));
        let user = user.as_ref().map_or("", |user| &*user.name);
        let entry = Entry::new(
            user,
            caller.source(),
            std::mem::take(&mut self.what),
            outcome,
            &why,
        );
        self.session
            .node
            .access
            .audit
            .write(&entry.with_details(&self.details));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_that_a_later_leader_may_commit_has_not_failed() {
        let item = |reason| Some(ApiError::new(reason, "why").to_item());
        let lost = ApiError::new(Reason::NoLeader, "why");
        assert_eq!(outcome(Err(&lost)).0, "unknown");
        assert_eq!(
            outcome(Ok(vec![None, item(Reason::NotLeader)])).0,
            "unknown"
        );
        assert_eq!(outcome(Ok(vec![item(Reason::UnknownTopic)])).0, "failed");
        assert_eq!(
            outcome(Ok(vec![None, item(Reason::UnknownTopic)])).0,
            "done"
        );
    }

    #[test]
    fn urls_lose_their_credentials() {
        assert_eq!(
            without_url_secrets("why? s3://key:a/b@bucket/old and az://c/d?sig=e fail"),
            "why? s3://(redacted)@bucket/old and az://c/d fail"
        );
    }
}
