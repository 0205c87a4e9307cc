//! [`Admin::explain_group`]: why a consumer group lags.

use std::time::Duration;

use futures::future::BoxFuture;
use timberline_proto::v1;

use crate::admin::Admin;
use crate::connection::Connection;
use crate::error::Result;

/// The diagnosis of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupExplanation {
    /// `healthy`, `problem` or `unknown`.
    pub status: String,
    /// The conclusion in one or two sentences.
    pub summary: String,
    /// The causes, most important first. Empty unless the status is `problem`.
    pub findings: Vec<GroupFinding>,
    /// Observations that are not causes, and evidence that was unavailable.
    pub notes: Vec<String>,
}

/// One cause of a group's lag.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupFinding {
    /// A stable name such as `open_transaction`; `docs/reference/group-explain.md` lists them.
    pub cause: String,
    /// A description of the cause.
    pub summary: String,
    /// The observations that support it.
    pub evidence: Vec<String>,
    /// How to resolve the problem.
    pub advice: String,
    /// The shell command to run next.
    pub command: String,
    /// Up to 20 affected partitions, highest lag first.
    pub partitions: Vec<AffectedPartition>,
    /// The time to catch up at the current rates, if it is known and the lag is shrinking.
    pub catch_up: Option<Duration>,
}

/// A partition named in a [`GroupFinding`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AffectedPartition {
    /// The topic name.
    pub topic: String,
    /// The partition number.
    pub partition: i32,
    /// The first record that the group has not committed, if known.
    pub offset: Option<i64>,
}

fn finding(proto: v1::GroupFinding) -> GroupFinding {
    let partition = |proto: v1::AffectedPartition| AffectedPartition {
        topic: proto.topic,
        partition: proto.partition,
        offset: proto.offset,
    };
    GroupFinding {
        cause: proto.cause,
        summary: proto.summary,
        evidence: proto.evidence,
        advice: proto.advice,
        command: proto.command,
        partitions: proto.partitions.into_iter().map(partition).collect(),
        catch_up: proto
            .catch_up_ms
            .map(|ms| Duration::from_millis(ms.unsigned_abs())),
    }
}

impl Admin {
    /// Diagnoses why a group lags. `max_delay` is how long a record may remain uncommitted before
    /// its partition counts as lagging; the default is 12 s.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`, `PERMISSION_DENIED`, `NO_COORDINATOR`.
    pub fn explain_group<'a>(
        &'a self,
        group: &'a str,
        max_delay: Option<Duration>,
    ) -> BoxFuture<'a, Result<GroupExplanation>> {
        Box::pin(async move {
            let max_delay_ms = max_delay.map_or(0, |delay| {
                i64::try_from(delay.as_millis()).unwrap_or(i64::MAX).max(1)
            });
            let send = |connection: Connection| async move {
                let request = v1::ExplainGroupRequest {
                    group_id: group.to_owned(),
                    max_delay_ms,
                };
                connection.group().explain_group(request).await
            };
            let response = self.client.call("ExplainGroup", send).await?;
            Ok(GroupExplanation {
                status: response.status,
                summary: response.summary,
                findings: response.findings.into_iter().map(finding).collect(),
                notes: response.notes,
            })
        })
    }
}
