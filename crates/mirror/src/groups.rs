//! Translates the source's group offsets and commits them in the target cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use futures::StreamExt;
use timberline_client::{Admin, Error as ClientError, OffsetCommit, Reason, TopicSelection};

use crate::Error;
use crate::copy::commit;
use crate::partition::{Partition, STORE_AGAIN};
use crate::positions::Positions;
use crate::source::{Committed, Group, Source};

/// The name prefix of the groups in which mirrors store checkpoints.
pub(crate) const OWN: &str = "mirror-";

/// The number of groups committed concurrently.
const AT_ONCE: usize = 16;
/// Maximum size of an offset's metadata in bytes.
const METADATA_BYTES_MAX: usize = 4096;
/// Maximum notes kept to suppress repeats.
const TOLD_MAX: usize = 1000;
/// Maximum characters of a group name in a message.
const NAME_CHARS_MAX: usize = 60;

/// The offsets committed to the target and the notes already reported.
#[derive(Default)]
pub(crate) struct Groups {
    /// A `BTreeMap`, because a hash table would retain its peak capacity.
    stored: BTreeMap<(String, Arc<str>, i32), Stored>,
    told: BTreeSet<String>,
    /// Groups that cannot be copied.
    barred: BTreeSet<String>,
}

struct Stored {
    offset: i64,
    metadata: String,
    since: Instant,
}

/// The result of one pass over the groups.
#[derive(Default)]
pub(crate) struct Followed {
    /// The number of groups that consume mirrored topics.
    pub(crate) count: usize,
    /// Permanent problems, each reported once.
    pub(crate) notes: Vec<String>,
    /// Problems that may be transient.
    pub(crate) troubles: BTreeSet<String>,
}

impl Groups {
    /// Copies group offsets. A group that has members or higher offsets in the target has already
    /// migrated and is left unchanged.
    pub(crate) async fn follow(
        &mut self,
        source: &mut Source,
        partitions: &BTreeMap<(Arc<str>, i32), Partition>,
        admin: &Admin,
    ) -> Result<Followed, Error> {
        let mut followed = Followed::default();
        let mut commits: Vec<(String, Vec<OffsetCommit>)> = Vec::new();
        let mut all = source.groups().await?;
        self.forget_others(&all);
        all.retain(|group| !self.barred.contains(&group.name));
        for Group { name, is_shared } in all {
            if is_shared {
                followed.notes.push(not_shared(&name));
                self.barred.insert(name);
                continue;
            }
            let group = name;
            let offsets = match source.offsets(&group).await {
                // A group without a coordinator must not block the others.
                Err(error) if error.passes() => {
                    let trouble =
                        format!("{}: could not fetch its offsets: {error}", shown(&group));
                    followed.troubles.insert(trouble);
                    continue;
                }
                offsets => offsets?,
            };
            if is_checkpoints(&group, &offsets) {
                continue;
            }
            let mut moved = Vec::new();
            let mut is_known = false;
            for one in offsets {
                let Some(partition) = partitions.get(&(Arc::clone(&one.topic), one.partition))
                else {
                    continue;
                };
                is_known = true;
                // Do not commit an offset whose records may not be written yet.
                if !partition.is_late && partition.halted.is_none() {
                    let here = partition.positions.here_of(one.offset);
                    moved.extend(self.due(&group, one, here, admin).await?);
                }
            }
            followed.count += usize::from(is_known);
            if !moved.is_empty() {
                commits.push((group, moved));
            }
        }
        let stored = commits.into_iter().map(|(group, moved)| async move {
            let refused = commit(admin, &group, &moved).await;
            (group, moved, refused)
        });
        let mut stored = futures::stream::iter(stored).buffer_unordered(AT_ONCE);
        while let Some((group, moved, refused)) = stored.next().await {
            let name = shown(&group);
            let notes = match refused {
                Ok(refused) => refused.iter().map(|one| of_position(&name, one)).collect(),
                // The group has already migrated.
                Err(error) if error.reason() == Some(Reason::GroupNotEmpty) => Vec::new(),
                Err(error) if error.is_retriable() => {
                    let trouble = format!("{name}: could not commit its offsets: {error}");
                    followed.troubles.insert(trouble);
                    continue;
                }
                Err(ClientError::Api(error)) => {
                    if error.reason == Some(Reason::InvalidArgument) {
                        followed.count -= 1;
                        self.barred.insert(group.clone());
                    }
                    vec![format!("{name} is not copied: {}", error.message)]
                }
                Err(error) => return Err(error.into()),
            };
            let new = notes.into_iter().filter(|note| !self.told.contains(note));
            followed.notes.extend(new);
            self.told.extend(followed.notes.iter().cloned());
            for one in moved {
                let place = (group.clone(), one.topic, one.partition);
                let stored = Stored {
                    offset: one.offset,
                    metadata: one.metadata,
                    since: Instant::now(),
                };
                self.stored.insert(place, stored);
            }
        }
        Ok(followed)
    }

