//! The dead-letter topic of a queue that names none. The broker creates it for the first dead letter.

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_64;

/// The queue for which the topic was created. Clients can neither see nor set this key.
pub const QUEUE: &str = "timberline.dead.letters.queue";
/// The topics whose records it has, separated by commas. It has their ACLs. Hidden like [`QUEUE`].
pub const SOURCES: &str = "timberline.dead.letters.sources";

const PREFIX: &str = "__dead-letters.";
/// The number of characters of a queue's name that a topic name has room for.
const KEPT_MAX: usize = 200;

/// A queue's name may have characters that a topic's cannot, and `_` collides with `.`. Such a name
/// gets a hash, so that no two queues share a topic.
pub fn default_name(queue: &str) -> String {
    let is_plain = |sign: char| sign.is_ascii_alphanumeric() || matches!(sign, '.' | '-');
    if queue.len() <= KEPT_MAX && queue.chars().all(is_plain) {
        return format!("{PREFIX}{queue}");
    }
    let kept = queue.chars().take(KEPT_MAX);
    let kept = String::from_iter(kept.map(|sign| if is_plain(sign) { sign } else { '_' }));
    format!("{PREFIX}{kept}-{:08x}", xxh3_64(queue.as_bytes()) as u32)
}

/// The value of [`SOURCES`]. Empty for any other topic.
pub fn sources_of(config: &BTreeMap<String, String>) -> BTreeSet<&str> {
    let names = config.get(SOURCES).into_iter();
    names.flat_map(|names| names.split(',')).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topic::name::{check, collision_key, is_internal};

    #[test]
    fn every_queue_has_its_own_valid_topic() {
        assert_eq!(default_name("mail.jobs"), "__dead-letters.mail.jobs");
        let long = ["a".repeat(255), "a".repeat(254)];
        let queues = ["a.b", "a_b", "a b", "a/b", "aéb", &long[0], &long[1]];
        let names = queues.map(default_name);
        for name in &names {
            assert!(check(name).is_ok() && !is_internal(name), "{name}");
        }
        let distinct = BTreeSet::from_iter(names.iter().map(|name| collision_key(name)));
        assert_eq!(distinct.len(), queues.len());
    }
}
