//! Events, and the interface of the operators that process them.

use bytes::Bytes;

use crate::Record;
use crate::error::Result;
use crate::scope::Scope;

/// A parsed record: its key, event time and value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event<T> {
    /// The state key; at most 16 KiB. State is per partition, so all records of a key must be in
    /// the same partition.
    pub key: Bytes,
    /// The event time in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// The value passed to the job's functions.
    pub value: T,
}

impl<T> Event<T> {
    /// An event with the key and the timestamp of the record. A null key counts as an empty one.
    pub fn of(record: &Record, value: T) -> Event<T> {
        Event {
            key: record.key.clone().unwrap_or_default(),
            time_ms: record.timestamp_ms,
            value,
        }
    }

    /// Sets the event time in milliseconds since the Unix epoch.
    #[must_use]
    pub fn at(self, time_ms: i64) -> Event<T> {
        Event { time_ms, ..self }
    }
}

/// What a job does with parsed events.
pub(crate) trait Operator<T, O>: Send + Sync {
    /// Processes an event. Returns false if it arrived too late.
    fn event(&self, event: Event<T>, scope: &mut Scope<O>) -> Result<bool>;
    fn timer(&self, time_ms: i64, key: &[u8], scope: &mut Scope<O>) -> Result<()>;
}

/// Maximum absolute value of an event time or window size, chosen so that adding them cannot
/// overflow.
pub(crate) const TIME_MS_MAX: i64 = 1 << 60;
