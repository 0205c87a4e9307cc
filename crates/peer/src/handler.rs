//! The callbacks from the peer transport to the broker.

use std::collections::BTreeSet;

use timberline_consensus::Envelope;
use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;

use super::PeerInfo;
use super::convert::{Condition, ShardHeartbeats};
use super::hello::Hello;

/// Callbacks from the peer transport into the broker.
///
/// Non-`async` methods run on network threads, and [`PeerHandler::unreachable`] may also run inside
/// [`super::Peers::send`]. They must not block, or call `send` while holding a lock that a caller
/// of `send` holds.
#[tonic::async_trait]
pub trait PeerHandler: Send + Sync + 'static {
    /// Admits a sender if it belongs to this cluster and its data directory is registered and has
    /// not been rolled back (INV-6).
    ///
    /// # Errors
    /// `WRONG_CLUSTER`, `UNKNOWN_BROKER`, `DUPLICATE_BROKER`. The sender receives the error and
    /// retries later.
    fn hello(&self, hello: &Hello) -> Result<(), ApiError>;

    /// An admitted peer advertised its address.
    fn address_advertised(&self, _broker: i32, _info: PeerInfo) {}

    /// Raft messages from an admitted peer. Payloads have been verified against their headers, but
    /// the claimed groups and replicas must still be checked.
    fn messages(&self, from: i32, batch: Vec<Envelope>);

    /// Reports which of another broker's shards are live.
    fn shard_heartbeats(&self, from: i32, heartbeats: ShardHeartbeats);

    /// Leadership updates from a peer. Topic IDs have 16 bytes.
    fn leaderships(&self, from: i32, leaderships: Vec<pb::Leadership>);

    /// The brokers that a peer is connected to, including itself, and its condition.
    fn connections_reported(&self, _from: i32, _brokers: BTreeSet<i32>, _condition: Condition) {}

    /// The priority connection to the broker is up.
    fn connected(&self, broker: i32);

    /// Called when the priority connection closes, so messages in flight may be lost. If
    /// reconnecting is refused, it is called a second time with `handshake_rejected` set, which
    /// means that the peer's process is gone and elections need not wait. There are no further
    /// calls until the next [`PeerHandler::connected`].
    fn lost(&self, broker: i32, rejected: bool);

    /// Called when messages to the broker were dropped or may have been lost, so leaders should
    /// probe before sending more. Called once per series of consecutive drops.
    fn unreachable(&self, broker: i32);

    /// Send capacity to some broker is now available for a shard that requested it. Called on any
    /// thread, including from within [`super::Peers::request_capacity`].
    fn capacity_available(&self, _shard: u16) {}

    /// Waits until the broker can accept more entries from peers.
    async fn ready_for_entries(&self) {}

    /// Called each time a peer rejects this broker's handshake.
    fn handshake_rejected(&self, _broker: i32, _error: &ApiError) {}

    /// Returns this broker's identity and cluster.
    async fn status(&self, request: pb::StatusRequest) -> Result<pb::StatusResponse, ApiError>;

    /// Handles a metadata change forwarded by another broker.
    async fn forward(&self, request: pb::ForwardRequest) -> Result<pb::ForwardResponse, ApiError>;

    /// Registers a broker.
    async fn join(&self, request: pb::JoinRequest) -> Result<pb::JoinResponse, ApiError>;

    /// Serves sealed segments of a log that this broker leads.
    async fn snapshot(
        &self,
        request: pb::SnapshotRequest,
    ) -> Result<pb::SnapshotResponse, ApiError>;
}
