//! Copies the settings and start offsets of share groups. Records that the source finished after a
//! start offset are delivered again.

use std::collections::BTreeMap;
use std::sync::Arc;

use timberline_client::v1::DescribeQueueResponse;
use timberline_client::{
    Admin, ConfigChange, ConfigSource, DEAD_LETTER_TOPIC, Error as ClientError, Reason,
    ResetTarget, ResetTo,
};

use crate::Error;
use crate::commit::limited;
use crate::labels::group_label;
use crate::partition::Partition;
use crate::settings::Origin;
use crate::source::Source;

/// What was last copied for a group.
#[derive(Default)]
pub(crate) struct CopiedQueue {
    settings: BTreeMap<String, String>,
    targets: Vec<ResetTarget>,
    /// The group has consumed in the target, and is left unchanged from then on.
    has_migrated: bool,
    /// Whether its dead-letter topic was being copied at the last pass.
    has_dead_letter_copy: bool,
}

/// The queue in the target, if it exists.
pub(crate) async fn describe(
    admin: &Admin,
    group: &str,
) -> Result<Option<DescribeQueueResponse>, ClientError> {
    match admin.describe_queue(group).await {
        Err(error) if error.reason() == Some(Reason::UnknownGroup) => Ok(None),
        described => described.map(Some),
    }
}

fn has_consumed(queue: &DescribeQueueResponse) -> bool {
    let mut partitions = queue.partitions.iter();
    queue.workers > 0
        || partitions.any(|at| {
            let finished = at.totals().accepted
                + at.totals().dead_lettered
                + at.totals().dropped
                + at.totals().discarded;
            finished + at.locked + at.retrying + at.dead_letters_pending > 0
        })
}

/// The note for a queue that is no longer copied, because workers have used it in the target.
pub(crate) async fn migration_note(
    admin: &Admin,
    group: &str,
) -> Result<Option<String>, ClientError> {
    let used = describe(admin, group).await?.filter(has_consumed);
    Ok(used.map(|_| format!("{} has been used in the target, so its positions and settings are no longer copied. For a topic that has yet to move, --verify shows the offsets for `timberline queue reset QUEUE --topic TOPIC --partition N --to OFFSET`", group_label(group))))
}

impl CopiedQueue {
    /// Starts over if the queue no longer exists in the target.
    pub(crate) async fn forget_if_deleted(
        &mut self,
        admin: &Admin,
        group: &str,
    ) -> Result<(), ClientError> {
        let has_existed = self.has_migrated || !self.targets.is_empty();
        if has_existed
            && limited("describing a queue", describe(admin, group))
                .await?
                .is_none()
        {
            *self = CopiedQueue::default();
        }
        Ok(())
    }

    /// Copies one group, and returns whether it reads a mirrored topic. Settings that
    /// the target rejects are added to `notes`.
    pub(crate) async fn sync(
        &mut self,
        (source, admin): (&mut Source, &Admin),
        group: &str,
        partitions: &BTreeMap<(Arc<str>, i32), Partition>,
        notes: &mut Vec<String>,
    ) -> Result<bool, Error> {
        let (mut targets, mut is_mirrored) = (Vec::new(), false);
        for start in source.start_offsets(group).await? {
            let Some(partition) = partitions.get(&(Arc::clone(&start.topic), start.partition))
            else {
                continue;
            };
            is_mirrored = true;
            // Do not pass records that may not be written yet.
            if !partition.has_overdue_writes && partition.halted.is_none() {
                targets.push(ResetTarget {
                    topic: start.topic.to_string(),
                    partitions: vec![start.partition],
                    to: match start.offset {
                        // Kafka reports no start offset before the first acknowledgement.
                        ..0 => ResetTo::Earliest,
                        offset => ResetTo::Offset(partition.positions.target_offset_of(offset)),
                    },
                });
            }
        }
        if targets.is_empty() || self.has_migrated {
            return Ok(is_mirrored);
        }
        let explicit = source.group_settings(group).await?.into_iter();
        let explicit = explicit.filter(|setting| setting.origin == Origin::Topic);
        let settings: BTreeMap<_, _> = explicit
            .map(|setting| (setting.key, setting.value))
            .collect();
        // The target rejects a dead-letter topic until that exists, so set it again then.
        let has_copy = settings
            .get(DEAD_LETTER_TOPIC)
            .is_some_and(|name| partitions.contains_key(&(name.as_str().into(), 0)));
        if has_copy && !self.has_dead_letter_copy {
            self.settings.remove(DEAD_LETTER_TOPIC);
        }
        self.has_dead_letter_copy = has_copy;
        if (&targets, &settings) == (&self.targets, &self.settings) {
            return Ok(true);
        }
        if let Some(note) = migration_note(admin, group).await? {
            self.has_migrated = true;
            notes.push(note);
        } else {
            self.copy_offsets(admin, group, targets, notes).await?;
            self.copy_settings(admin, group, settings, notes).await?;
        }
        Ok(true)
    }

