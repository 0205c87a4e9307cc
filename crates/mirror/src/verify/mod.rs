//! Compares the copy with the source, without writing to either: records, start and end offsets,
//! and group offsets.

mod readers;
mod records;
mod retention;

use std::collections::{BTreeSet, HashMap};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use timberline_client::Reason;
use timberline_client::v1::DescribeTopicResponse;
use timberline_kafka::Code;

use self::readers::Readers;
use self::retention::Retention;
use crate::deletion_watch::tombstone_retention;
use crate::groups::is_checkpoint_group;
use crate::labels::group_label;
use crate::positions::Positions;
use crate::queues;
use crate::settings::{NEEDS_OFFSETS, Setting, has_delays, is_delay_topic, shorter_defaults};
use crate::source::Group;
use crate::source::Topic;
use crate::{Error, Mirror};

/// The progress or result of a comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verification {
    /// The number of partitions to compare.
    pub partitions: usize,
    /// The number of partitions compared so far.
    pub partitions_done: usize,
    /// The number of source records read.
    pub records: u64,
    /// The number of groups compared.
    pub groups: usize,
    /// What differs or could not be compared: a few entries per partition, and one per group.
    pub differences: Vec<String>,
    /// How many of those entries say that something could not be compared.
    pub uncompared: usize,
    /// Observations that do not make the copy wrong.
    pub notes: Vec<String>,
}

/// How often a partition is read if retention deletes its first records meanwhile.
const ATTEMPTS_MAX: usize = 5;

/// The state of a comparison.
struct Run<'a> {
    result: Verification,
    report: &'a mut dyn FnMut(&Verification),
    /// The offset mappings of partitions whose records were renumbered.
    renumbered: HashMap<(Arc<str>, i32), Positions>,
}

/// Whether a cluster no longer has the offset that was to be read.
fn is_out_of_range(error: &Error) -> bool {
    match error {
        Error::Rejected { code, .. } => *code == Some(Code::OffsetOutOfRange),
        Error::Target(error) => matches!(error, timberline_client::Error::OffsetOutOfRange { .. }),
        _ => false,
    }
}

impl Mirror {
    /// Compares both clusters, calling `report` after each fetch. Anything written meanwhile
    /// appears as a difference.
    ///
    /// # Errors
    /// A cluster cannot be reached, or a requested topic does not exist.
    pub async fn verify(
        &mut self,
        mut report: impl FnMut(&Verification),
    ) -> Result<Verification, Error> {
        let mut view = self.source.fetch_metadata().await?;
        self.check_requested_topics(&view).await?;
        let notes = self.omitted_delays(&view).await?;
        view.topics
            .retain(|name, topic| self.options.includes(name, topic.is_internal));
        let renumbered = self
            .checkpoints(&[])
            .await?
            .into_iter()
            .filter_map(|checkpoint| {
                let positions = Positions::from_text(&checkpoint.metadata)
                    .filter(|positions| !positions.preserves_offsets)?;
                Some(((checkpoint.topic.into(), checkpoint.partition), positions))
            });
        let mut run = Run {
            result: Verification {
                notes,
                ..Verification::default()
            },
            report: &mut report,
            renumbered: renumbered.collect(),
        };
        run.result.partitions = view.topics.values().map(|topic| topic.leaders.len()).sum();
        for (name, topic) in &view.topics {
            let done = run.result.partitions_done + topic.leaders.len();
            if let Err(error) = self.verify_topic(name, topic, &mut run).await {
                run.result.uncompared += 1;
                run.result
                    .differences
                    .push(format!("{name} could not be compared: {}", error.cause()));
            }
            run.result.partitions_done = done;
        }
        let (groups, incomplete) = self.source.groups().await?;
        for group in groups {
            let is_mirrored = |topic: &str| view.topics.contains_key(topic);
            let difference = self.verify_group(&group, is_mirrored, &mut run).await;
            run.result.uncompared += usize::from(difference.is_err());
            let failed = |error: Error| {
                Some(format!(
                    "{} could not be compared: {}",
                    group_label(&group.name),
                    error.cause()
                ))
            };
            run.result
                .differences
                .extend(difference.unwrap_or_else(failed));
        }
        let differences = &mut run.result.differences;
        differences.extend(incomplete);
        differences.extend(self.deleted_topics(&view).await?);
        differences.extend(self.deleted_offsets(&view).await?);
        Ok(run.result)
    }

