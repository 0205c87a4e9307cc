//! Keeps the target's topics in sync with the source, and resumes partitions from checkpoints.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::{StreamExt, stream};
use timberline_client::v1::{CommittedOffset, DescribeTopicResponse};
use timberline_client::{Admin, Client, ConsumerOptions, Position, Reason, TopicSelection};
use tokio::time::{Instant, sleep, timeout};

use crate::copy::checkpoint;
use crate::deletion_watch::{DeletionWatch, tombstone_retention};
use crate::identity::Comparison;
use crate::partition::{Halt, NOT_A_COPY, Partition, truncated_message};
use crate::plan::partition_count_note;
use crate::positions::Positions;
use crate::settings::{self, MESSAGE_BYTES};
use crate::source::{SourceMetadata, Topic};
use crate::uncheckpointed::UncheckpointedRecords;
use crate::{Error, Mirror};

/// Timeout for reading a batch from the target.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between checks of the source's topic settings.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(60);
/// How long a topic must be missing to count as deleted. A newly started broker may not know all
/// topics.
const DELETED_AFTER: Duration = Duration::from_secs(10);
/// How long a target's end offset must be unchanged to be trusted, because a crashed mirror's
/// writes may still arrive.
const STABLE_PERIOD: Duration = Duration::from_millis(500);
/// The maximum number of checks for unchanged end offsets, and the number of topics checked
/// concurrently.
const STABLE_CHECKS_MAX: u32 = 60;
const CONCURRENT_CHECKS: usize = 16;
/// A topic whose checkpoint is older than this is assumed to have no writes in flight.
const RECENT_CHECKPOINT_AGE: Duration = Duration::from_mins(10);

impl Mirror {
    /// Creates topics that are new in the source and resumes existing copies.
    pub(crate) async fn sync_topics(&mut self, view: &SourceMetadata) -> Result<(), Error> {
        if !self.startup_checks_done {
            self.check_requested_topics(view).await?;
            self.note_omitted_delays(view).await?;
            self.note_size_limit(view).await;
            self.await_stable_ends(&self.recently_copied().await?)
                .await?;
            let deleted = self.deleted_topics(view).await?;
            self.notes.extend(deleted);
            let deleted = self.deleted_offsets(view).await?;
            self.notes.extend(deleted);
            self.startup_checks_done = true;
        }
        self.drop_stale_partitions(view).await?;
        let (mut is_any_new, mut is_away) = (false, false);
        for (name, topic) in &view.topics {
            let keys = (0..topic.leaders.len() as i32).map(|number| (Arc::clone(name), number));
            let keys: Vec<_> = keys.collect();
            let is_known = |key: &(Arc<str>, i32)| {
                self.partitions.contains_key(key) || self.abandoned.contains_key(key)
            };
            if !self.options.includes(name, topic.is_internal) || keys.iter().all(is_known) {
                continue;
            }
            if !is_away {
                match self.start_topic(name, topic).await {
                    // Topics already being copied are unaffected.
                    Err(error) if error.is_retriable() && !error.is_denial() => {
                        tracing::warn!(%name, %error, "could not start copying a topic; will retry");
                        is_away = true;
                    }
                    Err(error) => {
                        let reason = format!("{name} is not copied: {}", error.cause());
                        self.notes.push(reason.clone());
                        let new = keys
                            .iter()
                            .filter(|key| !self.partitions.contains_key(*key));
                        let left = new.map(|key| (key.clone(), reason.clone()));
                        self.abandoned.extend(left);
                    }
                    Ok(is_new) => is_any_new |= is_new,
                }
            }
            for key in keys {
                match self.partitions.contains_key(&key) || self.abandoned.contains_key(&key) {
                    true => self.not_started.remove(&key),
                    false => self.not_started.insert(key),
                };
            }
        }
        if self.settings_fetched_at.elapsed() >= SETTINGS_INTERVAL {
            self.sync_settings(view).await?;
            self.keep_ages().await?;
            self.settings_fetched_at = Instant::now();
        }
        self.notes.extend(self.differences.take());
        if self.reported_offset_shift {
            let advice = self.offsets_advice(view);
            self.notes.extend(advice);
        }
        let admin = self.client.admin();
        match is_any_new {
            true => checkpoint(&mut self.partitions, &admin, &self.checkpoint_group).await,
            false => Ok(()),
        }
    }

