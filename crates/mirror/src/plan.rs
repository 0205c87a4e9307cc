//! The dry run: reports what would be copied and what would differ.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;

use timberline_client::Reason;
use timberline_client::v1::PartitionState;

use crate::groups::is_checkpoint_group;
use crate::labels::group_label;
use crate::partition::NOT_A_COPY;
use crate::positions::Positions;
use crate::queues::migration_note;
use crate::settings;
use crate::source::{Committed, SourceMetadata, Topic};
use crate::{Error, Mirror};

/// Advice for applications that store offsets externally.
const ADVICE: &str = "Consumer group offsets are translated. Jobs that keep offsets themselves (in Flink or Spark checkpoints, or in a database) must restart from a timestamp or from a group's offsets; records keep their timestamps. From feature level 5, new copies keep their offsets: see `timberline cluster level`";
/// Maximum partitions per topic whose start offsets are listed.
const LISTED_PARTITIONS_MAX: usize = 5;
/// Kafka creates this topic when transactions are first used.
const TRANSACTIONS: &str = "__transaction_state";

/// A preview of what the mirror would copy and how the copy would differ from the source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The number of topics that would be copied.
    pub topics: usize,
    /// The number of partitions in those topics.
    pub partitions: usize,
    /// An upper bound on the number of source records.
    pub records: u64,
    /// The number of groups whose offsets would be copied.
    pub groups: usize,
    /// Descriptions of what would differ in the target or cannot be copied.
    pub differences: Vec<String>,
}

/// The checkpoints from which the mirror would continue.
type Resumed = HashMap<(Arc<str>, i32), Positions>;

/// Describes writes to a copy, and deletions in its source.
fn changes_since(
    checkpoint: &Positions,
    copy: &PartitionState,
    source_start: Option<i64>,
) -> Vec<String> {
    let (number, mut notes) = (copy.partition, Vec::new());
    if copy.high_watermark > checkpoint.target {
        notes.push(format!("partition {number} has records after the mirror's checkpoint, and cannot be copied unless a mirror wrote them"));
    }
    let start = source_start.map_or(0, |start| checkpoint.target_offset_of(start));
    if start.min(copy.high_watermark) > copy.log_start_offset {
        notes.push(format!(
            "partition {number} may keep records that were deleted or cancelled in the source"
        ));
    }
    notes
}

/// What the target would do with a group.
enum GroupCheck {
    /// The note says why the group would be left unchanged.
    Accepted(Option<String>),
    /// The kind of group that has the name.
    NameTaken(&'static str),
}

impl Mirror {
    /// Compares both clusters without writing anything.
    ///
    /// # Errors
    /// A request to either cluster fails.
    pub async fn plan(&mut self) -> Result<Plan, Error> {
        let view = self.source.fetch_metadata().await?;
        self.check_requested_topics(&view).await?;
        let omitted = self.omitted_delays(&view).await?;
        self.notes.extend(omitted);
        self.note_size_limit(&view).await;
        let deleted = self.deleted_topics(&view).await?;
        self.notes.extend(deleted);
        let deleted = self.deleted_offsets(&view).await?;
        self.notes.extend(deleted);
        let (mut plan, mut resumed) = (Plan::default(), Resumed::new());
        for (name, topic) in &view.topics {
            if !self.options.includes(name, topic.is_internal) {
                continue;
            }
            plan.topics += 1;
            plan.partitions += topic.leaders.len();
            self.try_reading(name, topic).await;
            let ranges = self.source.ranges(name, topic).await;
            if ranges.len() < topic.leaders.len() {
                let (readable, all) = (ranges.len(), topic.leaders.len());
                let note = format!(
                    "only {readable} of {all} partitions can be read in the source; the records of the others are not counted"
                );
                self.differences.add(name, vec![note]);
            }
            for (number, range) in &ranges {
                let end = self
                    .source
                    .high_watermark((name, *number), view.leader(name, *number))
                    .await
                    .unwrap_or(range.end);
                plan.records += (end - range.start).max(0) as u64;
                if end > range.end
                    && let Some(id) = self
                        .source
                        .open_transaction((name, *number), view.leader(name, *number))
                        .await
                {
                    self.notes.push(format!("{name}/{number} cannot be copied completely while transaction {id:?} is open"));
                }
            }
            match self.compare_topic(name, topic, &ranges, &mut resumed).await {
                Err(error) if error.is_denial() => {
                    self.notes.push(format!("{name} cannot be copied: {error}"));
                }
                compared => compared?,
            }

            let moved = ranges.iter().map(|(number, range)| (*number, range.start));
            self.note_offsets(name, &moved.collect::<Vec<_>>());
        }
        plan.differences = std::mem::take(&mut self.notes);
        plan.differences.extend(self.differences.take());
        plan.differences.extend(self.offsets_advice(&view));
        let groups = self
            .plan_groups(&view, &resumed, &mut plan.differences)
            .await?;
        plan.groups = groups;
        Ok(plan)
    }