    async fn verify_topic(
        &mut self,
        name: &Arc<str>,
        topic: &Topic,
        run: &mut Run<'_>,
    ) -> Result<(), Error> {
        let mut target = match self.client.admin().describe_topic(name).await {
            Err(error) if error.reason() == Some(Reason::UnknownTopic) => {
                run.result
                    .differences
                    .push(format!("{name} does not exist in the target"));
                return Ok(());
            }
            target => target?,
        };
        let (in_source, in_target) = (topic.leaders.len(), target.topic().partitions.len());
        if in_source != in_target {
            run.result.differences.push(format!("{name}: the partition count is {in_source} in the source and {in_target} in the target"));
        }
        let settings = self.source.settings(name).await?;
        let risks = shorter_defaults(&settings, &target.config);
        (run.result.notes).extend(risks.iter().map(|text| format!("{name}: {text}")));
        for (number, &leader) in (0..in_target as i32).zip(&topic.leaders) {
            let (mut attempt, records) = (1, run.result.records);
            let found = loop {
                let location = (name, number, leader);
                match self
                    .verify_partition(location, &settings, &target, run)
                    .await
                {
                    Err(error) if is_out_of_range(&error) && attempt < ATTEMPTS_MAX => {
                        (attempt, run.result.records) = (attempt + 1, records);
                        target = self.client.admin().describe_topic(name).await?;
                    }
                    Err(error) if is_out_of_range(&error) => {
                        break Err(Error::Unreadable("retention deleted its first records during every attempt; raise the retention in both clusters, and expect differences for the records that only one has deleted by then".to_owned()));
                    }
                    found => break found,
                }
            };
            run.result.uncompared += usize::from(found.is_err());
            let found = found
                .unwrap_or_else(|error| vec![format!("could not be compared: {}", error.cause())]);
            run.result
                .differences
                .extend(found.iter().map(|text| format!("{name}/{number}: {text}")));
            run.result.partitions_done += 1;
            (run.report)(&run.result);
        }
        Ok(())
    }

