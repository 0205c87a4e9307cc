//! Sends sealed segments to a follower that needs entries older than the leader's tail.
//!
//! The leader offers a snapshot in a Raft message. The follower pulls the manifest and then the
//! segments in chunks, stages and verifies them, and installs them with one record.

mod manifest;
mod pull;
mod send;

pub use pull::Pull;
pub use send::OutgoingSnapshots;

/// Size of a snapshot chunk in bytes.
const CHUNK_BYTES: u64 = 256 << 10;
/// Number of chunks that a follower requests concurrently.
const CHUNKS_IN_FLIGHT: usize = 4;
