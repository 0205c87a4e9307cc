//! Promotes a standby: one metadata command restores a verified point and changes the role.

use timberline_proto::error::ApiError;
use timberline_proto::{internal as pb, v1};
use timberline_replication::metadata::frontend::PRODUCER_IDS_PER_MS;
use timberline_replication::replicas::LocalReplicas;
use timberline_state::metadata::plan::TERM_STRIDE;
use timberline_state::metadata::role;
use timberline_state::metadata::table::id_bytes;
use timberline_state::topic::delivery;
use timberline_state::topic::name::is_internal;
use timberline_tier::backup::{Archive, Choice, PointId, PointStatus};
use uuid::Uuid;

use super::kind::{Kind, Restore};
use super::source::Source;
use super::{command, plan};
use crate::backup::point_ref;

/// No partition is assumed to have got more records than this in a millisecond.
const RECORDS_PER_MS_MAX: i64 = 1000;
/// A primary that is cut off is assumed to continue at that rate for at most this long after a failover.
const ISOLATION_MS: i64 = 3_600_000;
/// After a failover, a partition continues at a multiple of this, which people can recognize.
const OFFSET_STEP: i64 = 1_000_000_000;

/// Lets running clients continue with the same topic IDs. A failover leaves the offsets unused that the
/// old primary may have given to records after a point of this age.
pub(super) fn continue_topics(topics: &mut [pb::CreateTopic], is_switchover: bool, age_ms: i64) {
    let lost_max = (age_ms.max(0) + ISOLATION_MS) * RECORDS_PER_MS_MAX;
    for topic in topics {
        // Only the brokers read these.
        let is_own = is_internal(&topic.name) || topic.config.contains_key(delivery::TARGET);
        let Some(restore) = &mut topic.restore else {
            continue;
        };
        (restore.objects_id, restore.is_switchover) = (id_bytes(Uuid::new_v4()), is_switchover);
        for partition in restore
            .partitions
            .iter_mut()
            .filter(|_| !is_switchover && !is_own)
        {
            let next = ((partition.end + lost_max) / OFFSET_STEP + 1) * OFFSET_STEP;
            partition.skipped = next - partition.end;
        }
    }
}

/// Adapts the restore of one of this cluster's own points. The lost primary has continued from that point
/// too, so its terms, offsets and producer IDs must be skipped as well.
fn pass_lost_primary(restore: &mut pb::RestoreTopics) {
    const LEAD: i64 = command::PROMOTION_LEAD_MS * PRODUCER_IDS_PER_MS;
    const SKIPPED: i64 = (ISOLATION_MS * RECORDS_PER_MS_MAX / OFFSET_STEP + 2) * OFFSET_STEP;
    if let Some(from) = &mut restore.cluster {
        from.fenced_below += LEAD;
        from.producer_id_offset += LEAD;
    }
    for topic in restore
        .topics
        .iter_mut()
        .flat_map(|topic| &mut topic.restore)
    {
        if let Some(origin) = topic.origins.first_mut() {
            origin.below_term += TERM_STRIDE;
        }
        let partitions = topic.partitions.iter_mut();
        for partition in partitions.filter(|partition| partition.skipped > 0) {
            partition.skipped += SKIPPED;
        }
    }
}

/// A promotion that has been read from the store.
pub(in crate::backup) struct Promotion {
    /// What it will do.
    pub(in crate::backup) summary: v1::RestorePlan,
    restore: pb::RestoreTopics,
    /// The revision of the role for which it is valid.
    revision: u64,
}

/// Which users a promotion restores and keeps.
pub(in crate::backup) struct Users<'a> {
    pub(in crate::backup) are_restored: bool,
    /// They keep their passwords, so that the operator is not locked out.
    pub(in crate::backup) super_users: &'a [String],
    pub(in crate::backup) enforces_acls: bool,
}

impl Promotion {
    /// Reads a point of the primary, or the own point from which the primary has continued.
    ///
    /// # Errors
    /// `RESTORE_REJECTED`, or the errors of creating topics.
    pub(in crate::backup) async fn prepare(
        replicas: &LocalReplicas,
        standby: &pb::ClusterRole,
        (primary, point): (&Archive, PointId),
        users: Users<'_>,
        is_switchover: bool,
    ) -> Result<Promotion, ApiError> {
        let request = Restore {
            kind: Kind::Promotion {
                with_users: users.are_restored,
                is_switchover,
            },
            url: primary.url(),
            choice: Choice::default(),
            download: false,
        };
        let chosen = (
            Source::of_primary(replicas, primary),
            PointStatus::of(point),
        );
        let mut notes = Vec::new();
        let loaded = plan::load(replicas, request.kind, chosen, &mut notes).await?;
        let mut built = command::build(replicas, &request, &loaded, notes).await?;
        let mut restore = built.command.take().unwrap_or_default();
        let (peer, mut at) = (standby.peer.clone().unwrap_or_default(), point_ref(point));
        if peer.cluster_id != primary.cluster() {
            pass_lost_primary(&mut restore);
            // The primary stops only for a number of its current history.
            (at.number, at.nonce) = (peer.first_point, 0);
        }
        {
            let table = replicas.metadata.table();
            restore.role = Some(role::promoted(&table, &peer.cluster_id, at));
            let is_kept = |name: &&String| !users.are_restored || users.super_users.contains(name);
            let own = table
                .access()
                .users
                .keys()
                .filter(|_| restore.replaces_access);
            restore.kept_users = own.filter(is_kept).cloned().collect();
        }
        built.command = Some(restore.clone());
        Ok(Promotion {
            summary: plan::summarize(replicas, built, users.enforces_acls)?,
            restore,
            revision: standby.revision,
        })
    }

    /// # Errors
    /// `WRONG_ROLE` if the role has changed since the promotion was decided, or an error of the
    /// metadata change.
    pub(in crate::backup) async fn commit(
        self,
        replicas: &LocalReplicas,
    ) -> Result<v1::RestorePlan, ApiError> {
        let commit = replicas.metadata.change("", |table| {
            if table.role().revision != self.revision {
                return Err(role::wrong_role("the cluster's role has just changed"));
            }
            plan::finalize(replicas, table, self.restore)
        });
        commit.await?;
        let point = self.summary.point.as_ref().map(|point| point.number);
        tracing::info!(point, "this cluster has been promoted to primary");
        Ok(self.summary)
    }
}