    async fn verify_partition(
        &mut self,
        (topic, number, leader): (&Arc<str>, i32, i32),
        settings: &[Setting],
        described: &DescribeTopicResponse,
        run: &mut Run<'_>,
    ) -> Result<Vec<String>, Error> {
        let state = (described.partitions.iter()).find(|state| state.partition == number);
        let state =
            state.ok_or_else(|| Error::Unreadable("it has no leader in the target".to_owned()))?;
        let (target, mut found) = (state.log_start_offset..state.high_watermark, Vec::new());
        let end = self.source.high_watermark((topic, number), leader).await?;
        let source = self.source.range(topic, number, leader).await?;
        if source.end < end {
            found.push(format!(
                "an open transaction in the source hides offsets {} to {}",
                source.end,
                end - 1
            ));
        }
        let mapping = run.renumbered.get(&(Arc::clone(topic), number));
        let same_offsets = self.preserves_offsets && mapping.is_none();
        if !same_offsets && is_delay_topic(settings) {
            return Ok(vec![NEEDS_OFFSETS.to_owned()]);
        }
        let describe = |name, source: i64, target: i64| {
            (same_offsets && source != target).then(|| {
                format!("the {name} offset is {source} in the source and {target} in the target")
            })
        };
        found.extend(describe("end", source.end, target.end));
        let is_compacted = tombstone_retention(settings).is_some();
        // Compaction moves the start past superseded records. The keys show what is missing.
        let starts = describe("start", source.start, target.start).filter(|_| !is_compacted);
        // A delay topic deletes only delivered records; see `Deleted::delivered_below`. With a delay
        // by topic, retention counts from the append, which the timestamps do not show.
        let of_source = match has_delays(settings) {
            true => Retention::default(),
            false => Retention::of(|key| {
                (settings.iter().find(|item| item.key == key)).map(|item| &item.value)
            }),
        };
        let copy_start = match mapping {
            Some(mapping) => {
                let candidates = mapping.source_offsets_of(target.start);
                let ranges = [source.clone(), target.clone()];
                self.find_copy_start((topic, number, leader), candidates, ranges)
                    .await?
            }
            None if same_offsets => target.start,
            None => 0,
        };
        // Only the source's retention excuses a record, also one that the target has deleted.
        // The same records can be larger in the target, so they must fill the limit in both.
        let mut size = u64::try_from(state.size_bytes).ok();
        if let Some(limit) = of_source.bytes_max.filter(|_| copy_start > source.start) {
            let kept = copy_start..source.end;
            let kept = self
                .source
                .size(leader, (topic, number), kept, limit)
                .await?;
            // The target's frames and batches differ a little even with the same compression.
            let kept = kept.saturating_add(kept / 10);
            // A source below its limit deletes nothing, whatever that margin.
            let whole = (self.source)
                .size(leader, (topic, number), source.clone(), limit)
                .await?;
            let kept = kept.min(whole);
            size = Some(size.map_or(kept, |size| size.min(kept)));
        }
        let only_in_source = of_source.before(copy_start, size);
        let source_start = mapping.map_or(source.start, |at| at.target_offset_of(source.start));
        let mut only_in_target = of_source.before(source_start, None);
        if is_delay_topic(settings) && source_start > target.start {
            let delays = self.client.admin().describe_delays(topic, 0).await?;
            let copy = delays.partitions.iter().find(|at| at.partition == number);
            only_in_target.delivered_below = copy.and_then(|at| at.start_offset).unwrap_or(0);
        }
        let before = run.result.records;
        let mut progress = |records| {
            run.result.records = before + records;
            (run.report)(&run.result);
        };
        let mut readers = Readers::new(
            (&mut self.source, leader),
            &self.client,
            (topic, number),
            [(source, only_in_source), (target, only_in_target)],
            &mut progress,
        );
        if is_compacted {
            readers.read_excused_as_tombstones();
        }
        found.extend(match is_compacted {
            true => records::compare_latest(&mut readers, same_offsets, records::KEYS_MAX).await?,
            false => records::compare_all(&mut readers, same_offsets, copy_start).await?,
        });
        for (deleted, cluster) in readers.into_deleted().iter().zip(["target", "source"]) {
            found.extend(starts.clone().filter(|_| deleted.has_others));
            let has_extra = deleted.has_others && *cluster == *"source";
            if has_extra && is_delay_topic(settings) {
                run.result.notes.push(format!("{topic}/{number}: the copy may deliver records that were cancelled in the source; trim it to offset {source_start}"));
            } else if has_extra && has_delays(settings) {
                run.result.notes.push(format!("{topic}/{number}: the copy may deliver records that retention or a trim has deleted in the source; trim it to offset {source_start}"));
            } else if has_extra && !is_compacted {
                run.result.notes.push(format!(
                    "{topic}/{number}: the source has deleted records that the target still has, by a trim, under an earlier retention limit or with an earlier topic of this name. They count as differences, but do not show that the copy is damaged"
                ));
            }
            if deleted.expired > 0 {
                let cause = match is_delay_topic(settings) {
                    true => "they no longer wait, and are deleted",
                    false => "retention has deleted them",
                };
                run.result.notes.push(format!(
                    "{topic}/{number}: records not compared, because {cause} in the {cluster}: {}",
                    deleted.expired
                ));
            }
        }
        Ok(found)
    }

