//! Notices records that the source deleted after they were copied.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use timberline_kafka::messages::fetch::PartitionData;
use timberline_record::BatchHeader;

use crate::positions::Positions;
use crate::settings::{Setting, is_delay_topic};
use crate::source::records::has_gaps;

/// Watches a partition's fetches for signs of deleted records. Each kind is reported once per run.
#[derive(Default)]
pub(crate) struct DeletionWatch {
    /// The source's tombstone retention, and when the copy was last up to date.
    tombstones: Option<(Duration, SystemTime)>,
    /// The log start offset of the copy.
    target_start: Option<i64>,
    /// An end offset of the source and when it was seen. Reaching it makes the copy that recent.
    goal: Option<(i64, SystemTime)>,
    is_delay_topic: bool,
}

impl DeletionWatch {
    pub(crate) fn new(
        settings: &[Setting],
        checkpoint_ms: Option<i64>,
        target_start: i64,
    ) -> DeletionWatch {
        let since = checkpoint_ms.map_or(SystemTime::now() + TOLERATED_LAG, |ms| {
            UNIX_EPOCH + Duration::from_millis(ms.unsigned_abs())
        });
        DeletionWatch {
            tombstones: tombstone_retention(settings).map(|retention| (retention, since)),
            target_start: Some(target_start),
            goal: None,
            is_delay_topic: is_delay_topic(settings),
        }
    }

    /// Returns the notes for a fetch response that is about to be copied.
    pub(crate) fn check(
        &mut self,
        topic: &str,
        data: &PartitionData,
        positions: &Positions,
    ) -> Vec<String> {
        let mut notes = Vec::new();
        let is_resumed = self.goal.is_none();
        let (goal, seen_at) = *self
            .goal
            .get_or_insert((data.high_watermark, SystemTime::now()));
        let Some((_, first_copied)) = positions.sample_offsets().last() else {
            return notes;
        };
        let source_start = data.log_start_offset;
        let start = positions.target_offset_of(source_start);
        if self
            .target_start
            .take_if(|kept| start > first_copied.max(*kept))
            .is_some()
        {
            let (start, number) = (
                if positions.preserves_offsets {
                    source_start
                } else {
                    start
                },
                data.partition_index,
            );
            let effect = match self.is_delay_topic {
                true => {
                    "keeps them while it is paused, and may deliver those that were cancelled, unless you run"
                }
                false => "keeps them until its retention removes them, or",
            };
            notes.push(format!("the source has deleted its records before offset {source_start}; the copy {effect} `timberline topic trim {topic} --partition {number} --before {start}`"));
        }
        if let Some((retention, since)) = &mut self.tombstones {
            // The earlier run may have stopped with a backlog.
            let first = data
                .records
                .as_ref()
                .and_then(|records| BatchHeader::decode(records.0.first()?).ok());
            let first_ms = first.and_then(|first| u64::try_from(first.max_timestamp).ok());
            if is_resumed && let Some(first_ms) = first_ms {
                *since = (*since).min(UNIX_EPOCH + Duration::from_millis(first_ms));
            }
            if !is_resumed && positions.source >= goal {
                (*since, self.goal) = (
                    seen_at + TOLERATED_LAG,
                    Some((data.high_watermark, SystemTime::now())),
                );
            }
            if has_gaps(data, positions.source)
                && since.elapsed().is_ok_and(|elapsed| elapsed >= *retention)
            {
                self.tombstones = None;
                notes.push("the mirror was stopped or lagging for longer than delete.retention.ms and may have missed tombstones, so the copy may have keys that the source deleted; check with --verify".to_owned());
            }
        }
        notes
    }
}

/// The lag of a running mirror that is never reported. Without it, every gap in a topic with a very
/// short `delete.retention.ms` would be.
const TOLERATED_LAG: Duration = Duration::from_secs(10);

/// How long a topic keeps tombstones, or `None` if it is not compacted.
pub(crate) fn tombstone_retention(settings: &[Setting]) -> Option<Duration> {
    let value = |key| {
        settings
            .iter()
            .find(|setting| setting.key == key)
            .map(|setting| &setting.value)
    };
    let ms = value("delete.retention.ms").and_then(|ms| ms.parse().ok());
    value("cleanup.policy")?
        .contains("compact")
        .then(|| Duration::from_millis(ms.unwrap_or(0)))
}