    /// Applies the last changes of the source's settings, which a later run would not apply.
    pub(crate) async fn sync_final_settings(&mut self, view: &SourceMetadata) -> Result<(), Error> {
        self.note_omitted_delays(view).await?;
        self.sync_settings(view).await?;
        self.keep_ages().await?;
        self.notes.extend(self.differences.take());
        Ok(())
    }

    async fn note_omitted_delays(&mut self, view: &SourceMetadata) -> Result<(), Error> {
        let omitted = BTreeSet::from_iter(self.omitted_delays(view).await?);
        self.notes
            .extend(omitted.difference(&self.reported_omissions).cloned());
        self.reported_omissions = omitted;
        Ok(())
    }

    /// Applies source settings that changed since the last check.
    async fn sync_settings(&mut self, view: &SourceMetadata) -> Result<(), Error> {
        self.settings
            .retain(|name, _| view.topics.contains_key(name));
        let admin = self.client.admin();
        for (name, known) in &mut self.settings {
            let now = match self.source.settings(name).await {
                Err(error) if error.is_denial() => {
                    let note = format!("changes of its settings are not copied: {error}");
                    self.differences.add(name, vec![note]);
                    continue;
                }
                // The topic may have been deleted.
                Err(Error::Rejected { .. }) => continue,
                now => now?,
            };
            // The source may have become a delay topic while no mirror was running.
            let becomes_delay_topic = settings::sets_target(known, &now)
                && (!settings::is_delay_topic(known) || !has_target(&admin, name).await?);
            let keys = (Arc::clone(name), 0)..=(Arc::clone(name), i32::MAX);
            if becomes_delay_topic {
                let is_renumbered = self
                    .partitions
                    .range(keys.clone())
                    .any(|(_, at)| !at.positions.preserves_offsets);
                if is_renumbered || self.abandoned.keys().any(|key| keys.contains(key)) {
                    for (_, partition) in self.partitions.range_mut(keys) {
                        partition.halted =
                            Some(Halt::Permanent(settings::NEEDS_OFFSETS.to_owned()));
                    }
                    continue;
                }
            }
            let mut notes = settings::change(&admin, name, known, &now).await?;
            if becomes_delay_topic {
                let ranges =
                    HashMap::<_, _>::from_iter(self.source.ranges(name, &view.topics[name]).await);
                for copy in admin.describe_topic(name).await?.partitions {
                    if let Some(partition) =
                        self.partitions.get_mut(&(Arc::clone(name), copy.partition))
                        && ranges.get(&copy.partition).is_some_and(|range| {
                            partition.positions.target_offset_of(range.start)
                                < copy.log_start_offset
                        })
                    {
                        partition.halted =
                            Some(Halt::Permanent(settings::LACKS_WAITING.to_owned()));
                    }
                }
            }
            if *known != now {
                let target = match admin.describe_config(name).await {
                    Err(error) if error.is_retriable() => return Err(error.into()),
                    described => described.unwrap_or_default(),
                };
                let risks = |source: &[settings::Setting]| {
                    let defaults = settings::shorter_defaults(source, &target).into_iter();
                    defaults.chain(settings::caveats(source))
                };
                let reported = Vec::from_iter(risks(known));
                notes.extend(risks(&now).filter(|risk| !reported.contains(risk)));
            }
            self.differences.add(name, notes);
            *known = now;
        }
        Ok(())
    }

    /// Checks that the requested topics exist in the source.
    pub(crate) async fn check_requested_topics(
        &mut self,
        view: &SourceMetadata,
    ) -> Result<(), Error> {
        let has_pattern = self.options.topics.iter().any(|named| named.contains('*'));
        if (has_pattern || self.options.topics.is_empty()) && self.source.may_hide_topics().await? {
            if !has_pattern {
                return Err(Error::HiddenTopics);
            }
            let note = "patterns match only the topics that the source's ACLs show to this user";
            self.notes.push(note.to_owned());
        }
        for pattern in &self.options.exclude {
            let mut names = view.topics.keys();
            if !names.any(|name| crate::options::matches_pattern(pattern, name)) {
                let note = format!("there is no topic {pattern} to exclude");
                self.notes.push(note);
            }
        }
        for named in &self.options.topics {
            let mut names = view.topics.keys();
            if !names.any(|name| crate::options::matches_pattern(named, name)) {
                let topic = named.clone();
                return Err(Error::NoTopic { topic });
            }
        }
        Ok(())
    }

