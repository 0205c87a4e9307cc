//! The file `write-cache`, which lists the replicas that acknowledge entries from the page cache.

use std::collections::{BTreeMap, BTreeSet};

use crate::format::codec::{Put, Reader, versioned_crc};
use crate::ids::ReplicaId;
use crate::raft::caching::PossibleLoss;

const MAGIC: &[u8; 8] = b"TBLCACHE";
const VERSION: u32 = 1;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CacheList {
    /// The page cache that holds the entries; see [`crate::disk::Disk::cache_id`]. Empty if it is not to be trusted.
    pub(crate) cache_id: Vec<u8>,
    pub(crate) caching: BTreeSet<ReplicaId>,
    /// The replicas whose tail has been uncertain since an earlier restart of the host.
    pub(crate) uncertain: BTreeSet<ReplicaId>,
    pub(crate) losses: BTreeMap<ReplicaId, PossibleLoss>,
}

impl CacheList {
    pub(crate) fn is_empty(&self) -> bool {
        self.caching.is_empty() && self.uncertain.is_empty() && self.losses.is_empty()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        body.blob(&self.cache_id);
        for replicas in [&self.caching, &self.uncertain] {
            body.u32(replicas.len() as u32);
            replicas.iter().for_each(|replica| body.u64(replica.0));
        }
        body.u32(self.losses.len() as u32);
        for (replica, loss) in &self.losses {
            body.u64(replica.0);
            body.i64(loss.offset);
            body.i64(loss.at_ms);
        }
        let mut out = MAGIC.to_vec();
        out.u32(VERSION);
        out.u32(versioned_crc(VERSION, &body));
        out.raw(&body);
        out
    }

    /// Returns `None` for a damaged file, and for another version.
    pub(crate) fn decode(bytes: &[u8]) -> Option<CacheList> {
        let mut reader = Reader::new(bytes.strip_prefix(MAGIC)?);
        let (version, crc) = (reader.u32().ok()?, reader.u32().ok()?);
        if version != VERSION || crc != versioned_crc(version, reader.rest()) {
            return None;
        }
        let mut list = CacheList {
            cache_id: reader.blob().ok()?.to_vec(),
            ..CacheList::default()
        };
        for replicas in [&mut list.caching, &mut list.uncertain] {
            for _ in 0..reader.count(8).ok()? {
                replicas.insert(ReplicaId(reader.u64().ok()?));
            }
        }
        for _ in 0..reader.count(24).ok()? {
            let replica = ReplicaId(reader.u64().ok()?);
            let (offset, at_ms) = (reader.i64().ok()?, reader.i64().ok()?);
            list.losses.insert(replica, PossibleLoss { offset, at_ms });
        }
        Some(list)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIXTURE: &[u8] = include_bytes!("../../tests/fixtures/write-cache-v1/write-cache");

    #[test]
    fn version_1_is_read_and_any_damage_is_detected() {
        let loss = PossibleLoss {
            offset: 1_234,
            at_ms: 1_798_761_600_000,
        };
        let list = CacheList {
            cache_id: b"5b1f3c0e-7a44-4d0b-9d55-0c6f2a8e91b7".to_vec(),
            caching: [ReplicaId(7), ReplicaId(9)].into(),
            uncertain: [ReplicaId(9)].into(),
            losses: [(ReplicaId(7), loss)].into(),
        };
        assert_eq!(list.encode(), FIXTURE);
        assert_eq!(CacheList::decode(FIXTURE), Some(list));
        for at in 0..FIXTURE.len() {
            let mut damaged = FIXTURE.to_vec();
            damaged[at] ^= 1;
            assert_eq!(CacheList::decode(&damaged), None, "{at}");
            assert_eq!(CacheList::decode(&FIXTURE[..at]), None, "{at}");
        }
    }
}
