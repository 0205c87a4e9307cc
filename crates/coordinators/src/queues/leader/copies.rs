//! The content of dead letters: the original record, and the headers of KIP-1191.

use bytes::Bytes;
use timberline_base::api_errors::from_record;
use timberline_proto::error::ApiError;
use timberline_proto::v1;
use timberline_record::{BatchBuilder, BatchOptions, Header, Limits, Record};
use timberline_state::queues::delivery::DeadLetter;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::read::LogReader;

const PREFIX: &str = "__dlq.errors.";
const TOPIC: &str = "__dlq.errors.topic";
const TOPIC_ID: &str = "__dlq.errors.topic.id";
const PARTITION: &str = "__dlq.errors.partition";
const OFFSET: &str = "__dlq.errors.offset";
const GROUP: &str = "__dlq.errors.group";
const DELIVERY_COUNT: &str = "__dlq.errors.delivery.count";
const MESSAGE: &str = "__dlq.errors.message";
/// Present only if the key, value and headers are not copied. The value says why.
const OMITTED: &str = "__dlq.errors.content.omitted";
const ADDED_HEADERS: usize = 7;
/// An original's headers with the prefix are kept up to this number, so that a loop cannot make a
/// record grow without bound.
const INHERITED_HEADERS_MAX: usize = 10 * ADDED_HEADERS;

/// A planned batch ends once it has this size.
const BATCH_BYTES: usize = 256 << 10;
/// Content that would take a batch beyond this size is omitted, so that it fits into a peer call.
const BATCH_BYTES_MAX: usize = 7 << 19;

/// Where a dead letter came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    pub group: String,
    pub topic: String,
    pub topic_id: Uuid,
    pub partition: i32,
}

impl Origin {
    /// Reads the origin and the original offset from a dead letter's headers.
    pub fn of(letter: &v1::Record) -> Option<(Origin, i64)> {
        let text = |name: &str| {
            let header = letter.headers.iter().rfind(|header| header.key == name)?;
            std::str::from_utf8(header.value.as_deref()?).ok()
        };
        let origin = Origin {
            group: text(GROUP)?.to_owned(),
            topic: text(TOPIC)?.to_owned(),
            topic_id: text(TOPIC_ID)?.parse().ok()?,
            partition: text(PARTITION)?.parse().ok()?,
        };
        Some((origin, text(OFFSET)?.parse().ok()?))
    }

    /// Why a record became a dead letter.
    pub fn reason(letter: &v1::Record) -> &str {
        let header = letter.headers.iter().rfind(|header| header.key == MESSAGE);
        let value = header.and_then(|header| header.value.as_deref());
        std::str::from_utf8(value.unwrap_or_default()).unwrap_or_default()
    }

    /// The original record, if the dead letter has its content.
    pub fn content(letter: &v1::Record) -> Option<v1::ProduceRecord> {
        let mut headers = letter.headers.clone();
        // The added headers come last, and begin with this one.
        let added = headers.iter().rposition(|header| header.key == TOPIC);
        headers.truncate(added.unwrap_or(headers.len()));
        has_content(letter).then(|| v1::ProduceRecord {
            key: letter.key.clone(),
            value: letter.value.clone(),
            headers,
            timestamp_ms: None,
        })
    }

    /// The fingerprint of the original record, or 0 if the dead letter does not have its content.
    pub fn fingerprint(letter: &v1::Record) -> u64 {
        let headers = (letter.headers.iter()).map(|header| (header.key.as_bytes(), &header.value));
        match has_content(letter) {
            true => fingerprint([&letter.key, &letter.value], headers),
            false => 0,
        }
    }

    fn headers(&self, letter: &DeadLetter) -> [Header; ADDED_HEADERS] {
        [
            (TOPIC, self.topic.clone()),
            (TOPIC_ID, self.topic_id.to_string()),
            (PARTITION, self.partition.to_string()),
            (OFFSET, letter.offset.to_string()),
            (GROUP, self.group.clone()),
            (DELIVERY_COUNT, letter.attempts.to_string()),
            (MESSAGE, letter.reason.to_string()),
        ]
        .map(|(key, value)| header(key, value))
    }
}

fn has_content(letter: &v1::Record) -> bool {
    (letter.headers.last()).is_none_or(|header| header.key != OMITTED)
}

/// Drops the oldest headers with the prefix, if there are too many or the added ones need the room.
fn limit_inherited(headers: &mut Vec<Header>, headers_max: usize) {
    let is_inherited = |header: &Header| header.key.starts_with(PREFIX.as_bytes());
    let inherited = headers.iter().filter(|header| is_inherited(header)).count();
    let mut excess = (inherited.saturating_sub(INHERITED_HEADERS_MAX))
        .max((headers.len() + ADDED_HEADERS).saturating_sub(headers_max));
    headers.retain(|header| {
        let is_dropped = excess > 0 && is_inherited(header);
        excess -= usize::from(is_dropped);
        !is_dropped
    });
}