    /// Drops the state of deleted, recreated and temporarily halted partitions. Those still in the
    /// source are then resumed.
    async fn drop_stale_partitions(&mut self, view: &SourceMetadata) -> Result<(), Error> {
        let is_in_source = |(name, number): &(Arc<str>, i32)| view.has(name, *number);
        self.not_started.retain(is_in_source);
        self.abandoned.retain(|key, _| is_in_source(key));
        for item in self.partitions.values_mut() {
            let id = view.topics.get(&item.topic).map_or(0, |topic| topic.id);
            if id != 0 && id != item.positions.topic_id {
                item.halted = Some(Halt::Temporary("the topic was recreated".to_owned()));
            }
        }
        let (mut deleted, mut restarted) = (Vec::new(), BTreeSet::new());
        for (key, item) in &self.partitions {
            if !is_in_source(key) {
                let since = self.missing.entry(key.clone());
                if since.or_insert_with(Instant::now).elapsed() >= DELETED_AFTER {
                    deleted.push(key.clone());
                    let location = format!("{}/{}", key.0, key.1);
                    self.notes.push(format!(
                        "{location} was deleted in the source; its copy is kept"
                    ));
                }
                continue;
            }
            self.missing.remove(key);
            if let (Some(Halt::Temporary(why)), true) = (&item.halted, item.all_writes_completed())
            {
                tracing::warn!(topic = %key.0, partition = key.1, why, "restarting the copy of a partition");
                deleted.push(key.clone());
                restarted.insert(key.0.to_string());
            }
        }
        for key in deleted {
            self.missing.remove(&key);
            if let Some(mut item) = self.partitions.remove(&key) {
                self.notes.extend(item.take_notes());
                self.retired_counts.add(&item);
            }
        }
        self.await_stable_ends(&restarted).await
    }

    /// Ensures that the target topic exists and starts copying its available partitions. Returns
    /// whether copying started for any partition.
    async fn start_topic(&mut self, name: &Arc<str>, topic: &Topic) -> Result<bool, Error> {
        let count = topic.leaders.len() as i32;
        let mut target_topic = self.ensure_topic(name, topic).await?;
        target_topic
            .partitions
            .retain(|state| state.partition < count);
        self.start_partitions(name, topic, target_topic).await
    }

