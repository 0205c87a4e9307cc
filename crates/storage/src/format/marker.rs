//! Transaction markers, which end a transaction in a partition.
//!
//! A marker is a Kafka control batch with one record. Its value holds the transaction number in
//! place of Kafka's coordinator epoch. Two headers store the transaction's first offset and the
//! last stable offset after the marker, so that readers need not scan earlier entries.

use timberline_record::{
    BATCH_HEADER_LEN, Batch, BatchBuilder, BatchHeader, BatchOptions, Header, Limits, ProducerStamp,
};

use crate::error::{Error, Result};

/// Maximum size of a transaction marker batch, in bytes.
pub const MARKER_LEN_MAX: usize = 160;

const FIRST: &[u8] = b"first";
const STABLE: &[u8] = b"stable";

/// The end of a transaction in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marker {
    /// The producer ID.
    pub producer_id: i64,
    /// The producer's epoch after this marker. Older epochs are rejected.
    pub epoch: i16,
    /// The producer's transaction number, starting at 1. A partition accepts each number once.
    pub number: i32,
    /// True for a commit, false for an abort.
    pub commits: bool,
}

/// A marker as stored in a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredMarker {
    pub(crate) marker: Marker,
    /// The offset of the transaction's first record in this partition, if any.
    pub(crate) first: Option<i64>,
    /// The last stable offset after the marker.
    pub(crate) stable: i64,
}

impl StoredMarker {
    pub(crate) fn to_batch(self, now_ms: i64) -> Result<Batch> {
        let marker = self.marker;
        let mut builder = BatchBuilder::with_options(BatchOptions {
            transactional: true,
            control: true,
            capacity: MARKER_LEN_MAX,
            ..BatchOptions::default()
        });
        let key = [0i16, i16::from(marker.commits)].map(i16::to_be_bytes);
        let mut value = [0; 6];
        value[2..].copy_from_slice(&marker.number.to_be_bytes());
        let header = |key: &'static [u8], offset: i64| Header {
            key: key.into(),
            value: Some(offset.to_be_bytes().to_vec().into()),
        };
        let first = self.first.map(|first| header(FIRST, first));
        let headers: Vec<Header> = first
            .into_iter()
            .chain([header(STABLE, self.stable)])
            .collect();
        let stamp = ProducerStamp {
            id: marker.producer_id,
            epoch: marker.epoch,
            base_sequence: -1,
        };
        builder
            .append(now_ms, Some(key.as_flattened()), Some(&value), &headers)
            .and_then(|()| builder.build(Some(stamp)))
            .map_err(|error| Error::Refused(format!("cannot encode a transaction marker: {error}")))
    }

    /// Parses a control batch from its header and body. Returns `None` if it is not a transaction
    /// marker.
    pub(crate) fn of(batch: &BatchHeader, records: &[u8]) -> Option<StoredMarker> {
        if !batch.is_control() || batch.producer_id < 0 {
            return None;
        }
        let header: [u8; BATCH_HEADER_LEN] = batch.encode();
        let whole = Batch::assemble(&header, records).ok()?;
        let record = whole.records(&Limits::stored()).ok()?.next()?.ok()?;
        let key = record.key?;
        let commits = match key.get(2..4)? {
            [0, 0] => false,
            [0, 1] => true,
            _ => return None,
        };
        let value = record.value?;
        let number = value.get(2..6)?.first_chunk::<4>()?;
        let offset = |name: &[u8]| {
            let mut headers = record.headers.iter();
            let header = headers.find(|header| &header.key[..] == name)?;
            let bytes = header.value.as_deref()?.first_chunk::<8>()?;
            Some(i64::from_be_bytes(*bytes))
        };
        Some(StoredMarker {
            marker: Marker {
                producer_id: batch.producer_id,
                epoch: batch.producer_epoch,
                number: i32::from_be_bytes(*number),
                commits,
            },
            first: offset(FIRST),
            stable: offset(STABLE).unwrap_or(0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_is_read_as_it_was_written() {
        for (commits, first) in [(true, Some(7)), (false, None)] {
            let written = StoredMarker {
                marker: Marker {
                    producer_id: (1 << 52) + 3,
                    epoch: 5,
                    number: i32::MAX,
                    commits,
                },
                first,
                stable: i64::MAX,
            };
            let batch = written.to_batch(1).unwrap();
            assert!(batch.bytes().len() <= MARKER_LEN_MAX);
            assert!(batch.header().is_transactional());
            assert_eq!(
                StoredMarker::of(batch.header(), &batch.body()),
                Some(written)
            );
        }
    }

    #[test]
    fn other_batches_are_not_markers() {
        let mut builder = BatchBuilder::with_options(BatchOptions {
            control: true,
            ..BatchOptions::default()
        });
        builder.append(1, Some(&[0, 0, 0, 9]), None, &[]).unwrap();
        let stamp = ProducerStamp {
            id: 1,
            epoch: 0,
            base_sequence: -1,
        };
        let unknown = builder.build(Some(stamp)).unwrap();
        assert_eq!(StoredMarker::of(unknown.header(), &unknown.body()), None);
        let torn = &unknown.body()[..3];
        assert_eq!(StoredMarker::of(unknown.header(), torn), None);
    }
}
