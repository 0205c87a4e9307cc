//! The internal topic that groups are written to.

use std::collections::HashMap;

/// The internal topic of groups.
pub const TOPIC: &str = "__groups";
/// Its partitions, for ever: a group's place is a hash modulo their number.
pub const PARTITIONS: i32 = 16;
/// The smallest segments there are: what is behind an image goes with whole ones, and a start reads the newest one through.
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