    async fn copy_offsets(
        &mut self,
        admin: &Admin,
        group: &str,
        targets: Vec<ResetTarget>,
        notes: &mut Vec<String>,
    ) -> Result<(), Error> {
        let (mut overtaken, mut rejection) = (Vec::new(), None);
        if self.targets.is_empty() && targets.iter().any(|target| target.to == ResetTo::Earliest) {
            notes.push(format!(
                "{}: partitions without a start offset in the source start at their beginning",
                group_label(group)
            ));
        }
        for (target, outcome) in targets
            .iter()
            .zip(admin.reset_queue(group, &targets, false).await?)
        {
            match outcome.result() {
                Ok(_) => {}
                // Retention has passed the start offset.
                Err(error) if error.reason == Some(Reason::OffsetOutOfRange) => {
                    overtaken.push(ResetTarget {
                        to: ResetTo::Earliest,
                        ..target.clone()
                    })
                }
                Err(error) => rejection = Some(error),
            }
        }
        if !overtaken.is_empty() {
            admin.reset_queue(group, &overtaken, false).await?;
        }
        if let Some(error) = rejection {
            return Err(ClientError::from(error).into());
        }
        self.targets = targets;
        Ok(())
    }

    async fn copy_settings(
        &mut self,
        admin: &Admin,
        group: &str,
        settings: BTreeMap<String, String>,
        notes: &mut Vec<String>,
    ) -> Result<(), Error> {
        let removed = self
            .settings
            .keys()
            .filter(|key| !settings.contains_key(*key));
        let changed = settings
            .iter()
            .filter(|(key, value)| self.settings.get(*key) != Some(value));
        let changes: Vec<_> = removed
            .map(ConfigChange::reset)
            .chain(changed.map(|(key, value)| ConfigChange::set(key, value)))
            .collect();
        // Some settings are valid only together, but an invalid one must not block the others.
        if !changes.is_empty() && admin.alter_queue_config(group, &changes).await.is_err() {
            for change in changes {
                let until = match change.key == DEAD_LETTER_TOPIC && !self.has_dead_letter_copy {
                    true => " unless the mirror copies the dead-letter topic later",
                    false => "",
                };
                match admin.alter_queue_config(group, &[change]).await {
                    Err(ClientError::Api(error)) if error.reason == Some(Reason::InvalidConfig) => {
                        notes.push(format!(
                            "{}: a setting is not copied{until}: {}",
                            group_label(group),
                            error.message
                        ));
                    }
                    result => result?,
                }
            }
        }
        // An earlier run may have copied these, but an operator may also have set them.
        for entry in admin.describe_queue_config(group).await.unwrap_or_default() {
            if entry.source() == ConfigSource::Topic && !settings.contains_key(&entry.key) {
                notes.push(format!(
                    "{}: {}={} is set only in the target",
                    group_label(group),
                    entry.key,
                    entry.value
                ));
            }
        }
        self.settings = settings;
        Ok(())
    }
}
