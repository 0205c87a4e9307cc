//! The workloads of `timberline bench`.
//!
//! - Sizes count record values only; one MB is 10^6 bytes.
//! - Values are random and uncompressed by default.
//! - `produce`: latency runs from send to acknowledgement. With a rate, it starts at the scheduled
//!   send time (open loop), so a stall affects every delayed record.
//! - `consume`: every checksum is verified and every record delivered. Latency is the wait for each
//!   batch.
//! - `end-to-end`: latency runs from the scheduled send time until the consumer receives the
//!   record.

mod consume;
mod end_to_end;
mod produce;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use timberline_client::Error;

use crate::latency::{Latencies, LatencySummary};

pub use consume::{ConsumeLoad, consume};
pub use end_to_end::{EndToEndLoad, SIZE_MIN, end_to_end};
pub use produce::{ProduceLoad, produce};

/// The result of a run, as printed by `bench -o json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct BenchReport {
    /// Number of records acknowledged when producing, or read when consuming.
    pub records: u64,
    /// Total size of the record values in bytes.
    pub bytes: u64,
    /// Number of failed, missing or duplicated records.
    pub errors: u64,
    /// Time from the start of the first record to the completion of the last.
    pub seconds: f64,
    /// Value throughput in MB (10^6 bytes) per second.
    pub mb_per_second: f64,
    /// Records per second.
    pub records_per_second: f64,
    /// Latency, as defined in the module documentation.
    pub latency_ms: LatencySummary,
    /// The error that ended the run early, reported separately from the measurements.
    #[serde(skip)]
    pub first_error: Option<Error>,
}

impl BenchReport {
    pub(crate) fn new(
        records: u64,
        bytes: u64,
        errors: u64,
        elapsed: Duration,
        latencies: &Latencies,
    ) -> BenchReport {
        // A run with a single record may take less than one clock tick, so avoid dividing by zero.
        let seconds = elapsed.as_secs_f64().max(1e-9);
        BenchReport {
            records,
            bytes,
            errors,
            seconds,
            mb_per_second: bytes as f64 / 1e6 / seconds,
            records_per_second: records as f64 / seconds,
            latency_ms: latencies.summary(),
            first_error: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_fields_are_stable() {
        let report = BenchReport::new(
            2,
            3_000_000,
            1,
            Duration::from_secs(2),
            &Latencies::default(),
        );
        let json = serde_json::to_value(&report).unwrap();
        let keys: Vec<_> = json
            .as_object()
            .unwrap()
            .keys()
            .map(String::as_str)
            .collect();
        let mut expected = [
            "records",
            "bytes",
            "errors",
            "seconds",
            "mb_per_second",
            "records_per_second",
            "latency_ms",
        ];
        expected.sort_unstable();
        let mut keys = keys;
        keys.sort_unstable();
        assert_eq!(keys, expected);
        assert_eq!(json["mb_per_second"], 1.5);
        assert_eq!(json["records_per_second"], 1.0);
        for percentile in ["p50", "p90", "p99", "p999", "max"] {
            assert!(json["latency_ms"][percentile].is_number());
        }
    }
}