    /// Reads one of a topic's partitions from each leader, and reports the first failure.
    async fn try_reading(&mut self, name: &Arc<str>, topic: &Topic) {
        let by_leader = BTreeMap::from_iter(topic.leaders.iter().copied().zip(0..));
        for (leader, number) in by_leader.range(0..) {
            if let Err(error) = self.source.try_reading(name, *number, *leader).await {
                return self
                    .differences
                    .add(name, vec![format!("records cannot be copied: {error}")]);
            }
        }
    }

    /// Warns if the source's brokers accept larger records than the target's. A topic's own limit
    /// does not show that, because it can be lowered, and dead letters are exempt from it.
    pub(crate) async fn note_size_limit(&mut self, view: &SourceMetadata) {
        let selected = view
            .topics
            .iter()
            .find(|(name, topic)| self.options.includes(name, topic.is_internal));
        if let Some((name, _)) = selected
            && let Some(source) = self.source.record_bytes_max().await
            && let Ok(target) = settings::broker_limit(&self.client.admin(), name, source).await
            && target < source
        {
            self.notes.push(format!("the source's brokers accept records of {source} bytes, but the target's at most {target} (limits.message_bytes_max); larger records cannot be copied"));
        }
    }

    /// Describes each delay topic that the selection separates from its target.
    pub(crate) async fn omitted_delays(
        &mut self,
        view: &SourceMetadata,
    ) -> Result<Vec<String>, Error> {
        let is_selected = |name: &str| self.options.includes(name, false);
        let topics = view.topics.iter().filter(|(_, topic)| !topic.is_internal);
        let names = Vec::from_iter(topics.map(|(name, _)| &**name));
        if names.iter().all(|name| is_selected(name)) {
            return Ok(Vec::new());
        }
        let targets = self
            .source
            .setting_of_each(&names, settings::TARGET)
            .await?;
        let separated = targets.into_iter().filter(|(name, target)| {
            view.topics.contains_key(&**target) && is_selected(name) != is_selected(target)
        });
        Ok(separated.map(|(name, target)| format!("{name} has the scheduled records of {target}, but one of the two is not selected")).collect())
    }

