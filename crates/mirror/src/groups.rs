//! Translates the source's group offsets and commits them in the target cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use timberline_client::{Admin, Error as ClientError, OffsetCommit, Reason, TopicSelection};

use crate::Error;
use crate::commit::{commit_each, target_offsets};
use crate::labels::group_label;
use crate::partition::{Partition, RECOMMIT_INTERVAL};
use crate::positions::Positions;
use crate::queues::CopiedQueue;
use crate::source::{Committed, Group, Source};

/// The name prefix of the groups in which mirrors store checkpoints.
pub(crate) const CHECKPOINT_GROUP_PREFIX: &str = "mirror-";

/// The number of groups committed concurrently.
const CONCURRENT_COMMITS: usize = 16;
/// Maximum size of an offset's metadata in bytes.
const METADATA_BYTES_MAX: usize = 4096;
/// Maximum number of reported notices that are remembered to suppress duplicates.
const REPORTED_MAX: usize = 1000;
/// How long the copied offsets of a group that is no longer listed are remembered. Without them, a
/// rewind cannot be told from a commit in the target.
const UNLISTED_RETENTION: Duration = Duration::from_mins(10);
/// Interval between checks for groups that were deleted in the target, or have lost their members.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The group offsets committed to the target, and the notices already reported to the user.
#[derive(Default)]
pub(crate) struct Groups {
    /// A `BTreeMap`, because a hash table would retain its peak capacity.
    stored: BTreeMap<(String, Arc<str>, i32), Stored>,
    queues: BTreeMap<String, CopiedQueue>,
    reported: BTreeSet<String>,
    /// The groups that have had members in the target since the last check.
    in_use: BTreeSet<String>,
    rechecked_at: Option<Instant>,
    /// When the source last listed each group.
    listed_at: BTreeMap<String, Instant>,
}

struct Stored {
    offset: i64,
    metadata: String,
    since: Instant,
}

/// The result of one pass over the groups.
#[derive(Default)]
pub(crate) struct GroupSyncResult {
    /// The number of groups that consume mirrored topics.
    pub(crate) count: usize,
    /// Notices, each reported once.
    pub(crate) notes: Vec<String>,
    /// What keeps the copy incomplete. The next pass tries again.
    pub(crate) problems: BTreeSet<String>,
}

