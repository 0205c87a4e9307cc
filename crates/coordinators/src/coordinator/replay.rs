//! Rebuilds a coordinator's state from its log.
//!
//! **Damage policy**, the same for all coordinators: while another replica can repair a
//! damaged range, the coordinator waits. Otherwise it skips the range and writes a snapshot of what
//! remains, which also removes the damage from the log. A read error may pass, so it is skipped only
//! with the operator's consent.

use std::collections::BTreeMap;

use bytes::Bytes;
use timberline_proto::internal as pb;
use timberline_record::{Batch, BatchHeader, Limits};
use timberline_replication::partition::Partition;
use timberline_state::groups::parts::TopicId;
use timberline_state::metadata::table::topic_id;
use timberline_storage::Error;

/// Bytes read from the log at a time.
const READ_BYTES: usize = 1 << 20;

/// A coordinator's state while its log is being read.
pub trait Replay: Send + 'static {
    /// Applies the next committed record.
    fn apply(&mut self, record: &[u8]);

    /// Notes that an unknown number of records were lost at this point.
    fn skip(&mut self, cause: &'static str);

    /// Notes that the records so far were restored, at `now_ms`. The transaction log never is.
    fn restored(&mut self, _restore: &pb::TopicRestore, _now_ms: i64) {}
}

/// The new IDs of the topics that were restored together with a coordinator's log.
pub(crate) fn renewed_ids(restore: &pb::TopicRestore) -> BTreeMap<TopicId, TopicId> {
    let id = |bytes: &Bytes| TopicId(topic_id(bytes).unwrap_or_default().as_u128());
    let pairs = restore.renewed.iter();
    (pairs.map(|topic| (id(&topic.saved_id), id(&topic.topic_id)))).collect()
}

/// Why a log cannot be read.
pub(super) struct Unreadable {
    pub(super) message: String,
    /// The offset at which the log is damaged. Another replica may have the records.
    pub(super) damaged_at: Option<i64>,
}

/// Reads all committed records into `state`, skipping damage that begins at or before `lost_until`.
/// Blocking.
pub(super) fn replay<R: Replay>(
    partition: &Partition,
    mut state: R,
    lost_until: Option<i64>,
    now_ms: i64,
) -> Result<R, Unreadable> {
    let (log, ends) = (&partition.log, partition.ends());
    let mut restored = (partition.restored.as_ref()).filter(|at| at.end > ends.log_start);
    let (start, end) = (ends.log_start, ends.high_watermark);
    let mut reach = |state: &mut R, offset: i64| {
        if let Some(restored) = restored.take_if(|restored| restored.end <= offset) {
            state.restored(&restored.topic, now_ms);
        }
    };
    let mut cursor = log.records().cursor(start);
    while cursor.offset() < end {
        let offset = cursor.offset();
        let unreadable = |cause: &dyn std::fmt::Display, is_damage: bool| Unreadable {
            message: format!("cannot read the coordinator's log at offset {offset}: {cause}"),
            damaged_at: is_damage.then_some(offset),
        };
        match log.records().read_blocking(&mut cursor, READ_BYTES) {
            Ok(batches) if batches.is_empty() => {
                return Err(unreadable(&"committed records are missing", false));
            }
            Ok(batches) => {
                for batch in batches {
                    let header = BatchHeader::decode(&batch);
                    reach(
                        &mut state,
                        header.map_or(offset, |header| header.base_offset),
                    );
                    if apply_batch(&mut state, batch, start).is_err() {
                        state.skip("a batch cannot be decoded");
                    }
                }
            }
            Err(Error::Damaged { to, .. }) if Some(offset) <= lost_until && to > offset => {
                let accepted = log.segments().give_up(offset);
                accepted.map_err(|error| unreadable(&error, true))?;
                state.skip("records are damaged");
                cursor = log.records().cursor(to);
            }
            Err(error) => return Err(unreadable(&error, matches!(error, Error::Damaged { .. }))),
        }
    }
    reach(&mut state, end);
    Ok(state)
}

fn apply_batch(
    state: &mut impl Replay,
    batch: Bytes,
    log_start: i64,
) -> timberline_record::Result<()> {
    for record in Batch::parse(batch)?.records(&Limits::stored())? {
        let record = record?;
        // The first batch may begin before the log start offset.
        if record.offset >= log_start {
            state.apply(&record.value.unwrap_or_default());
        }
    }
    Ok(())
}
