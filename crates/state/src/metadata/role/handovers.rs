//! A *handover* is a point from which another cluster has continued. That cluster reads its objects,
//! and after a return so does this one.
//!
//! **Invariant.** The handovers are kept until no topic or other point of either cluster has this
//! cluster's earlier history among its origins. They end together, because origins name no points.

use timberline_proto::internal as pb;
use timberline_proto::levels::HANDOVER_LEVEL;

use crate::metadata::table::Table;

/// Whether a topic or a point may need objects that reached this cluster through a promotion, and
/// that `cluster` owns.
fn needs(table: &Table, me: &str, cluster: &str) -> bool {
    let (catalog, role) = (table.backup(), table.role());
    let restores = table.topics().filter_map(|topic| topic.restore.as_ref());
    let is_read = restores.filter(|restore| !restore.copied).any(|restore| {
        let mut inherited = restore.origins.iter().skip_while(|at| at.cluster_id == me);
        inherited.any(|origin| origin.cluster_id == cluster)
    });
    let others = catalog
        .points()
        .iter()
        .filter(|at| !catalog.is_handover(at.number));
    let mut sources = others
        .filter_map(|at| catalog.state(at.number))
        .flat_map(|state| &state.sources);
    // A point that is being taken may have been cut before the topics were copied.
    let awaits_point = role.promoted_at.is_some() && catalog.last_number() < role.first_point;
    is_read || awaits_point || sources.any(|url| url.ends_with(cluster))
}

/// See [`pb::PublishedRole::is_independent`].
pub fn is_independent(table: &Table, me: &str) -> bool {
    (table.role().peer.as_ref()).is_some_and(|peer| !needs(table, me, &peer.cluster_id))
}

/// The change that the handovers need, given any version of what the peer has published.
pub fn update(
    table: &Table,
    me: &str,
    published: Option<&pb::PublishedRole>,
) -> Option<pb::UpdatePoints> {
    let (catalog, mut update) = (table.backup(), pb::UpdatePoints::default());
    let peer = published
        .and_then(|at| at.role.as_ref())
        .filter(|peer| peer.promoted_from == me);
    let continued = peer
        .and_then(|peer| peer.promoted_at)
        .map(|point| point.number);
    let is_independent = published.is_some_and(|at| at.is_independent);
    let is_needed_here = || needs(table, me, me);
    match catalog.handovers().iter().max() {
        // Earlier releases only pinned the point.
        None => {
            let pinned = catalog.point(continued?).filter(|point| point.pinned)?;
            let is_adopted =
                table.feature_level() >= HANDOVER_LEVEL && (!is_independent || is_needed_here());
            update
                .new_handovers
                .push(is_adopted.then_some(pinned.number)?);
        }
        Some(_) if is_needed_here() => return None,
        // Only the operator knows what a detached cluster needs.
        Some(_) if table.role().peer.is_none() => {
            for point in catalog
                .handovers()
                .iter()
                .filter_map(|number| catalog.point(*number))
            {
                update.points.push(pb::PointRef {
                    pinned: true,
                    ..*point
                });
                update.states.push(pb::PointState {
                    pin_reason:
                        "a detached cluster has continued from it, and may still need its objects"
                            .to_owned(),
                    ..catalog.state_or_default(point.number)
                });
            }
            update.ended_handovers = catalog.handovers().to_vec();
        }
        Some(last) if is_independent && continued >= Some(*last) => {
            update.ended_handovers = catalog.handovers().to_vec()
        }
        Some(_) => return None,
    }
    Some(update)
}

/// Why the operator cannot let a point expire.
pub fn why_needed(table: &Table, number: u64) -> Option<&'static str> {
    let (role, me) = (
        table.role(),
        table.cluster().map_or("", |cluster| &cluster.id),
    );
    let is_only_pinned = table.feature_level() < HANDOVER_LEVEL
        && (role.peer.is_some() && role.replaced_at.is_some_and(|at| at.number == number)
            || number < role.first_point && needs(table, me, me));
    (is_only_pinned || table.backup().is_handover(number)).then_some(REASON)
}

/// Why a handover is kept.
pub const REASON: &str =
    "another cluster has continued from it; it expires once neither cluster needs its objects";
