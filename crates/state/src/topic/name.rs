//! Kafka's rules for topic names.

use timberline_proto::error::{ApiError, Reason};
pub use timberline_proto::internal_topics::{CANARY, is_internal, is_restored_internal};

/// Longest name, in bytes, as in Kafka.
pub const NAME_LEN_MAX: usize = 249;

/// Validates the name of a new topic.
///
/// # Errors
/// `INVALID_TOPIC_NAME`, which shows the name truncated and escaped.
pub fn check(name: &str) -> Result<(), ApiError> {
    let reject = |reason: &str| {
        let truncated: String = name.chars().take(40).flat_map(char::escape_debug).collect();
        Err(ApiError::new(
            Reason::InvalidTopicName,
            format!("topic name `{truncated}` {reason}"),
        )
        .with_field("name"))
    };
    if name.is_empty() {
        return reject("is empty");
    }
    if name == "." || name == ".." {
        return reject("is not allowed");
    }
    if name.len() > NAME_LEN_MAX {
        return reject("is longer than 249 characters");
    }
    let legal = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    if !name.bytes().all(legal) {
        return reject("has characters other than a-z, A-Z, 0-9, '.', '_' and '-'");
    }
    Ok(())
}

/// Normalizes a name to detect collisions. Metrics cannot distinguish '.' from '_', so Kafka
/// rejects names that differ only in these characters.
pub fn collision_key(name: &str) -> String {
    name.replace('.', "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_topics_may_share_a_prefix_with_internal_topics() {
        for name in [
            "__groups",
            "__canary",
            "__consumer_offsets",
            "__timberline-x",
        ] {
            assert!(is_internal(name), "{name}");
        }
        for name in [
            "__debezium-heartbeat.shop",
            "__groups2",
            "_schemas",
            "groups",
        ] {
            assert!(!is_internal(name), "{name}");
        }
    }

    #[test]
    fn kafka_names_pass_and_hostile_ones_do_not() {
        for name in ["a", "orders", "a.b_c-D9", &"x".repeat(249), "...", "-"] {
            check(name).unwrap();
        }
        let long = "x".repeat(250);
        let huge = "y".repeat(10_240);
        for name in [
            "",
            ".",
            "..",
            "../x",
            "a/b",
            "a\0b",
            "a b",
            "ü",
            "a\n",
            "\u{202e}x",
            &long,
            &huge,
        ] {
            let error = check(name).unwrap_err();
            assert_eq!(error.reason, Some(Reason::InvalidTopicName));
            assert!(error.message.len() < 600 && !error.message.contains('\0'));
        }
    }
}
