//! Rate limiting for repeated log messages.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

use timberline_runtime::sync::Mutex;

/// Minimum interval between messages with the same key.
const MIN_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum tracked keys. Messages with further keys are suppressed.
const KEYS_MAX: usize = 256;

/// Decides per key whether a message should be logged now.
pub struct LogLimiter<K> {
    logged: Mutex<HashMap<K, LastLogged>>,
}

struct LastLogged {
    at: Instant,
    /// Number of messages suppressed since the last logged one.
    suppressed: u64,
}

impl<K> Default for LogLimiter<K> {
    fn default() -> LogLimiter<K> {
        LogLimiter {
            logged: Mutex::default(),
        }
    }
}

impl<K: Eq + Hash> LogLimiter<K> {
    /// If the message should be logged now, returns how many were suppressed before it.
    pub fn due(&self, key: K) -> Option<u64> {
        self.due_at(key, Instant::now())
    }

    fn due_at(&self, key: K, now: Instant) -> Option<u64> {
        let mut logged = self.logged.lock();
        if let Some(known) = logged.get_mut(&key) {
            if now.saturating_duration_since(known.at) < MIN_INTERVAL {
                known.suppressed += 1;
                return None;
            }
            known.at = now;
            return Some(std::mem::take(&mut known.suppressed));
        }
        if logged.len() >= KEYS_MAX {
            logged.retain(|_, known| now.saturating_duration_since(known.at) < MIN_INTERVAL);
        }
        if logged.len() >= KEYS_MAX {
            return None;
        }
        logged.insert(
            key,
            LastLogged {
                at: now,
                suppressed: 0,
            },
        );
        Some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_the_first_and_then_one_per_ten_seconds() {
        let quiet = LogLimiter::default();
        let begun = Instant::now();
        let at = |ms| begun + Duration::from_millis(ms);
        assert_eq!(quiet.due_at("a", at(0)), Some(0));
        assert_eq!(quiet.due_at("a", at(1)), None);
        assert_eq!(quiet.due_at("b", at(2)), Some(0));
        assert_eq!(quiet.due_at("a", at(9_999)), None);
        assert_eq!(quiet.due_at("a", at(10_000)), Some(2));
        assert_eq!(quiet.due_at("a", at(10_001)), None);
    }

    #[test]
    fn the_number_of_keys_is_bounded() {
        let quiet = LogLimiter::default();
        let begun = Instant::now();
        let due = (0..1000).filter(|key| quiet.due_at(*key, begun).is_some());
        assert_eq!(due.count(), KEYS_MAX);
        assert_eq!(quiet.due_at(1000, begun + MIN_INTERVAL), Some(0));
    }
}
