//! Keeps a consumer group and a queue from being created with the same ID at the same time.

use std::collections::HashMap;
use std::sync::Arc;

use timberline_runtime::sync::Mutex;

/// Maximum number of IDs that are remembered as consumer groups.
const KNOWN_MAX: usize = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupKind {
    Consumer,
    Queue,
}

/// The kind of each claimed ID, and the number of its claims.
type Held = Arc<Mutex<HashMap<String, (GroupKind, usize)>>>;

/// The claims on the IDs whose consumer groups this broker coordinates.
#[derive(Default)]
pub struct Claims {
    held: Held,
    /// The consumer groups that existed, with their coordinator's term.
    known: Mutex<HashMap<String, u64>>,
}

/// The right to create a group of one kind, until it is dropped.
pub struct Claim(Held, String);

impl Claims {
    /// Returns `None` while the ID is claimed for the other kind.
    pub fn take(&self, id: &str, kind: GroupKind) -> Option<Claim> {
        let mut held = self.held.lock();
        let (holder, count) = held.entry(id.to_owned()).or_insert((kind, 0));
        if *holder != kind {
            return None;
        }
        *count += 1;
        if kind == GroupKind::Queue {
            self.known.lock().remove(id);
        }
        Some(Claim(Arc::clone(&self.held), id.to_owned()))
    }

    /// Whether a consumer group had this ID in this term, and no queue has claimed it since.
    pub fn is_known_consumer_group(&self, id: &str, term: u64) -> bool {
        self.known.lock().get(id) == Some(&term)
    }

    /// The caller must hold a claim for a consumer group.
    pub fn remember_consumer_group(&self, id: &str, term: u64) {
        let mut known = self.known.lock();
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(id.to_owned(), term);
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut held = self.0.lock();
        if let Some((_, count)) = held.get_mut(&self.1) {
            *count -= 1;
            if *count == 0 {
                held.remove(&self.1);
            }
        }
    }
}
