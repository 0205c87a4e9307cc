//! Caches verified passwords, so that a password sent with every call is not rehashed each time.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use crate::credential::{Credential, Mechanism, random};

/// Cache capacity. A full cache is cleared.
const REMEMBERED_MAX: usize = 10_000;

/// Stores only a keyed hash of each user and password pair.
pub struct Proven {
    secret: [u8; 32],
    seen: Mutex<HashMap<Vec<u8>, Vec<u8>>>,
}

impl Default for Proven {
    fn default() -> Proven {
        Proven {
            secret: random(),
            seen: Mutex::default(),
        }
    }
}

impl Proven {
    fn mark(&self, user: &str, password: &str) -> Vec<u8> {
        let text = format!("{}:{user}:{password}", user.len());
        Mechanism::Sha256.sign(&self.secret, text.as_bytes())
    }

    /// Whether this password was verified against the user's current credential.
    pub fn knows(&self, kept: &Credential, user: &str, password: &str) -> bool {
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.get(&self.mark(user, password)) == Some(&kept.stored_key)
    }

    /// Caches a verified password.
    pub fn remember(&self, kept: &Credential, user: &str, password: &str) {
        let mark = self.mark(user, password);
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        if seen.len() >= REMEMBERED_MAX {
            seen.clear();
        }
        seen.insert(mark, kept.stored_key.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ITERATIONS;

    #[test]
    fn a_password_is_proven_until_it_changes() {
        let proven = Proven::default();
        let kept = Credential::new(Mechanism::Sha256, "pencil", ITERATIONS);
        assert!(!proven.knows(&kept, "ann", "pencil"));
        proven.remember(&kept, "ann", "pencil");
        assert!(proven.knows(&kept, "ann", "pencil"));
        assert!(!proven.knows(&kept, "ann", "pen"));
        assert!(!proven.knows(&kept, "annp", "encil"));
        let changed = Credential::new(Mechanism::Sha256, "pencil", ITERATIONS);
        assert!(!proven.knows(&changed, "ann", "pencil"));
    }
}