impl Groups {
    /// Copies group offsets. A group that has members or higher offsets in the target has already
    /// migrated and is left unchanged. A pass that may be the last always checks the target again.
    pub(crate) async fn sync_offsets(
        &mut self,
        source: &mut Source,
        partitions: &BTreeMap<(Arc<str>, i32), Partition>,
        admin: &Admin,
        may_be_last: bool,
    ) -> Result<GroupSyncResult, Error> {
        let rechecks = may_be_last
            || self
                .rechecked_at
                .is_none_or(|at| at.elapsed() >= RECHECK_INTERVAL);
        if rechecks {
            self.rechecked_at = Some(Instant::now());
            self.in_use.clear();
        }
        let mut result = GroupSyncResult::default();
        let mut commits: Vec<(String, Vec<OffsetCommit>)> = Vec::new();
        let (all, incomplete) = source.groups().await?;
        result.problems.extend(incomplete);
        self.evict_deleted(&all);
        if rechecks {
            self.forget_missing(admin, &mut result).await;
        }
        for Group {
            name,
            is_share_group: is_shared,
        } in all
        {
            if is_shared {
                self.sync_queue((source, admin), name, partitions, &mut result)
                    .await;
                continue;
            }
            let group = name;
            let offsets = match source.offsets(&group).await {
                // A group without a coordinator must not block the others.
                Err(error) if error.is_retriable() => {
                    let problem = format!(
                        "{}: could not fetch its offsets: {error}",
                        group_label(&group)
                    );
                    result.problems.insert(problem);
                    continue;
                }
                offsets => offsets?,
            };
            if is_checkpoint_group(&group, &offsets) {
                continue;
            }
            let mut moved = Vec::new();
            let mut is_known = false;
            for committed in offsets {
                let Some(partition) =
                    partitions.get(&(Arc::clone(&committed.topic), committed.partition))
                else {
                    continue;
                };
                is_known = true;
                // Do not commit an offset whose records may not be written yet.
                if !partition.has_overdue_writes && partition.halted.is_none() {
                    let target_offset = partition.positions.target_offset_of(committed.offset);
                    match self
                        .due_commit(&group, committed, target_offset, admin)
                        .await
                    {
                        Ok(commit) => moved.extend(commit),
                        Err(error) => {
                            result.problems.insert(unreadable(&group, error));
                            break;
                        }
                    }
                }
            }
            result.count += usize::from(is_known);
            if !moved.is_empty() && !self.in_use.contains(&group) {
                commits.push((group, moved));
            }
        }
        let stored = commits.into_iter().map(|(group, moved)| async move {
            let outcomes = commit_each(admin, &group, &moved).await;
            (group, moved, outcomes)
        });
        let mut stored = futures::stream::iter(stored).buffer_unordered(CONCURRENT_COMMITS);
        while let Some((group, moved, outcomes)) = stored.next().await {
            let name = group_label(&group);
            let outcomes = match outcomes {
                Ok(outcomes) => outcomes,
                // The group has already migrated.
                Err(error) if error.reason() == Some(Reason::GroupNotEmpty) => {
                    let note =
                        format!("{name} has members in the target, so its offsets are not copied");
                    if self.reported.insert(note.clone()) {
                        result.notes.push(note);
                    }
                    self.in_use.insert(group);
                    continue;
                }
                Err(error) if error.is_retriable() => {
                    let problem = format!("{name}: could not commit its offsets: {error}");
                    result.problems.insert(problem);
                    continue;
                }
                Err(ClientError::Api(error)) => {
                    result.count -= 1;
                    let problem = format!("{name} is not copied: {}", error.message);
                    result.problems.insert(problem);
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            for (committed, rejection) in moved.into_iter().zip(outcomes) {
                if let Some(error) = rejection {
                    if error.reason != Some(Reason::CommitBehind) {
                        let problem = format!("{name}: an offset is not copied: {}", error.message);
                        result.problems.insert(problem);
                        continue;
                    }
                    let note = format!(
                        "{name} is further ahead in the target cluster and is left unchanged: {}",
                        error.message
                    );
                    if self.reported.insert(note.clone()) {
                        result.notes.push(note);
                    }
                }
                let key = (group.clone(), committed.topic, committed.partition);
                let stored = Stored {
                    offset: committed.offset,
                    metadata: committed.metadata,
                    since: Instant::now(),
                };
                self.stored.insert(key, stored);
            }
        }
        Ok(result)
    }

    /// Copies a share group. Its failure does not stop the other groups.
    async fn sync_queue(
        &mut self,
        clusters: (&mut Source, &Admin),
        group: String,
        partitions: &BTreeMap<(Arc<str>, i32), Partition>,
        result: &mut GroupSyncResult,
    ) {
        let (copied, mut notes) = (self.queues.entry(group.clone()).or_default(), Vec::new());
        match Box::pin(copied.sync(clusters, &group, partitions, &mut notes)).await {
            Ok(is_mirrored) => result.count += usize::from(is_mirrored),
            Err(error) if error.is_retriable() => {
                let problem = format!(
                    "{}: could not copy its offsets: {error}",
                    group_label(&group)
                );
                result.problems.insert(problem);
            }
            Err(error) => {
                let problem = format!("{} is not copied: {}", group_label(&group), error.cause());
                result.problems.insert(problem);
            }
        }
        notes.retain(|note| self.reported.insert(note.clone()));
        result.notes.extend(notes);
    }

    /// Forgets the offsets and queues that were deleted in the target, so that they are copied again.
    async fn forget_missing(&mut self, admin: &Admin, result: &mut GroupSyncResult) {
        let groups: BTreeSet<_> = self
            .stored
            .keys()
            .map(|(group, ..)| group.clone())
            .collect();
        let fetched = groups.into_iter().map(|group| async move {
            let offsets = target_offsets(admin, &group, &[]).await;
            (group, offsets)
        });
        let mut fetched = futures::stream::iter(fetched).buffer_unordered(CONCURRENT_COMMITS);
        let mut present = BTreeMap::new();
        while let Some((group, offsets)) = fetched.next().await {
            match offsets {
                Ok(offsets) => {
                    let committed = offsets.into_iter().filter(|at| at.offset.is_some());
                    let keys = committed.map(|at| (Arc::from(at.topic), at.partition));
                    present.insert(group, keys.collect::<BTreeSet<_>>());
                }
                Err(error) => {
                    let is_outage = error.is_retriable();
                    result.problems.insert(unreadable(&group, error));
                    if is_outage {
                        // Waiting for every group would hold up the records.
                        return;
                    }
                }
            }
        }
        self.stored.retain(|(group, topic, partition), _| {
            let keys = present.get(group);
            keys.is_none_or(|keys| keys.contains(&(Arc::clone(topic), *partition)))
        });
        for (group, copied) in &mut self.queues {
            if let Err(error) = copied.forget_if_deleted(admin, group).await {
                let is_outage = error.is_retriable();
                result.problems.insert(unreadable(group, error));
                if is_outage {
                    return;
                }
            }
        }
    }

    /// Drops the state of groups that no longer exist in the source.
    fn evict_deleted(&mut self, source_groups: &[Group]) {
        let now = Instant::now();
        self.listed_at
            .extend(source_groups.iter().map(|group| (group.name.clone(), now)));
        self.listed_at
            .retain(|_, at| now - *at < UNLISTED_RETENTION);
        self.stored
            .retain(|(group, ..), _| self.listed_at.contains_key(group));
        self.queues
            .retain(|group, _| self.listed_at.contains_key(group));
        if self.reported.len() > REPORTED_MAX {
            self.reported.clear();
        }
    }

    /// Returns the offset commit to send, if the offset has changed or must be recommitted.
    async fn due_commit(
        &self,
        group: &str,
        committed: Committed,
        target_offset: i64,
        admin: &Admin,
    ) -> Result<Option<OffsetCommit>, ClientError> {
        let mut metadata = committed.metadata;
        if metadata.len() > METADATA_BYTES_MAX {
            metadata.clear();
        }
        let commit = OffsetCommit::new(committed.topic, committed.partition, target_offset)
            .metadata(metadata);
        let key = (
            group.to_owned(),
            Arc::clone(&commit.topic),
            committed.partition,
        );
        let Some(stored) = self.stored.get(&key) else {
            return Ok(Some(commit));
        };
        if target_offset < stored.offset {
            // The group was rewound in the source. Rewind the target too, unless the group has
            // committed there.
            let wanted = TopicSelection {
                topic: commit.topic.to_string(),
                partitions: vec![committed.partition],
            };
            let now = target_offsets(admin, group, &[wanted]).await?.pop();
            return Ok(Some(
                match now.and_then(|now| now.offset) == Some(stored.offset) {
                    true => commit.rewind(),
                    false => commit,
                },
            ));
        }
        let is_due = stored.offset != target_offset
            || stored.metadata != commit.metadata
            || stored.since.elapsed() >= RECOMMIT_INTERVAL;
        Ok(is_due.then_some(commit))
    }
}

/// Whether the group holds a mirror's checkpoints.
pub(crate) fn is_checkpoint_group(group: &str, offsets: &[Committed]) -> bool {
    let is_checkpoint = |committed: &Committed| Positions::from_text(&committed.metadata).is_some();
    group.starts_with(CHECKPOINT_GROUP_PREFIX)
        && !offsets.is_empty()
        && offsets.iter().all(is_checkpoint)
}

fn unreadable(group: &str, error: ClientError) -> String {
    let cause = Error::from(error).cause();
    format!(
        "{}: could not read it in the target: {cause}",
        group_label(group)
    )
}
