//! The queue or consumer group to which a redrive returns dead letters.

use std::collections::{BTreeMap, BTreeSet};

use timberline_coordinators::queues::leader::Origin;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, queue_command::Kind, redrive_lease::Action};
use timberline_proto::v1;
use timberline_state::groups::core::REOPENED_MAX;
use timberline_state::metadata::table::{id_bytes, topic_id};
use uuid::Uuid;

use crate::session::Session;

/// One of the group's dead letters, with its origin and original offset.
pub(super) type Letter = (v1::Record, Origin, i64);
/// A topic's ID and a partition.
type Partition = (Uuid, i32);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnerKind {
    Queue,
    Group,
}

impl OwnerKind {
    pub(super) async fn of(session: &Session, group: &str) -> Result<OwnerKind, ApiError> {
        match session.node.queues.coordinators.exists(group).await {
            Some(true) => Ok(OwnerKind::Queue),
            Some(false) => Ok(OwnerKind::Group),
            None => Err(ApiError::new(
                Reason::NoCoordinator,
                "the queues' coordinator does not respond",
            )),
        }
    }

    pub(super) fn noun(self) -> &'static str {
        match self {
            OwnerKind::Queue => "queue",
            OwnerKind::Group => "group",
        }
    }

    pub(super) async fn lease(
        self,
        session: &Session,
        group: &str,
        id: u64,
        action: Action,
    ) -> Result<(), ApiError> {
        let lease = pb::RedriveLease {
            id,
            action: action.into(),
        };
        match self {
            OwnerKind::Queue => session
                .queue_command(group, Some(Kind::RedriveLease(lease)))
                .await
                .map(drop),
            OwnerKind::Group => step(session, group, Some(lease), None).await.map(drop),
        }
    }
}

async fn step(
    session: &Session,
    group: &str,
    lease: Option<pb::RedriveLease>,
    change: Option<pb::GroupRedriveChange>,
) -> Result<pb::GroupRedriveResponse, ApiError> {
    let group_id = group.to_owned();
    session
        .call(pb::GroupRedriveRequest {
            group_id,
            lease,
            change,
        })
        .await
}

pub(super) struct Owner {
    pub(super) kind: OwnerKind,
    id: String,
    pub(super) dead_letter_topic: String,
    pub(super) redriven: Vec<v1::RedrivePosition>,
    partitions: BTreeSet<Partition>,
    /// The number of further records that can be reopened, and the reason that rejects more.
    room: Option<(usize, Reason)>,
}

/// The numbers of originals that were reopened, and that were deleted since they were found.
#[derive(Default)]
pub(super) struct Reopened {
    pub(super) count: i64,
    pub(super) missing: i64,
}

impl Owner {
    pub(super) async fn describe(
        session: &Session,
        kind: OwnerKind,
        id: &str,
    ) -> Result<Owner, ApiError> {
        let partition = |topic: &[u8], number| Some((topic_id(topic)?, number));
        if kind == OwnerKind::Queue {
            let queue = session
                .queue_command(id, Some(Kind::Describe(true)))
                .await?;
            let queue = queue.description.unwrap_or_default();
            return Ok(Owner {
                kind,
                id: id.to_owned(),
                dead_letter_topic: session.node.metadata.table().dead_letter_topic_of(id),
                partitions: (queue.partitions.iter())
                    .filter_map(|at| partition(&at.topic_id, at.partition))
                    .collect(),
                redriven: queue.redriven,
                room: None,
            });
        }
        let group = session.call(v1::DescribeGroupRequest {
            group_id: id.to_owned(),
            no_lag: true,
        });
        let group = group.await?;
        if group.dead_letter_topic.is_empty() {
            return Err(timberline_proto::procedures::no_dead_letter_topic_of_group());
        }
        // Members make room, so the caller may retry.
        let reason = match group.members.is_empty() {
            true => Reason::GroupFull,
            false => Reason::Overloaded,
        };
        Ok(Owner {
            kind,
            id: id.to_owned(),
            dead_letter_topic: group.dead_letter_topic,
            redriven: step(session, id, None, None).await?.redriven,
            partitions: (group.partitions.iter())
                .filter_map(|at| partition(&at.topic_id, at.partition))
                .collect(),
            room: Some((
                REOPENED_MAX.saturating_sub(group.reopened_records as usize),
                reason,
            )),
        })
    }

    pub(super) fn reads_topic(&self, topic: Uuid) -> bool {
        self.partitions.iter().any(|(id, _)| *id == topic)
    }

    /// Returns the offsets of the dead letters whose originals are missing.
    ///
    /// # Errors
    /// `GROUP_FULL` or `OVERLOADED` if the others cannot be reopened now.
    pub(super) async fn find_missing(
        &self,
        session: &Session,
        letters: &[Letter],
    ) -> Result<BTreeSet<i64>, ApiError> {
        if let Some((_, reason)) = self.room.filter(|(room, _)| letters.len() > *room) {
            let message = format!(
                "the group may have {REOPENED_MAX} unfinished redriven records; let its members catch up"
            );
            return Err(ApiError::new(reason, message));
        }
        let mut missing = BTreeSet::new();
        for (partition, letters) in by_partition(letters) {
            let is_read = self.partitions.contains(&partition)
                && session.node.directory.by_id(partition.0).is_some();
            missing.extend(match self.kind {
                _ if !is_read => letters.iter().map(|(record, ..)| record.offset).collect(),
                OwnerKind::Queue => {
                    self.reopen_at_leader(session, partition, &letters, true)
                        .await?
                        .0
                }
                OwnerKind::Group => read_missing(session, partition, &letters).await?,
            });
        }
        Ok(missing)
    }

