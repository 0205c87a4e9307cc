//! Caches verified passwords, so that a password sent with every call is not rehashed each time.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use crate::credential::{Credential, Mechanism, random};

/// Cache capacity. A full cache is cleared.
const ENTRIES_MAX: usize = 10_000;

/// Stores only a keyed hash of each user and password pair.
pub struct PasswordCache {
    secret: [u8; 32],
    seen: Mutex<HashMap<Vec<u8>, Vec<u8>>>,
}

impl Default for PasswordCache {
    fn default() -> PasswordCache {
        PasswordCache {
            secret: random(),
            seen: Mutex::default(),
        }
    }
}

impl PasswordCache {
    fn keyed_hash(&self, user: &str, password: &str) -> Vec<u8> {
        let text = format!("{}:{user}:{password}", user.len());
        Mechanism::Sha256.sign(&self.secret, text.as_bytes())
    }

    /// Whether this password was verified against the user's current credential.
    pub fn contains(&self, credential: &Credential, user: &str, password: &str) -> bool {
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.get(&self.keyed_hash(user, password)) == Some(&credential.stored_key)
    }

    /// Caches a verified password.
    pub fn remember(&self, credential: &Credential, user: &str, password: &str) {
        let mark = self.keyed_hash(user, password);
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        if seen.len() >= ENTRIES_MAX {
            seen.clear();
        }
        seen.insert(mark, credential.stored_key.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ITERATIONS;

    #[test]
    fn a_password_is_cached_until_it_changes() {
        let cache = PasswordCache::default();
        let credential = Credential::new(Mechanism::Sha256, "pencil", ITERATIONS);
        assert!(!cache.contains(&credential, "ann", "pencil"));
        cache.remember(&credential, "ann", "pencil");
        assert!(cache.contains(&credential, "ann", "pencil"));
        assert!(!cache.contains(&credential, "ann", "pen"));
        assert!(!cache.contains(&credential, "annp", "encil"));
        let changed = Credential::new(Mechanism::Sha256, "pencil", ITERATIONS);
        assert!(!cache.contains(&changed, "ann", "pencil"));
    }
}
