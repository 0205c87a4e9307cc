//! The delivery time of produced records.

use std::time::{Duration, SystemTime};

use clap::Args;
use timberline_client::{DELIVER_AT_HEADER, ProducerRecord};

use crate::values::{parse_duration, parse_instant, show_time, unix_ms};

/// An earlier time is probably a mistake, such as a wrong zone.
const PAST_MS_MAX: i64 = 60_000;

#[derive(Debug, Args)]
pub(super) struct DeliveryArgs {
    /// Deliver each record this long after it is read. See `timberline delay`.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    delay: Option<Duration>,

    /// Deliver the records at this time: RFC 3339 with a zone, or @UNIX_TIME.
    #[arg(long, value_name = "TIME", value_parser = parse_future, conflicts_with = "delay")]
    deliver_at: Option<i64>,
}

fn parse_future(text: &str) -> Result<i64, String> {
    match parse_instant(text)? {
        ms if ms < unix_ms(SystemTime::now()) - PAST_MS_MAX => {
            Err(format!("{} is in the past", show_time(ms)))
        }
        ms => Ok(ms),
    }
}

impl DeliveryArgs {
    /// The delivery time of a record that is read now, if it is delayed.
    pub(super) fn time_ms(&self) -> Option<u128> {
        let after = |delay: Duration| unix_ms(SystemTime::now()) as u128 + 1 + delay.as_millis();
        self.deliver_at
            .map(|ms| ms as u128)
            .or(self.delay.map(after))
    }

    pub(super) fn apply(&self, mut record: ProducerRecord) -> ProducerRecord {
        let Some(ms) = self.time_ms() else {
            return record;
        };
        record.headers.retain(|(name, _)| name != DELIVER_AT_HEADER);
        record.with_header(DELIVER_AT_HEADER, Some(ms.to_string().into()))
    }
}