    /// Reopens the originals of dead letters from one partition, and stores the position after them.
    pub(super) async fn reopen(
        &self,
        session: &Session,
        (source, letters): (Partition, &[Letter]),
        position: v1::RedrivePosition,
        lease_id: u64,
    ) -> Result<Reopened, ApiError> {
        let mut done = Reopened::default();
        if self.kind == OwnerKind::Queue {
            for (partition, letters) in by_partition(letters) {
                let (missing, redundant) = self
                    .reopen_at_leader(session, partition, &letters, false)
                    .await?;
                done.missing += missing.len() as i64;
                done.count += (letters.len() - missing.len()) as i64 - redundant;
            }
            session
                .queue_command(&self.id, Some(Kind::Redriven(position)))
                .await?;
            return Ok(done);
        }
        let mut reopened = Vec::new();
        for ((topic, partition), mut letters) in by_partition(letters) {
            // A crash can leave several dead letters for one record.
            letters.dedup_by_key(|(.., offset)| *offset);
            reopened.extend(
                letters
                    .iter()
                    .map(|(letter, _, offset)| v1::ReopenedRecord {
                        topic_id: id_bytes(topic),
                        partition,
                        offset: *offset,
                        letter_topic_id: id_bytes(source.0),
                        letter_partition: source.1,
                        letter_offset: letter.offset,
                        topic: String::new(),
                    }),
            );
        }
        done.count = reopened.len() as i64;
        let lease = pb::RedriveLease {
            id: lease_id,
            action: Action::Renew.into(),
        };
        let change = pb::GroupRedriveChange {
            redriven: vec![position],
            reopened,
            ..pb::GroupRedriveChange::default()
        };
        step(session, &self.id, Some(lease), Some(change)).await?;
        Ok(done)
    }

    /// Reopens a queue's originals, or only checks that this is possible. Returns the offsets of the dead
    /// letters whose originals are missing, and the number of originals that were unfinished already.
    async fn reopen_at_leader(
        &self,
        session: &Session,
        (topic, partition): Partition,
        letters: &[&Letter],
        validate_only: bool,
    ) -> Result<(Vec<i64>, i64), ApiError> {
        let request = pb::ReopenRequest {
            group_id: self.id.clone(),
            topic_id: id_bytes(topic),
            partition,
            offsets: letters.iter().map(|(.., offset)| *offset).collect(),
            validate_only,
            fingerprints: letters
                .iter()
                .map(|(record, ..)| Origin::fingerprint(record))
                .collect(),
        };
        let response = session.call(request).await?;
        let missing = (0..).zip(letters).filter(|(index, (.., offset))| {
            response.missing.contains(offset) || response.reused.contains(index)
        });
        Ok((
            missing.map(|(_, (record, ..))| record.offset).collect(),
            response.redundant,
        ))
    }
}

/// Groups dead letters by the partitions of their originals, in the order of those.
fn by_partition(letters: &[Letter]) -> BTreeMap<Partition, Vec<&Letter>> {
    let mut grouped = BTreeMap::<_, Vec<&Letter>>::new();
    for letter @ (_, origin, _) in letters {
        grouped
            .entry((origin.topic_id, origin.partition))
            .or_default()
            .push(letter);
    }
    for letters in grouped.values_mut() {
        letters.sort_by_key(|(.., offset)| *offset);
    }
    grouped
}

/// Reads the originals, and returns the offsets of the dead letters that have none.
async fn read_missing(
    session: &Session,
    (topic, partition): Partition,
    letters: &[&Letter],
) -> Result<Vec<i64>, ApiError> {
    let (mut missing, mut fetched) = (Vec::new(), v1::FetchOnceResponse::default());
    for (index, (letter, _, offset)) in letters.iter().enumerate() {
        if *offset >= fetched.next_offset {
            // One read serves the originals that lie close together.
            let near = letters[index..]
                .iter()
                .map(|(.., later)| later.saturating_sub(*offset));
            let span = near
                .take_while(|distance| *distance < 1_000)
                .last()
                .unwrap_or(0);
            let request = v1::FetchOnceRequest {
                topic: Some(v1::TopicRef {
                    r#ref: Some(v1::topic_ref::Ref::Id(id_bytes(topic))),
                }),
                partition,
                offset: *offset,
                max_records: span as i32 + 1,
                isolation: v1::Isolation::ReadUncommitted.into(),
                include_withheld: true,
                ..v1::FetchOnceRequest::default()
            };
            fetched = match session.call(request).await {
                Err(error) if error.reason == Some(Reason::OffsetOutOfRange) => {
                    v1::FetchOnceResponse::default()
                }
                fetched => fetched?,
            };
        }
        let found = fetched
            .records
            .binary_search_by_key(offset, |record| record.offset);
        let expected = Origin::fingerprint(letter);
        if !found
            .is_ok_and(|at| expected == 0 || Origin::fingerprint(&fetched.records[at]) == expected)
        {
            missing.push(letter.offset);
        }
    }
    Ok(missing)
}
