//! Counts the records after an offset. Not every offset is one: there are also transaction
//! markers, aborted records and offsets that compaction removed.

use std::ops::Range;

use bytes::Bytes;
use timberline_base::api_errors::{from_record, from_tier};
use timberline_proto::error::ApiError;
use timberline_record::{Batch, BatchHeader, Limits};
use timberline_storage::remove_aborted;
use timberline_tier::History;

/// Records are counted one batch at a time only within these limits. Beyond them, each offset
/// counts as a record.
const COUNT_OFFSETS_MAX: i64 = 1000;
const COUNT_BYTES_MAX: usize = 256 << 10;
/// Maximum bytes of markers and aborted records to skip in search of the first record.
const SKIP_BYTES_MAX: usize = 256 << 20;

/// The records between an offset and the high watermark.
#[derive(Clone, Copy, Debug)]
pub struct Unread {
    /// The offset of the first record, or the end if there is none.
    pub first: i64,
    /// An upper bound on the number of records, exact for a short range.
    pub count: i64,
}

/// Finds the records at the offsets, including those of open transactions. `unused` offsets have
/// none. Blocking.
pub fn unread(
    history: &History,
    Range { start: from, end }: Range<i64>,
    unused: Range<i64>,
    counts_aborted: bool,
) -> Result<Unread, ApiError> {
    let mut cursor = history.cursor(from);
    let (mut first, mut count, mut bytes) = (None, 0, 0);
    loop {
        let offset = cursor.offset();
        let goes_on = match first {
            None => bytes < SKIP_BYTES_MAX,
            Some(_) => bytes < COUNT_BYTES_MAX && end - offset <= COUNT_OFFSETS_MAX,
        };
        let (mut batches, mut aborted) = (Vec::new(), Vec::new());
        if goes_on && offset < end {
            // The first read takes a single batch, which usually settles the question.
            let read = history.read(&mut cursor, bytes.clamp(1, COUNT_BYTES_MAX));
            (batches, aborted) = read.map_err(|error| from_tier(&error))?;
        }
        if cursor.offset() == offset {
            let rest = offset.min(end);
            return Ok(Unread {
                first: first.unwrap_or(rest),
                count: count + end - rest - (unused.end.min(end) - unused.start.max(rest)).max(0),
            });
        }
        bytes += batches.iter().map(Bytes::len).sum::<usize>();
        if !counts_aborted {
            remove_aborted(aborted, &mut batches);
        }
        for batch in batches {
            let found = records_from(batch, from).map_err(|error| from_record(&error))?;
            if found.count > 0 && found.first < end {
                first.get_or_insert(found.first);
                count += found.count;
            }
        }
    }
}

/// The records of one batch at or after `from`. Only a batch with gaps is decoded.
fn records_from(batch: Bytes, from: i64) -> timberline_record::Result<Unread> {
    let header = BatchHeader::decode(&batch)?;
    let (start, end) = (header.base_offset, header.next_offset());
    let mut found = Unread {
        first: end,
        count: 0,
    };
    if header.is_control() || header.record_count == 0 {
        return Ok(found);
    }
    if i64::from(header.record_count) == end - start {
        let first = start.max(from);
        return Ok(Unread {
            first,
            count: end - first,
        });
    }
    for record in Batch::parse(batch)?.records(&Limits::stored())? {
        let offset = record?.offset;
        if offset >= from {
            found.first = found.first.min(offset);
            found.count += 1;
        }
    }
    Ok(found)
}
