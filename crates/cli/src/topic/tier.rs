//! The tiered storage part of `timberline topic describe`.

use timberline_client::v1::{PartitionState, TierStatus};

use crate::output::{columns, present};
use crate::values::{count, show_size};

/// The summary line.
pub(super) fn summary(partitions: &[(i32, &TierStatus)]) -> String {
    let sum = |field: fn(&TierStatus) -> i64| {
        show_size(partitions.iter().map(|(_, status)| field(status)).sum())
    };
    let (remote, pending) = (
        sum(|status| status.remote_bytes),
        sum(|status| status.pending_bytes),
    );
    format!("{remote} in the store, {pending} waiting for upload")
}

/// Describes the offsets that cannot be read without the store, if there are any.
pub(super) fn only_in_store<'a>(
    partitions: impl Iterator<Item = &'a PartitionState>,
) -> Option<String> {
    let remote = |state: &PartitionState| {
        let offsets = state.tier.as_ref()?.local_start_offset - state.log_start_offset;
        usize::try_from(offsets).ok().filter(|offsets| *offsets > 0)
    };
    let remote: Vec<usize> = partitions.filter_map(remote).collect();
    (!remote.is_empty()).then(|| {
        let offsets = count(remote.iter().sum::<usize>(), "offset");
        format!("{offsets} in {}", count(remote.len(), "partition"))
    })
}

/// A table of the partitions, followed by their errors.
pub(super) fn table(partitions: &[(i32, &TierStatus)]) -> String {
    let rows = partitions.iter().map(|(partition, status)| {
        vec![
            partition.to_string(),
            status.local_start_offset.to_string(),
            status.uploaded_offset.to_string(),
            show_size(status.remote_bytes),
            status.remote_segments.to_string(),
            show_size(status.pending_bytes),
        ]
    });
    let headers = [
        "PARTITION",
        "LOCAL FROM",
        "UPLOADED TO",
        "IN STORE",
        "OBJECTS",
        "WAITING",
    ];
    let mut text = format!("\n{}", columns(&headers, &headers, rows.collect()));
    for (partition, status) in partitions {
        if let Some(error) = present(&status.error) {
            text += &format!("\nPartition {partition}: {error}\n");
        }
    }
    text
}
