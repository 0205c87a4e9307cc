//! The internal topic that groups are written to.

use std::collections::HashMap;

/// The internal topic of groups.
pub const TOPIC: &str = timberline_proto::internal_topics::GROUPS;
/// The partition count. It never changes, because groups are hashed to partitions.
pub const PARTITIONS: i32 = 16;
/// The minimum segment size: trimming deletes whole segments, and startup scans the newest one.
const SEGMENT_BYTES: &str = "1048576";

/// How the topic is configured.
pub fn config() -> HashMap<String, String> {
    let config = [
        ("retention.ms", "-1"),
        ("retention.bytes", "-1"),
        ("segment.bytes", SEGMENT_BYTES),
    ];
    config
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into()
}