    /// Creates or expands the target topic to match the source, and describes it.
    async fn ensure_topic(
        &mut self,
        name: &Arc<str>,
        topic: &Topic,
    ) -> Result<DescribeTopicResponse, Error> {
        let admin = self.client.admin();
        let count = topic.leaders.len() as i32;
        let is_new = !self.settings.contains_key(name);
        match admin.describe_topic(name).await {
            Ok(mut target_topic) => {
                if (target_topic.topic().partitions.len() as i32) < count {
                    admin.add_partitions(name, count, false).await?;
                    target_topic = admin.describe_topic(name).await?;
                }
                // A topic that was recreated during this run can have fewer partitions.
                let note = partition_count_note(target_topic.topic().partitions.len(), count);
                self.differences.add(name, Vec::from_iter(note));
                if is_new {
                    let source_settings = self.source.settings(name).await?;
                    let differences = settings::differences(&source_settings, &target_topic.config);
                    self.differences.add(name, differences);
                    let mut risks =
                        settings::shorter_defaults(&source_settings, &target_topic.config);
                    risks.extend(settings::alterations(&target_topic.config));
                    risks.extend(settings::caveats(&source_settings));
                    self.differences.add(name, risks);
                    self.note_compaction(name, &source_settings);
                    self.settings.insert(Arc::clone(name), source_settings);
                }
                Ok(target_topic)
            }
            Err(error) if error.reason() == Some(Reason::UnknownTopic) => {
                let source_settings = self.source.settings(name).await?;
                let notes = settings::create(&admin, name, count, &source_settings).await?;
                self.differences.add(name, notes);
                let ranges = self.source.ranges(name, topic).await.into_iter();
                let firsts: Vec<_> = ranges
                    .map(|(number, range)| (number, range.start))
                    .collect();
                self.note_offsets(name, &firsts);
                self.note_compaction(name, &source_settings);
                let created = admin.describe_topic(name).await?;
                let mut risks = settings::shorter_defaults(&source_settings, &created.config);
                risks.extend(settings::caveats(&source_settings));
                self.differences.add(name, risks);
                self.settings.insert(Arc::clone(name), source_settings);
                Ok(created)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Starts or resumes copying the partitions that have a leader in the target. Returns whether
    /// there were any such partitions.
    async fn start_partitions(
        &mut self,
        name: &Arc<str>,
        topic: &Topic,
        target_topic: DescribeTopicResponse,
    ) -> Result<bool, Error> {
        let topic_id = topic.id;
        let stored = self.checkpoints(&[TopicSelection::all(&**name)]).await?;
        let stored_at: HashMap<_, _> = stored
            .iter()
            .map(|item| (item.partition, item.committed_at_ms))
            .collect();
        let texts = stored
            .into_iter()
            .map(|item| (item.partition, item.metadata));
        let stored: HashMap<i32, String> = texts.collect();
        let value = |key: &str| {
            let entry = target_topic.config.iter().find(|item| item.key == key);
            entry.map(|item| item.value.as_str())
        };
        let has_times = value("message.timestamp.type") != Some("LogAppendTime");
        let bytes_max = value(MESSAGE_BYTES).and_then(|value| value.parse().ok());
        // The known settings may be those of an earlier topic with this name.
        let source_settings = self.source.settings(name).await?;
        let is_delay_topic = settings::is_delay_topic(&source_settings);
        let is_compacted = tombstone_retention(&source_settings).is_some();
        let mut is_any_new = false;
        for state in &target_topic.partitions {
            let key = (Arc::clone(name), state.partition);
            if self.partitions.contains_key(&key) || self.abandoned.contains_key(&key) {
                continue;
            }
            let known = stored.get(&state.partition);
            let known = known.and_then(|text| Positions::from_text(text));
            let end = state.high_watermark;
            let mut positions = match known {
                Some(positions) => positions,
                None if end == 0 && self.preserves_offsets => {
                    Positions::preserving_offsets(topic_id)
                }
                None if end == 0 => Positions::begin(topic_id, 0),
                None => {
                    let reason = format!("{name}/{} is not copied: {NOT_A_COPY}", state.partition);
                    self.notes.push(reason.clone());
                    self.abandoned.insert(key, reason);
                    continue;
                }
            };
            let mut is_other = ![0, topic_id].contains(&positions.topic_id) && topic_id != 0;
            if topic_id == 0 && positions.has_copied_records() {
                let leader = topic.leaders[state.partition as usize];
                let location = (name, state.partition, leader);
                let range = state.log_start_offset..end;
                match self.identify(location, &positions, range).await? {
                    Comparison::Same => {}
                    Comparison::Recreated => is_other = true,
                    Comparison::Truncated => {
                        let reason = truncated_message(positions.source);
                        let reason = format!(
                            "{name}/{} is no longer being copied: {reason}",
                            state.partition
                        );
                        self.notes.push(reason.clone());
                        self.abandoned.insert(key, reason);
                        continue;
                    }
                }
            }
            if (is_other || !positions.preserves_offsets) && is_delay_topic {
                let reason = format!(
                    "{name}/{} is not copied: {}",
                    state.partition,
                    settings::NEEDS_OFFSETS
                );
                self.notes.push(reason.clone());
                self.abandoned.insert(key, reason);
                continue;
            }
            if is_other {
                self.notes.push(format!(
                    "{name}/{} was recreated in the source: its new records are appended after the old ones, starting at offset {end}",
                    state.partition
                ));
                positions = Positions::begin(topic_id, end);
            }
            positions.topic_id = topic_id;
            if positions.preserves_offsets && end < positions.target {
                // The target partition was truncated.
                (positions.source, positions.target) = (end, end);
            }
            let written = match end > positions.target {
                true => {
                    let mut written = UncheckpointedRecords::new(positions.target, end, has_times);
                    (written.rejects_extra, written.rejects_missing) =
                        (!is_compacted, is_delay_topic);
                    let from = positions.target.max(state.log_start_offset);
                    let read = read(&self.client, name, state.partition, from, written).await?;
                    if read.is_none() {
                        continue;
                    }
                    read
                }
                false => None,
            };
            let bytes_max = bytes_max.unwrap_or(usize::MAX);
            let mut partition = Partition::new(
                key.clone(),
                target_topic.topic().id(),
                positions,
                written,
                bytes_max,
            );
            let settings = self.settings.get(name).map_or(&[][..], Vec::as_slice);
            partition.deletions = DeletionWatch::new(
                settings,
                stored_at.get(&state.partition).copied().flatten(),
                state.log_start_offset,
            );
            self.partitions.insert(key, partition);
            is_any_new = true;
        }
        Ok(is_any_new)
    }

    /// Fetches the stored checkpoints, for all topics if `wanted` is empty.
    pub(crate) async fn checkpoints(
        &self,
        wanted: &[TopicSelection],
    ) -> Result<Vec<CommittedOffset>, Error> {
        match self
            .client
            .admin()
            .group_offsets(&self.checkpoint_group, wanted)
            .await
        {
            // No checkpoint has been stored yet.
            Err(error) if error.reason() == Some(Reason::UnknownGroup) => Ok(Vec::new()),
            found => Ok(found?),
        }
    }

    /// Returns the topics with a recent checkpoint.
    async fn recently_copied(&self) -> Result<BTreeSet<String>, Error> {
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH);
        let recent_ms = now_ms
            .unwrap_or_default()
            .saturating_sub(RECENT_CHECKPOINT_AGE);
        let recent_ms = recent_ms.as_millis() as i64;
        let mut recent = self.checkpoints(&[]).await?;
        // Skip deleted topics, which have no name, and unselected topics, which may already have
        // their own producers.
        recent.retain(|item| {
            let takes = !item.topic.is_empty() && self.options.includes(&item.topic, false);
            takes && item.committed_at_ms >= Some(recent_ms)
        });
        Ok(recent.into_iter().map(|item| item.topic).collect())
    }

    /// Waits until these topics do not grow any more.
    async fn await_stable_ends(&self, topics: &BTreeSet<String>) -> Result<(), Error> {
        let admin = self.client.admin();
        let mut ends = Vec::new();
        for _ in 0..STABLE_CHECKS_MAX {
            let requests = topics.iter().map(|topic| admin.describe_topic(topic));
            let responses = stream::iter(requests).buffered(CONCURRENT_CHECKS);
            let responses: Vec<_> = responses.collect().await;
            let states = responses
                .into_iter()
                .flatten()
                .flat_map(|item| item.partitions);
            let now: Vec<_> = states.map(|item| item.high_watermark).collect();
            if now == ends || self.stop.load(Ordering::Relaxed) {
                break;
            }
            ends = now;
            sleep(STABLE_PERIOD).await;
        }
        Ok(())
    }
}

/// Whether a copy is known to be a delay topic.
async fn has_target(admin: &Admin, topic: &str) -> Result<bool, Error> {
    let entries = match admin.describe_config(topic).await {
        Err(error) if error.is_retriable() => return Err(error.into()),
        described => described.unwrap_or_default(),
    };
    Ok(entries
        .iter()
        .any(|entry| entry.key == settings::TARGET && !entry.value.is_empty()))
}

/// Reads the target's records starting at `from`. Returns `None` on a timeout, such as after losing
/// the leader.
async fn read(
    client: &Client,
    topic: &str,
    partition: i32,
    mut from: i64,
    mut written: UncheckpointedRecords,
) -> Result<Option<UncheckpointedRecords>, Error> {
    let mut consumer = client
        .consumer(ConsumerOptions::default().include_withheld(true))
        .await?;
    consumer
        .assign(topic, partition, Position::Offset(from))
        .await?;
    while from < written.end() {
        let Ok(batch) = timeout(READ_TIMEOUT, consumer.recv_batch()).await else {
            return Ok(None);
        };
        let batch = batch?;
        for record in batch.records() {
            let record = record?;
            written.add(
                record.offset,
                record.key.as_ref(),
                record.value.as_ref(),
                record.timestamp_ms,
            );
        }
        from = batch.next_offset();
    }
    Ok(Some(written))
}
