//! Reads a share partition's records from the log or from tiered storage, on the blocking pool.

use std::ops::Range;
use std::sync::Arc;

use timberline_base::api_errors::{from_record, from_tier, task_ended};
use timberline_proto::error::{ApiError, Reason};
use timberline_record::{Batch, BatchHeader, IndexedBatch, Limits, Record};
use timberline_replication::partition::Partition;
use timberline_storage::{check_file, remove_aborted};
use timberline_tier::History;

use super::cache::Span;
use super::partition::SharePartition;

/// Bytes read from the log at a time.
const READ_BYTES: usize = 256 << 10;
/// A span ends once its decompressed batches have this size.
const SPAN_BYTES: usize = 1 << 20;

/// A partition's committed records.
pub(super) struct LogReader {
    history: History,
    partition: Arc<Partition>,
    latest: Option<Span>,
    /// Whether [`LogReader::batch_with`] omits aborted records.
    pub(super) hides_aborted: bool,
}

/// Runs blocking work on the log.
pub(super) async fn with_log<T: Send + 'static>(
    share: &SharePartition,
    work: impl FnOnce(&mut LogReader) -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    let mut reader = LogReader {
        history: share.host.replicas.tier.lookups().history(&share.partition),
        partition: Arc::clone(&share.partition),
        latest: None,
        hides_aborted: false,
    };
    let done = timberline_runtime::spawn_blocking(move || work(&mut reader)).await;
    done.map_err(|_| task_ended())?
}

impl LogReader {
    pub(super) fn history(&self) -> &History {
        &self.history
    }

    /// Reads a span that contains `offset` and lies within `bounds`. With `hides_aborted`, the
    /// bounds must end at or before the last stable offset.
    pub(super) fn span(
        &self,
        offset: i64,
        bounds: Range<i64>,
        hides_aborted: bool,
    ) -> Result<Span, ApiError> {
        let mut cursor = self.history.cursor(offset);
        let read = self.history.read(&mut cursor, READ_BYTES);
        let (mut stored, aborted) = read.map_err(|error| from_tier(&error))?;
        let mut end = cursor.offset().min(bounds.end);
        if end <= offset {
            let message = format!("no data was found at offset {offset}");
            return Err(ApiError::new(Reason::Internal, message));
        }
        let first = stored
            .first()
            .and_then(|batch| BatchHeader::decode(batch).ok());
        let start = first.map_or(offset, |header| {
            header.base_offset.clamp(bounds.start, offset)
        });
        if hides_aborted {
            remove_aborted(aborted, &mut stored);
        }
        let (mut batches, mut bytes) = (Vec::new(), 0);
        for batch in stored {
            let batch = Batch::parse(batch).map_err(|error| from_record(&error))?;
            let header = *batch.header();
            if header.base_offset >= end || bytes >= SPAN_BYTES {
                end = end.min(header.base_offset);
                break;
            }
            if header.is_control() {
                continue;
            }
            // Clients cannot check the original checksum, because records are copied out.
            match batch.verify_crc().and_then(|()| IndexedBatch::new(batch)) {
                Ok(batch) => {
                    bytes += batch.memory_bytes();
                    batches.push(Arc::new(batch));
                }
                Err(_) if header.base_offset > offset => {
                    end = header.base_offset;
                    break;
                }
                Err(error) => {
                    if matches!(error, timberline_record::Error::CrcMismatch { .. }) {
                        self.check_segment(offset);
                    }
                    return Err(from_record(&error));
                }
            }
        }
        Ok(Span::new(start..end, batches))
    }

    /// Makes the log record any damage in an offset's segment, which starts the repair. The log does
    /// not notice damage to a range that this process has written or verified.
    fn check_segment(&self, offset: i64) {
        let (log, segments) = (&self.partition.log, self.partition.log.segments());
        let file = segments.file_id_at(offset);
        if let Some(file) = file.filter(|file| segments.is_intact(*file))
            && let Err(error) = check_file(log, file, |_| {})
        {
            tracing::debug!(offset, %error, "a segment could not be checked");
        }
    }

    /// Whether only tiered storage has an offset.
    pub(super) fn is_evicted(&self, offset: i64) -> bool {
        let segments = self.partition.log.segments();
        (segments.log_start()..segments.local_start()).contains(&offset)
    }

    /// The record at an offset, if the log still has it.
    pub(super) fn record_at(&mut self, offset: i64) -> Result<Option<Record>, ApiError> {
        let Some(batch) = self.batch_with(offset)? else {
            return Ok(None);
        };
        let alone = batch.select(std::slice::from_ref(&(offset..offset + 1)));
        let record = alone
            .records(&Limits::stored())
            .and_then(|mut all| all.next().transpose());
        record.map_err(|error| from_record(&error))
    }

    /// The batch that has a record at an offset, if the log still has it. Ascending offsets share
    /// reads.
    pub(super) fn batch_with(&mut self, offset: i64) -> Result<Option<&IndexedBatch>, ApiError> {
        let ends = self.partition.ends();
        let retained = ends.log_start..ends.high_watermark;
        if !retained.contains(&offset) {
            return Ok(None);
        }
        if !self
            .latest
            .as_ref()
            .is_some_and(|span| span.contains(offset))
        {
            self.latest = Some(match self.hides_aborted && offset < ends.stable {
                true => self.span(offset, ends.log_start..ends.stable, true)?,
                false => self.span(offset, retained, false)?,
            });
        }
        let batch = self
            .latest
            .as_ref()
            .and_then(|span| span.batch_with(offset));
        Ok(batch.map(Arc::as_ref))
    }
}
