//! Shows what adding and removing replicas will do to the disks.

use std::time::Duration;

use timberline_client::v1::{CopyEstimate, DiskEstimate};

use crate::output::{columns, or_dash};
use crate::values::{millis, show_duration, show_size};

/// A paragraph to append to other output.
pub(crate) fn text(estimate: Option<&CopyEstimate>) -> String {
    let Some(estimate) = estimate else {
        return "\ndisk use is unknown, because some broker does not report it\n".to_owned();
    };
    let row = |disk: &DiskEstimate| {
        let percent = |used: i64| format!("{:.0} %", 100.0 * used as f64 / disk.total_bytes as f64);
        vec![
            disk.broker_id.to_string(),
            or_dash(&disk.rack),
            show_size(disk.total_bytes),
            percent(disk.used_bytes_before),
            percent(disk.used_bytes_after),
            show_size(disk.write_rate_before),
            show_size(disk.write_rate_after),
        ]
    };
    let headers = [
        "BROKER",
        "RACK",
        "DISK",
        "USED",
        "USED AFTER",
        "WRITES/S",
        "WRITES/S AFTER",
    ];
    let table = columns(
        &headers,
        &headers[2..],
        estimate.disks.iter().map(row).collect(),
    );
    let time = show_duration(Duration::from_secs(millis(estimate.duration_ms).as_secs()));
    match estimate.bytes {
        0 => format!("\n{table}"),
        bytes => format!("\n{table}\n{} to copy, in about {time}\n", show_size(bytes)),
    }
}
