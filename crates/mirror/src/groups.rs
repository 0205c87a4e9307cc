//! Groups go on here where they are at the source.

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

/// What mirrors call the groups in which they store how far they are.
pub(crate) const OWN: &str = "mirror-";

/// Groups whose positions are stored at a time.
const AT_ONCE: usize = 16;
/// Longest text that is kept with a position, in bytes.
const METADATA_BYTES_MAX: usize = 4096;
/// Notes that are not told again.
const TOLD_MAX: usize = 1000;
/// Characters of a group's name in a message.
const NAME_CHARS_MAX: usize = 60;

/// Positions that were stored here, and what was said of groups.
#[derive(Default)]
pub(crate) struct Groups {
    /// A tree, because a hash table would keep the size that it had with most groups.
    stored: BTreeMap<(String, Arc<str>, i32), Stored>,
    told: BTreeSet<String>,
    /// Groups that can't be here.
    barred: BTreeSet<String>,
}

struct Stored {
    offset: i64,
    metadata: String,
    since: Instant,
}

/// What a round found out about groups.
#[derive(Default)]
pub(crate) struct Followed {
    /// Groups that read topics that are copied.
    pub(crate) count: usize,
    /// What can't be copied; each once.
    pub(crate) notes: Vec<String>,
    /// What may pass.
    pub(crate) troubles: BTreeSet<String>,
}

impl Groups {
    /// Stores where groups are. One that has members here, or is further here, has moved over and is left alone.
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
                // One group without a coordinator keeps the others from nothing.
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
                // What is not written yet is no place to go on.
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
                // It has moved over.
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

    /// Groups that are there once are gone for ever.
    fn forget_others(&mut self, there: &[Group]) {
        let there: BTreeSet<&str> = there.iter().map(|group| &*group.name).collect();
        self.stored
            .retain(|(group, ..), _| there.contains(&**group));
        self.barred.retain(|group| there.contains(&**group));
        if self.told.len() > TOLD_MAX {
            self.told.clear();
        }
    }

    /// What is to be stored of a position, if it is news.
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
            // It was set back there. Here it is, unless it has moved over and read on.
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

/// Whether a mirror stores in this group how far it is.
pub(crate) fn is_checkpoints(group: &str, offsets: &[Committed]) -> bool {
    let is_one = |one: &Committed| Positions::from_text(&one.metadata).is_some();
    group.starts_with(OWN) && !offsets.is_empty() && offsets.iter().all(is_one)
}

/// Kafka's groups whose members share partitions keep no positions.
pub(crate) fn not_shared(group: &str) -> String {
    format!(
        "{} is not copied: share groups are not supported",
        shown(group)
    )
}

/// Why a position was not taken.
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

/// A group as messages name it: any bytes may be in its name.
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
