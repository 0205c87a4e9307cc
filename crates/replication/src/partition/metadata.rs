//! Identifiers of the metadata log and its replicas, which each broker derives independently.

use timberline_consensus::{ConfigEntry, NodeId};
use timberline_storage::chain_seed;
use uuid::Uuid;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

/// The topic ID and partition number that identify the metadata log.
pub const METADATA: (Uuid, i32) = (Uuid::nil(), 0);

/// Maximum number of unclean metadata recoveries in the life of a cluster.
pub const GENERATIONS_MAX: u32 = 64;

/// The metadata replica's ID, derived from the directory ID so that it needs no allocation.
/// The broker ID is unsuitable, because it survives the replacement of a disk.
pub fn metadata_node(directory: Uuid) -> NodeId {
    // Use half the range so that sums of IDs do not overflow. 0 means none.
    (xxh3_64(directory.as_bytes()) >> 1).max(1)
}

/// The replica ID after an unclean recovery from this directory, which retires the previous ID.
pub fn metadata_node_of(directory: Uuid, generation: u32) -> NodeId {
    if generation == 0 {
        return metadata_node(directory);
    }
    let mut bytes = directory.as_bytes().to_vec();
    bytes.extend_from_slice(&generation.to_le_bytes());
    (xxh3_64(&bytes) >> 1).max(1)
}

/// Whether a replica of the metadata group is, or was, the one in this data directory.
pub fn is_node_of(directory: Uuid, node: NodeId) -> bool {
    let mut generations = 0..=GENERATIONS_MAX;
    generations.any(|generation| metadata_node_of(directory, generation) == node)
}

/// The metadata group's tag, which is the seed of its hash chain.
pub fn metadata_tag() -> u64 {
    chain_seed(METADATA.0, METADATA.1 as u32)
}

/// The cluster ID, derived from the bootstrap entry that all initial brokers share.
pub fn cluster_id(bootstrap_entry: &ConfigEntry) -> Uuid {
    let digest = xxh3_128(&bootstrap_entry.encode());
    uuid::Builder::from_custom_bytes(digest.to_le_bytes()).into_uuid()
}