    /// Drops the state of groups that no longer exist in the source.
    fn forget_others(&mut self, there: &[Group]) {
        let there: BTreeSet<&str> = there.iter().map(|group| &*group.name).collect();
        self.stored
            .retain(|(group, ..), _| there.contains(&**group));
        self.barred.retain(|group| there.contains(&**group));
        if self.told.len() > TOLD_MAX {
            self.told.clear();
        }
    }

    /// Returns a commit if the offset has changed or needs refreshing.
    async fn due(
        &self,
        group: &str,
        one: Committed,
        here: i64,
        admin: &Admin,
    ) -> Result<Option<OffsetCommit>, Error> {
        let mut metadata = one.metadata;
        if metadata.len() > METADATA_BYTES_MAX {
            metadata.clear();
        }
        let commit = OffsetCommit::new(one.topic, one.partition, here).metadata(metadata);
        let place = (group.to_owned(), Arc::clone(&commit.topic), one.partition);
        let Some(stored) = self.stored.get(&place) else {
            return Ok(Some(commit));
        };
        if here < stored.offset {
            // The group was rewound in the source. Rewind the target too, unless the group has
            // committed there.
            let wanted = TopicSelection {
                topic: commit.topic.to_string(),
                partitions: vec![one.partition],
            };
            let now = admin.group_offsets(group, &[wanted]).await;
            let now = now.ok().and_then(|mut found| found.pop()?.offset);
            return Ok(match now == Some(stored.offset) {
                true => Some(commit.rewind()),
                false => None,
            });
        }
        let is_due = stored.offset != here
            || stored.metadata != commit.metadata
            || stored.since.elapsed() >= STORE_AGAIN;
        Ok(is_due.then_some(commit))
    }
}

/// Whether the group holds a mirror's checkpoints.
pub(crate) fn is_checkpoints(group: &str, offsets: &[Committed]) -> bool {
    let is_one = |one: &Committed| Positions::from_text(&one.metadata).is_some();
    group.starts_with(OWN) && !offsets.is_empty() && offsets.iter().all(is_one)
}

/// Builds the note for a share group, which has no committed offsets to copy.
pub(crate) fn not_shared(group: &str) -> String {
    format!(
        "{} is not copied: share groups are not supported",
        shown(group)
    )
}

/// Builds the note for a rejected offset commit.
fn of_position(name: &str, error: &timberline_client::ApiError) -> String {
    match error.reason {
        Some(Reason::CommitBehind) => {
            format!(
                "{name} is further ahead in the target cluster and is left unchanged: {}",
                error.message
            )
        }
        _ => format!("{name}: an offset is not copied: {}", error.message),
    }
}

/// Escapes and truncates a group name for messages.
pub(crate) fn shown(group: &str) -> String {
    let name: String = group
        .chars()
        .take(NAME_CHARS_MAX)
        .flat_map(char::escape_debug)
        .collect();
    let more = if group.chars().count() > NAME_CHARS_MAX {
        "…"
    } else {
        ""
    };
    format!("group `{name}{more}`")
}
