//! The kinds of restore, and the rules in which they differ.

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::plan_restore_request::Request;
use timberline_state::topic::name::{is_internal, is_restored_internal};
use timberline_state::transactions::TOPIC as TRANSACTIONS_TOPIC;
use timberline_tier::backup::Choice;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind<'a> {
    /// An empty cluster replaces the source.
    Cluster {
        with_users: bool,
        is_forced: bool,
    },
    /// An empty cluster becomes a copy of a source that keeps running.
    Branch,
    /// A standby replaces its primary.
    Promotion {
        with_users: bool,
        is_switchover: bool,
    },
    /// A cluster returns to one of its own points.
    Rollback,
    Topic {
        name: &'a str,
        new_name: &'a str,
    },
}

/// A valid request.
pub(super) struct Restore<'a> {
    pub(super) kind: Kind<'a>,
    /// Empty for this cluster's own points.
    pub(super) url: &'a str,
    pub(super) choice: Choice,
    pub(super) download: bool,
}

/// Where the restored records are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Records {
    StayInSource,
    CopiedToStore,
    /// Topics without tiering are loaded onto the brokers' disks.
    Downloaded,
}

/// What is restored of access control. A cluster keeps its own when it returns to one of its points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd)]
pub(super) enum Access {
    Nothing,
    AclsAndQuotas,
    UsersToo,
}

/// The response to a source that may still be running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IfRunning {
    Refuse,
    WarnUnlessPinned,
    Ignore,
}

impl<'a> Restore<'a> {
    pub(super) fn of(request: &'a Request) -> Result<Restore<'a>, ApiError> {
        let (kind, url, at_ms, number, download) = match request {
            Request::Cluster(request) if request.url.is_empty() => {
                return Err(ApiError::new(
                    Reason::NoRestorePoint,
                    "invalid URL: it is empty",
                ));
            }
            Request::Cluster(request) => {
                let kind = match request.branch {
                    true => Kind::Branch,
                    false => Kind::Cluster {
                        with_users: !request.without_users,
                        is_forced: request.force,
                    },
                };
                (
                    kind,
                    &*request.url,
                    request.at_ms,
                    request.number,
                    request.download,
                )
            }
            Request::Rollback(request) if request.at_ms.is_none() && request.number.is_none() => {
                return Err(ApiError::invalid(
                    "at_ms",
                    "a rollback needs a time or a point's number",
                ));
            }
            Request::Rollback(request) => (
                Kind::Rollback,
                "",
                request.at_ms,
                request.number,
                request.download,
            ),
            Request::Topic(request)
                if is_internal(&request.name) || is_internal(&request.new_name) =>
            {
                return Err(ApiError::new(
                    Reason::InvalidTopicName,
                    "an internal topic cannot be restored",
                ));
            }
            Request::Topic(request) => {
                let kind = Kind::Topic {
                    name: &request.name,
                    new_name: &request.new_name,
                };
                (
                    kind,
                    &*request.url,
                    request.at_ms,
                    request.number,
                    request.download,
                )
            }
        };
        Ok(Restore {
            kind,
            url,
            choice: Choice { at_ms, number },
            download,
        })
    }

    pub(super) fn records(&self) -> Records {
        match (self.kind, self.download) {
            (Kind::Branch, false) => Records::StayInSource,
            (Kind::Branch, true) | (_, false) => Records::CopiedToStore,
            (_, true) => Records::Downloaded,
        }
    }
}

impl Kind<'_> {
    pub(super) fn needs_empty_cluster(self) -> bool {
        matches!(self, Kind::Cluster { .. } | Kind::Branch)
    }

    pub(super) fn access(self, is_own_point: bool) -> Access {
        match self {
            _ if is_own_point => Access::Nothing,
            Kind::Cluster {
                with_users: true, ..
            }
            | Kind::Promotion {
                with_users: true, ..
            } => Access::UsersToo,
            Kind::Cluster { .. } | Kind::Promotion { .. } => Access::AclsAndQuotas,
            Kind::Branch | Kind::Rollback | Kind::Topic { .. } => Access::Nothing,
        }
    }

    pub(super) fn if_running(self) -> IfRunning {
        match self {
            Kind::Cluster {
                is_forced: false, ..
            } => IfRunning::Refuse,
            Kind::Cluster { .. } | Kind::Topic { .. } => IfRunning::WarnUnlessPinned,
            Kind::Branch | Kind::Rollback | Kind::Promotion { .. } => IfRunning::Ignore,
        }
    }

    pub(super) fn restores(self, topic: &str) -> bool {
        match self {
            Kind::Topic { name, .. } => topic == name,
            _ => is_restored_internal(topic) || !is_internal(topic),
        }
    }

    /// Whether a point is unusable if this topic is damaged.
    pub(super) fn needs(self, topic: &str) -> bool {
        match self {
            Kind::Topic { name, .. } => topic == name || topic == TRANSACTIONS_TOPIC,
            _ => true,
        }
    }
}
