//! Raft membership: the opaque payload and the index of the last config entry.
//!
//! Uncommitted config entries are tracked separately, because a truncation may remove them. Footers
//! and checkpoints store the committed membership, since its segment may be deleted.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::format::codec::{Malformed, Put, Reader};

/// Maximum payload size of a config entry, in bytes.
pub const CONFIG_LEN_MAX: usize = 64 << 10;
/// Maximum number of uncommitted config entries. Raft normally has at most one, or a few after
/// leader changes.
pub(crate) const CONFIGS_UNCOMMITTED_MAX: usize = 1024;

/// A config entry's index and payload, or `(0, empty)` before the first config entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Membership {
    pub(crate) index: u64,
    pub(crate) payload: Bytes,
}

impl Membership {
    /// Encodes the index followed by the payload. Empty before the first config entry.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        if self.index > 0 {
            out.u64(self.index);
            out.raw(&self.payload);
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Membership, Malformed> {
        if bytes.is_empty() {
            return Ok(Membership::default());
        }
        let mut reader = Reader::new(bytes);
        let index = reader.u64()?;
        if index == 0 {
            return Err(Malformed("membership has entry index 0"));
        }
        Ok(Membership {
            index,
            payload: Bytes::copy_from_slice(reader.rest()),
        })
    }
}

/// A log's committed membership and its uncommitted config entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Memberships {
    pub(crate) committed: Membership,
    uncommitted: VecDeque<Membership>,
}

impl Memberships {
    pub(crate) fn new(committed: Membership) -> Memberships {
        Memberships {
            committed,
            uncommitted: VecDeque::new(),
        }
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.uncommitted.len() < CONFIGS_UNCOMMITTED_MAX
    }

    /// Records an appended config entry.
    pub(crate) fn push(&mut self, index: u64, payload: Bytes) {
        self.uncommitted.push_back(Membership { index, payload });
    }

    /// Commits the entries up to `index`. Returns whether the committed membership changed.
    pub(crate) fn commit(&mut self, index: u64) -> bool {
        let before = self.committed.index;
        while let Some(membership) = self.uncommitted.pop_front_if(|m| m.index <= index) {
            self.committed = membership;
        }
        self.committed.index != before
    }

    /// Removes the config entries after `index`.
    pub(crate) fn truncate_after(&mut self, index: u64) {
        while self.uncommitted.back().is_some_and(|m| m.index > index) {
            self.uncommitted.pop_back();
        }
    }

    /// Config entries that are not committed, oldest first.
    pub(crate) fn uncommitted(&self) -> impl Iterator<Item = &Membership> {
        self.uncommitted.iter()
    }

    /// The membership in the newest config entry.
    pub(crate) fn last(&self) -> &Membership {
        self.uncommitted.back().unwrap_or(&self.committed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracks_committed_and_latest_membership() {
        let mut all = Memberships::default();
        assert_eq!(*all.last(), Membership::default());
        for index in [3, 7, 9] {
            all.push(index, Bytes::from(format!("as of {index}")));
        }
        all.commit(7);
        assert_eq!((all.committed.index, all.last().index), (7, 9));
        all.truncate_after(8);
        assert_eq!((all.committed.index, all.last().index), (7, 7));
        assert_eq!(all.last().payload, "as of 7");
    }

    #[test]
    fn encoding_round_trips() {
        for (index, payload) in [(0, ""), (4, ""), (5, "voters")] {
            let payload = Bytes::from_static(payload.as_bytes());
            let membership = Membership { index, payload };
            assert_eq!(Membership::decode(&membership.encode()), Ok(membership));
        }
        assert!(Membership::decode(&[1, 2]).is_err());
        assert!(Membership::decode(&[0; 9]).is_err());
    }
}