    /// Determines how a topic's copy will differ from the source.
    async fn compare_topic(
        &mut self,
        name: &Arc<str>,
        topic: &Topic,
        ranges: &[(i32, Range<i64>)],
        resumed: &mut Resumed,
    ) -> Result<(), Error> {
        let admin = self.client.admin();
        let source = self.source.settings(name).await?;
        self.note_compaction(name, &source);
        let count = topic.leaders.len() as i32;
        let is_recreated =
            |known: &Positions| ![0, topic.id].contains(&known.topic_id) && topic.id != 0;
        let mut found = match admin.describe_topic(name).await {
            Ok(target) => {
                let mut found = settings::differences(&source, &target.config);
                found.extend(settings::shorter_defaults(&source, &target.config));
                found.extend(settings::alterations(&target.config));
                found.extend(partition_count_note(target.topic().partitions.len(), count));
                let (readable, all) = (target.partitions.len(), target.topic().partitions.len());
                if readable < all {
                    found.push(format!("only {readable} of {all} partitions can be read in the target; the others are not checked"));
                }
                let wanted = [timberline_client::TopicSelection::all(&**name)];
                let known = self.checkpoints(&wanted).await?;
                for state in &target.partitions {
                    let known = known.iter().find(|item| item.partition == state.partition);
                    let known = known.and_then(|item| Positions::from_text(&item.metadata));
                    let number = state.partition;
                    match known {
                        None if state.high_watermark == 0 => {}
                        None => {
                            found.push(format!("partition {number} cannot be copied: {NOT_A_COPY}"))
                        }
                        Some(item)
                            if settings::is_delay_topic(&source)
                                && (is_recreated(&item) || !item.preserves_offsets) =>
                        {
                            found.push(format!(
                                "partition {number} cannot be copied: {}",
                                settings::NEEDS_OFFSETS
                            ))
                        }
                        Some(item) if is_recreated(&item) => {
                            found.push(format!("partition {number} was recreated in the source: its new records will be appended after the old ones"));
                        }
                        Some(item) => {
                            let range = ranges.iter().find(|(at, _)| *at == number);
                            found.extend(changes_since(
                                &item,
                                state,
                                range.map(|(_, range)| range.start),
                            ));
                            resumed.insert((Arc::clone(name), number), item);
                        }
                    }
                }
                found
            }
            Err(error) if error.reason() == Some(Reason::UnknownTopic) => {
                match settings::plan(&admin, name, count, &source).await {
                    Ok((_, notes)) => [notes, settings::shorter_defaults(&source, &[])].concat(),
                    Err(error) if error.is_retriable() => return Err(error.into()),
                    Err(error) => vec![format!(
                        "the topic cannot be copied: {}",
                        Error::from(error).cause()
                    )],
                }
            }
            Err(error) => return Err(error.into()),
        };
        found.extend(settings::caveats(&source));
        self.differences.add(name, found);
        Ok(())
    }

    /// Counts the groups that consume mirrored topics, and reports those that cannot be copied.
    async fn plan_groups(
        &mut self,
        view: &SourceMetadata,
        resumed: &Resumed,
        differences: &mut Vec<String>,
    ) -> Result<usize, Error> {
        let mut count = 0;
        let (groups, incomplete) = self.source.groups().await?;
        differences.extend(incomplete);
        for group in groups {
            let (offsets, is_share_group) =
                (self.source.positions(&group).await, group.is_share_group);
            let group = group.name;
            let offsets = match offsets {
                Err(error) if error.is_retriable() => {
                    differences.push(format!(
                        "{}: could not fetch its offsets: {error}",
                        group_label(&group)
                    ));
                    continue;
                }
                offsets => offsets?,
            };
            let is_copied = offsets.iter().any(|item| {
                let topic = view.topics.get(&item.topic);
                topic.is_some_and(|topic| self.options.includes(&item.topic, topic.is_internal))
            });
            if !is_copied || is_checkpoint_group(&group, &offsets) {
                continue;
            }
            let name = group_label(&group);
            match self
                .check_group(&group, is_share_group, &offsets, resumed)
                .await
            {
                Ok(GroupCheck::Accepted(note)) => {
                    count += 1;
                    differences.extend(note);
                }
                Ok(GroupCheck::NameTaken(owner)) => differences.push(format!(
                    "{name} cannot be copied: the target has a {owner} of this name"
                )),
                Err(error) if error.is_retriable() => {
                    count += 1;
                    differences.push(format!("{name}: could not check it in the target: {error}"));
                }
                Err(error) => {
                    differences.push(format!("{name} cannot be copied: {}", error.cause()))
                }
            }
        }
        Ok(count)
    }