    /// The source offset of a renumbered copy's first record, found by its content if there are
    /// several candidates.
    async fn find_copy_start(
        &mut self,
        (topic, number, leader): (&Arc<str>, i32, i32),
        candidates: RangeInclusive<i64>,
        [source, target]: [Range<i64>; 2],
    ) -> Result<i64, Error> {
        let (first, last) = candidates.into_inner();
        if first == last {
            return Ok(first);
        }
        let searched = first.max(source.start)..source.end.min(last + 1);
        let ranges = [searched, target].map(|range| (range, Retention::default().before(0, None)));
        let mut ignore = |_| {};
        let source = (&mut self.source, leader);
        let mut readers = Readers::new(source, &self.client, (topic, number), ranges, &mut ignore);
        Ok(records::find_first_copied(&mut readers)
            .await?
            .unwrap_or(first))
    }

    /// A group's committed offsets or start offsets in the target.
    async fn target_offsets(&self, group: &Group) -> Result<HashMap<(String, i32), i64>, Error> {
        let admin = self.client.admin();
        if group.is_share_group {
            let queue = queues::describe(&admin, &group.name).await?;
            let partitions = queue.into_iter().flat_map(|queue| queue.partitions);
            return Ok(partitions
                .map(|at| ((at.topic, at.partition), at.start_offset))
                .collect());
        }
        let committed = match admin.group_offsets(&group.name, &[]).await {
            Err(error) if error.reason() == Some(Reason::UnknownGroup) => Vec::new(),
            offsets => offsets?,
        };
        let entries = committed
            .into_iter()
            .filter_map(|at| Some(((at.topic, at.partition), at.offset?)));
        Ok(entries.collect())
    }

    async fn verify_group(
        &mut self,
        listed: &Group,
        is_mirrored: impl Fn(&str) -> bool,
        run: &mut Run<'_>,
    ) -> Result<Option<String>, Error> {
        let (group, mut source) = (&listed.name, self.source.positions(listed).await?);
        source.retain(|committed| is_mirrored(&committed.topic) && committed.offset >= 0);
        if source.is_empty() || is_checkpoint_group(group, &source) {
            return Ok(None);
        }
        run.result.groups += 1;
        let target = self.target_offsets(listed).await?;
        // Unlike a committed offset, a queue's start offset cannot be below the start of the log.
        let mut log_starts = HashMap::new();
        let topics = BTreeSet::from_iter(target.keys().map(|(topic, _)| topic.as_str()));
        for topic in topics.into_iter().filter(|_| listed.is_share_group) {
            for state in self.client.admin().describe_topic(topic).await?.partitions {
                log_starts.insert((topic, state.partition), state.log_start_offset);
            }
        }
        let mut differences = source.iter().filter_map(|committed| {
            let (topic, number) = (&committed.topic, committed.partition);
            let mapping = run.renumbered.get(&(Arc::clone(topic), number));
            let expected = mapping.map_or(committed.offset, |positions| {
                positions.target_offset_of(committed.offset)
            });
            let floor = log_starts.get(&(&**topic, number)).copied().unwrap_or(0);
            match target.get(&(topic.to_string(), number)) {
                Some(&offset) if offset.max(floor) == expected.max(floor) => None,
                Some(offset) => Some(format!(
                    "is at offset {offset} of {topic}/{number} in the target instead of {expected}"
                )),
                None => Some(format!(
                    "has no offset for {topic}/{number} in the target, instead of {expected}"
                )),
            }
        });
        // The mirror leaves a used queue alone, so its operator needs every offset.
        if listed.is_share_group {
            let all = Vec::from_iter(differences).join("; ");
            return Ok((!all.is_empty()).then(|| format!("{} {all}", group_label(group))));
        }
        Ok(differences.next().map(|first| match differences.count() {
            0 => format!("{} {first}", group_label(group)),
            more => format!(
                "{} {first}; other partitions that differ: {more}",
                group_label(group)
            ),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_that_the_targets_retention_overtook_is_repeated() {
        let error = timberline_client::Error::OffsetOutOfRange {
            topic: "t".into(),
            partition: 0,
            offset: 0,
            log_start: 1,
            high_watermark: 2,
        };
        assert!(is_out_of_range(&error.into()));
    }
}
