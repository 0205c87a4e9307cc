//! Shows what adding and removing replicas will do to the disks.

use std::time::Duration;

use serde_json::{Value, json};
use timberline_client::{CopyEstimate, DiskEstimate};

use crate::output::columns;
use crate::values::{show_duration, show_size};

pub(crate) fn value(estimate: &CopyEstimate) -> Value {
    let disks = estimate.disks.iter().map(|disk| {
        json!({
            "broker": disk.broker_id,
            "rack": disk.rack,
            "total_bytes": disk.total_bytes,
            "used_bytes_before": disk.used_bytes.0,
            "used_bytes_after": disk.used_bytes.1,
            "write_rate_before": disk.write_rate.0,
            "write_rate_after": disk.write_rate.1,
        })
    });
    json!({
        "disks": Vec::from_iter(disks),
        "bytes": estimate.bytes,
        "duration_ms": estimate.duration.as_millis() as u64,
    })
}

/// A paragraph to append to other output.
pub(crate) fn text(estimate: Option<&CopyEstimate>) -> String {
    let Some(estimate) = estimate else {
        return "\ndisk use is unknown, because some broker does not report it\n".to_owned();
    };
    let row = |disk: &DiskEstimate| {
        let percent = |used: i64| format!("{:.0} %", 100.0 * used as f64 / disk.total_bytes as f64);
        vec![
            disk.broker_id.to_string(),
            disk.rack.clone().unwrap_or("-".to_owned()),
            show_size(disk.total_bytes),
            percent(disk.used_bytes.0),
            percent(disk.used_bytes.1),
            show_size(disk.write_rate.0),
            show_size(disk.write_rate.1),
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
    let time = show_duration(Duration::from_secs(estimate.duration.as_secs()));
    match estimate.bytes {
        0 => format!("\n{table}"),
        bytes => format!("\n{table}\n{} to copy, in about {time}\n", show_size(bytes)),
    }
}