/// Whether a record is the original of a dead letter with this fingerprint. An unclean recovery or a
/// restore can give its offset to another record.
pub(super) fn is_original(record: &Record, expected: u64) -> bool {
    let headers = (record.headers.iter()).map(|header| (&header.key[..], &header.value));
    fingerprint([&record.key, &record.value], headers) == expected
}

/// Hashes the content that a dead letter shares with its original. The names of headers are omitted,
/// because they are converted to UTF-8 when they are read.
fn fingerprint<'a>(
    key_and_value: [&'a Option<Bytes>; 2],
    headers: impl Iterator<Item = (&'a [u8], &'a Option<Bytes>)>,
) -> u64 {
    let own = headers.filter(|(name, _)| !name.starts_with(PREFIX.as_bytes()));
    let parts = key_and_value.into_iter().chain(own.map(|(_, value)| value));
    parts.fold(0, |hash, part| match part {
        Some(bytes) => xxh3_64_with_seed(bytes, hash),
        None => xxh3_64_with_seed(&[], !hash),
    })
}

fn header(key: &'static str, value: impl Into<Bytes>) -> Header {
    Header {
        key: Bytes::from_static(key.as_bytes()),
        value: Some(value.into()),
    }
}

/// Builds batches of dead letters.
pub(super) struct Copier {
    pub(super) origin: Origin,
    pub(super) copies_record: bool,
    pub(super) now_ms: i64,
}

impl Copier {
    /// The original record, or the reason why it is not copied.
    fn original(
        &self,
        log: &mut LogReader,
        offset: i64,
    ) -> Result<Result<Record, &'static str>, ApiError> {
        if !self.copies_record {
            return Ok(Err("errors.deadletterqueue.copy.record.enable is false"));
        }
        Ok((log.record_at(offset)?).ok_or("the record is no longer in its topic"))
    }

    /// Builds a batch with one record for each letter. With `may_stop`, only for the first letters
    /// that fill a batch. Blocking.
    pub(super) fn build(
        &self,
        log: &mut LogReader,
        letters: &[DeadLetter],
        may_stop: bool,
    ) -> Result<BatchBuilder, ApiError> {
        let limits = Limits::stored();
        let mut builder = BatchBuilder::with_options(BatchOptions {
            limits,
            ..BatchOptions::default()
        });
        for letter in letters {
            if may_stop && builder.encoded_len() >= BATCH_BYTES {
                break;
            }
            let (added, mut is_crowded) = (self.origin.headers(letter), false);
            let copy = self.original(log, letter.offset)?.and_then(|mut record| {
                limit_inherited(&mut record.headers, limits.max_headers_per_record);
                record.headers.extend(added.clone());
                let (key, value) = (record.key.as_deref(), record.value.as_deref());
                let size = builder.encoded_len_with(self.now_ms, key, value, &record.headers);
                is_crowded = size > BATCH_BYTES_MAX && builder.record_count() > 0;
                let fits = size <= BATCH_BYTES_MAX
                    && record.headers.len() <= limits.max_headers_per_record;
                if fits {
                    Ok(record)
                } else {
                    Err("the record is too large")
                }
            });
            // The record may fit into a batch of its own.
            if may_stop && is_crowded {
                break;
            }
            let (key, value, headers) = match copy {
                Ok(record) => (record.key, record.value, record.headers),
                Err(cause) => (None, None, [&added[..], &[header(OMITTED, cause)]].concat()),
            };
            let appended = builder.append(self.now_ms, key.as_deref(), value.as_deref(), &headers);
            appended.map_err(|error| from_record(&error))?;
        }
        Ok(builder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_content_of_a_dead_letter_includes_the_headers_of_an_earlier_one() {
        let named = |name: &&str| v1::RecordHeader {
            key: (*name).to_owned(),
            value: None,
        };
        let original = ["own", TOPIC, MESSAGE, OMITTED];
        let letter = v1::Record {
            headers: original
                .iter()
                .chain(&[TOPIC, MESSAGE])
                .map(named)
                .collect(),
            ..v1::Record::default()
        };
        let headers = Origin::content(&letter).unwrap().headers;
        assert_eq!(headers, Vec::from_iter(original.iter().map(named)));
    }

    #[test]
    fn only_the_oldest_inherited_headers_are_dropped() {
        let inherited = (0..=INHERITED_HEADERS_MAX).map(|at| header(OFFSET, at.to_string()));
        let all = Vec::from_iter([header("own", "")].into_iter().chain(inherited));
        for (headers_max, dropped) in [(usize::MAX, 1), (all.len(), ADDED_HEADERS)] {
            let mut headers = all.clone();
            limit_inherited(&mut headers, headers_max);
            assert_eq!(headers, [&all[..1], &all[1 + dropped..]].concat());
        }
    }
}
