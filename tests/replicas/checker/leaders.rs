//! Tracks each term's leader: a replica that sends leader messages or commits in that term.

use std::collections::BTreeMap;

use timberline_consensus::NodeId;

use super::{Check, ensure};

/// The leader and the broker incarnation in which it was elected, by group and term.
#[derive(Debug, Default)]
pub(super) struct Leaders(BTreeMap<(usize, u64), (NodeId, u64)>);

impl Leaders {
    pub(super) fn has_later(&self, group: usize, term: u64) -> bool {
        let mut later = self.0.range((group, term + 1)..(group + 1, 0));
        later.next().is_some()
    }

    /// INV-7. A leader that restarts has to be elected again, in another term.
    pub(super) fn leads(&mut self, group: usize, term: u64, node: NodeId, life: u64) -> Check {
        let (first, of) = *self.0.entry((group, term)).or_insert((node, life));
        ensure!(
            (first, of) == (node, life),
            "g{group}: n{first} (life {of}) and n{node} (life {life}) lead in term {term} (INV-7)"
        );
        Ok(())
    }
}
