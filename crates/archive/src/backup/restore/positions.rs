//! Reads the positions that a group or a queue had at a restore point.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat;
use std::sync::Arc;

use timberline_coordinators::coordinator::StateMachineTopic;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1;
use timberline_replication::replicas::LocalReplicas;
use timberline_state::groups::core::Replay;
use timberline_state::groups::parts::{TopicId, Tp};
use timberline_state::groups::record::Record;
use timberline_state::groups::topic::TOPIC as GROUPS_TOPIC;
use timberline_state::metadata::table::{Catalog, Topic};
use timberline_state::queues::TOPIC as QUEUES_TOPIC;
use timberline_state::queues::coordinator::ShareGroups;
use timberline_state::transactions::api::Participant;
use timberline_tier::Error;
use timberline_tier::backup::{Choice, Point, SavedTopic};

use super::source::{Source, committing, read_records, unreadable};
use crate::backup::describe_status;

/// Replays the log that has the group. Returns `None` if the group did not exist.
async fn read(
    point: &Point,
    group: &str,
    is_queue: bool,
) -> Result<Option<BTreeMap<Tp, i64>>, Error> {
    let name = if is_queue { QUEUES_TOPIC } else { GROUPS_TOPIC };
    let Some(topic) = point.info().topics.iter().find(|topic| topic.name == name) else {
        return Ok(None);
    };
    let number = StateMachineTopic::partition_of(group, topic.partitions as i32);
    let log = point.log(topic, number.unsigned_abs())?;
    if is_queue {
        let mut state = ShareGroups::new(u64::MAX);
        read_records(log, |record| {
            if state.replay(record).is_err() {
                state.replay_loss();
            }
        })
        .await?;
        return Ok(state.start_offsets(group));
    }
    let mut state = Replay::new(Arc::default());
    read_records(log, |bytes| {
        if let Ok((record, in_snapshot)) = Record::read(bytes) {
            state.apply(record, in_snapshot);
        }
    })
    .await?;
    let mut decided = committing(point).await?;
    decided.retain(|(_, participant)| matches!(participant, Participant::Offsets(_)));
    let producers: Vec<_> = decided.iter().map(|(producer, _)| *producer).collect();
    state.restored(&producers, false, 0);
    Ok(state.offsets(group))
}

/// If `topic` has the records of `saved`, the offset in each partition up to which it does.
fn shared_ends(topic: &Topic, saved: &SavedTopic, cluster: &str) -> Option<Vec<i64>> {
    if topic.objects_id() == saved.uuid() {
        return Some(vec![i64::MAX; topic.partitions.len()]);
    }
    let restore = topic.restore.as_deref()?;
    // Where the history of an earlier origin ends is not recorded.
    let is_copy = (restore.origins.first())
        .is_some_and(|origin| origin.topic_id == saved.id && origin.cluster_id == cluster);
    // Partitions that were added since the restore have none.
    let ends = restore.partitions.iter().map(|at| at.end).chain(repeat(0));
    is_copy.then(|| ends.take(topic.partitions.len()).collect())
}

/// Whether the later of two points continues the earlier one.
fn share_history(catalog: &Catalog, one: u64, other: u64) -> bool {
    let abandoned_ms = |number| catalog.state_or_default(number).abandoned_ms;
    let earlier = abandoned_ms(one.min(other));
    earlier == 0 || earlier == abandoned_ms(one.max(other))
}

/// # Errors
/// `NO_RESTORE_POINT`, `RESTORE_REJECTED`, or `UNKNOWN_GROUP` if the point lacks the group.
pub async fn saved(
    replicas: &LocalReplicas,
    request: &v1::GetSavedPositionsRequest,
) -> Result<v1::GetSavedPositionsResponse, ApiError> {
    let source = Source::find(replicas, "").await?;
    let (at_ms, number) = (request.at_ms, request.number);
    let selected = source.select(Choice { at_ms, number })?;
    let status = selected.first().copied().cloned().unwrap_or_default();
    let (point, damage) = (source.archive.open_readable(status.id).await).map_err(unreadable)?;
    let offsets = read(&point, &request.group_id, request.queue).await;
    let offsets = offsets.map_err(|error| unreadable(damage.unwrap_or(error)))?;
    let offsets = offsets.filter(|all| !all.is_empty()).ok_or_else(|| {
        let kind = if request.queue { "queue" } else { "group" };
        let (point, name) = (status.id.describe(), &request.group_id);
        let message = format!("restore {point} has no positions of {kind} `{name}`");
        ApiError::new(Reason::UnknownGroup, message)
    })?;
    let (table, mut positions) = (replicas.metadata.table().clone(), Vec::new());
    let read_topics: BTreeSet<_> = offsets.keys().map(|at| at.topic).collect();
    for saved in &point.info().topics {
        let id = TopicId(saved.topic_id().as_u128());
        // A topic that outlived the rollback has other records at the abandoned offsets.
        let is_comparable = |topic: &&Arc<Topic>| match topic.objects_id() == saved.uuid() {
            true => !status.is_abandoned(),
            false => (topic.restore.as_ref().and_then(|restore| restore.point))
                .is_some_and(|from| share_history(table.backup(), from.number, status.id.number)),
        };
        let topics = table.topics().filter(|_| read_topics.contains(&id));
        for topic in topics.filter(is_comparable) {
            for (partition, end) in
                (0..).zip(shared_ends(topic, saved, source.archive.cluster()).unwrap_or_default())
            {
                let offset = offsets.get(&Tp {
                    topic: id,
                    partition,
                });
                positions.push(v1::SavedPosition {
                    topic: topic.name.clone(),
                    saved_topic: saved.name.clone(),
                    partition: partition as i32,
                    offset: offset.map(|offset| end.min(*offset)),
                });
            }
        }
    }
    let covered: BTreeSet<_> = positions.iter().map(|at| &at.topic).collect();
    let replaced = point.info().topics.iter().filter(|saved| {
        read_topics.contains(&TopicId(saved.topic_id().as_u128()))
            && !covered.contains(&saved.name)
            && table.topics().any(|topic| topic.name == saved.name)
    });
    Ok(v1::GetSavedPositionsResponse {
        replaced_topics: replaced.map(|saved| saved.name.clone()).collect(),
        point: Some(describe_status(status)),
        positions,
    })
}