    async fn check_group(
        &self,
        group: &str,
        is_share_group: bool,
        offsets: &[Committed],
        resumed: &Resumed,
    ) -> Result<GroupCheck, Error> {
        let (admin, name) = (self.client.admin(), group_label(group));
        let members = match admin.describe_group(group, false).await {
            Err(error) if error.reason() == Some(Reason::UnknownGroup) => None,
            described => Some(described?.members.len()),
        };
        let note = match (is_share_group, members) {
            (true, Some(_)) => return Ok(GroupCheck::NameTaken("consumer group")),
            (true, None) => {
                // A change without effect checks the name and the feature level.
                admin.validate_queue_config(group, &[]).await?;
                migration_note(&admin, group).await?
            }
            (false, None) => match admin.describe_queue(group).await {
                Ok(_) => return Ok(GroupCheck::NameTaken("queue")),
                Err(error) if error.is_retriable() => return Err(error.into()),
                Err(_) => None,
            },
            (false, Some(0)) => {
                let source: HashMap<_, _> = offsets
                    .iter()
                    .filter_map(|at| {
                        let positions = resumed.get(&(Arc::clone(&at.topic), at.partition))?;
                        Some((
                            (&*at.topic, at.partition),
                            positions.target_offset_of(at.offset),
                        ))
                    })
                    .collect();
                let target = admin.group_offsets(group, &[]).await?;
                let ahead = target.iter().find(|at| {
                    let offset = source.get(&(&*at.topic, at.partition));
                    offset.is_some_and(|offset| at.offset > Some(*offset))
                });
                ahead.map(|at| format!("{name} has a higher offset for {}/{} in the target, and would not be rewound", at.topic, at.partition))
            }
            (false, Some(_)) => Some(format!(
                "{name} has members in the target, so its offsets would not be copied"
            )),
        };
        Ok(GroupCheck::Accepted(note))
    }

    /// Reports a topic that only the source compacts. Compaction and offset preservation need the
    /// same feature level.
    pub(crate) fn note_compaction(&mut self, name: &Arc<str>, source: &[settings::Setting]) {
        let found = settings::not_compacted(source).filter(|_| !self.preserves_offsets);
        self.differences.add(name, found.into_iter().collect());
    }

    /// Reports a topic whose start offsets differ in the target.
    pub(crate) fn note_offsets(&mut self, name: &Arc<str>, firsts: &[(i32, i64)]) {
        let moved: Vec<_> = firsts.iter().filter(|(_, first)| *first > 0).collect();
        if moved.is_empty() || self.preserves_offsets {
            return;
        }
        let named = moved.iter().take(LISTED_PARTITIONS_MAX);
        let named = named
            .map(|(number, first)| format!("partition {number} begins with {first} in the source"));
        let named: Vec<_> = named.collect();
        let more = match moved.len() > LISTED_PARTITIONS_MAX {
            true => format!(", and {} more", moved.len() - LISTED_PARTITIONS_MAX),
            false => String::new(),
        };
        self.reported_offset_shift = true;
        let found = format!(
            "offsets differ: {}{more}; target partitions begin with 0",
            named.join(", ")
        );
        self.differences.add(name, vec![found]);
    }

    /// Returns the advice on differing offsets, at most once.
    pub(crate) fn offsets_advice(&mut self, view: &SourceMetadata) -> Option<String> {
        let has_gaps = view.topics.contains_key(TRANSACTIONS) && !self.preserves_offsets;
        let reason = match (self.reported_offset_shift, has_gaps) {
            (false, false) => return None,
            (_, true) => "target offsets are lower after transactions and other gaps. ",
            (true, false) => "",
        };
        (!std::mem::replace(&mut self.reported_offset_advice, true))
            .then(|| format!("{reason}{ADVICE}"))
    }
}

pub(crate) fn partition_count_note(target: usize, source: i32) -> Option<String> {
    let source = source as usize;
    match target.cmp(&source) {
        std::cmp::Ordering::Equal => None,
        std::cmp::Ordering::Less => Some(format!("partitions to be added: {}", source - target)),
        std::cmp::Ordering::Greater => Some(format!(
            "the topic has {target} partitions in the target and {source} in the source: new records with the same key may go to a different partition"
        )),
    }
}
