//! The peer handshake: the sender's identity and the checks made before anything else is read.

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, PeerLane};
use uuid::Uuid;

use super::convert::malformed;
use super::limits::{SHARDS_MAX, TEXT_BYTES_MAX};

/// The oldest release that can be a peer.
pub(super) const RELEASE_MIN: [u32; 3] = [0, 1, 5];
/// The oldest supported peer protocol version, that of [`RELEASE_MIN`].
pub(super) const VERSION_MIN: u32 = 8;
/// The newest peer protocol version. It has the messages of version 8, and proves that the broker
/// runs 0.1.6 or later. In every version, unknown requests get `NOT_SUPPORTED`.
pub const VERSION_MAX: u32 = 9;

/// The error for a peer that is too old. Both brokers log it.
pub(super) fn too_old(broker: i32, release: &str) -> ApiError {
    let oldest = RELEASE_MIN.map(|number| number.to_string()).join(".");
    let own = timberline_base::version::current();
    let message = format!(
        "broker {broker} runs {release}, and cannot be in one cluster with {own}: upgrade every broker to {oldest} first, or stop all brokers and then upgrade them"
    );
    ApiError::new(Reason::UnsupportedVersion, message)
}

/// The error that a seed returns to peers that finished bootstrapping just before it did. Not
/// logged as a warning.
pub const NO_CLUSTER_YET: &str = "this broker has no cluster yet";

/// Identifies one of a sender's streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LaneId {
    /// Latency-sensitive messages.
    Priority,
    /// Entries of one of the sender's shards.
    Bulk(u16),
}

/// A well-formed hello message. [`super::PeerHandler::hello`] validates its claims.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The sender's cluster.
    pub cluster_id: String,
    /// The sender.
    pub broker_id: i32,
    /// The sender's data directory ID.
    pub directory: Uuid,
    /// The number of broker starts on the sender's data directory. A lower value than before
    /// indicates a copy or rollback (INV-6).
    pub boot: u64,
    /// Distinguishes this broker start from a start on a copy of the data directory.
    pub boot_id: u64,
    /// The last group commit found in the journal at startup.
    pub recovered_group_commit: u64,
    /// Whether the sender knows that its directory is an outdated copy.
    pub is_older: bool,
    /// The sender's rack.
    pub rack: String,
    /// HOST:PORT of the sender's peer listener.
    pub address: String,
    /// What the stream is for.
    pub(crate) lane: LaneId,
}

impl Hello {
    /// Encodes the hello for `receiver`, offering versions up to `newest`.
    pub(super) fn to_wire(&self, receiver: i32, newest: u32) -> pb::PeerHello {
        let (lane, shard) = match self.lane {
            LaneId::Priority => (PeerLane::Prompt, 0),
            LaneId::Bulk(shard) => (PeerLane::Bulk, u32::from(shard)),
        };
        pb::PeerHello {
            cluster_id: self.cluster_id.clone(),
            broker_id: self.broker_id,
            directory_id: self.directory.as_bytes().to_vec().into(),
            boot: self.boot,
            rack: self.rack.clone(),
            lane: lane.into(),
            shard,
            version_min: VERSION_MIN,
            version_max: newest,
            receiver_broker_id: receiver,
            peer_address: self.address.clone(),
            boot_id: self.boot_id,
            recovered_cycle: self.recovered_group_commit,
            is_older: self.is_older,
        }
    }

    /// Decodes the first message of a stream to broker `receiver`. Also returns the negotiated
    /// protocol version.
    ///
    /// # Errors
    /// `WRONG_RECEIVER`, `UNSUPPORTED_VERSION`, or `MALFORMED_MESSAGE`.
    pub(super) fn from_wire(
        hello: pb::PeerHello,
        receiver: i32,
        newest: u32,
    ) -> Result<(Hello, u32), ApiError> {
        if hello.version_max < VERSION_MIN {
            return Err(too_old(hello.broker_id, "an older release"));
        }
        let version = common_version(hello.version_min, hello.version_max, newest)?;
        if hello.receiver_broker_id != receiver {
            return Err(ApiError::new(
                Reason::WrongReceiver,
                format!(
                    "this is broker {receiver}, but the sender expected broker {}",
                    hello.receiver_broker_id
                ),
            )
            .with("broker_id", receiver));
        }
        let lane = match PeerLane::try_from(hello.lane) {
            Ok(PeerLane::Prompt) => LaneId::Priority,
            Ok(PeerLane::Bulk) => u16::try_from(hello.shard)
                .ok()
                .filter(|&shard| shard < SHARDS_MAX)
                .map(LaneId::Bulk)
                .ok_or_else(|| malformed(format!("invalid shard {} in a hello", hello.shard)))?,
            _ => {
                return Err(malformed(
                    "the hello message does not specify a stream type",
                ));
            }
        };
        if hello.broker_id < 1 {
            return Err(malformed(format!(
                "invalid broker ID {} in a hello",
                hello.broker_id
            )));
        }
        let texts = [&hello.cluster_id, &hello.rack, &hello.peer_address];
        if texts.iter().any(|text| text.len() > TEXT_BYTES_MAX) {
            return Err(malformed(
                "the hello message contains a string that is too long",
            ));
        }
        let directory = Uuid::from_slice(&hello.directory_id)
            .map_err(|_| malformed("the hello message has no 16-byte directory ID"))?;
        let hello = Hello {
            cluster_id: hello.cluster_id,
            broker_id: hello.broker_id,
            directory,
            boot: hello.boot,
            boot_id: hello.boot_id,
            recovered_group_commit: hello.recovered_cycle,
            is_older: hello.is_older,
            rack: hello.rack,
            address: hello.peer_address,
            lane,
        };
        Ok((hello, version))
    }
}

/// The newest version that both sides support.
///
/// # Errors
/// `UNSUPPORTED_VERSION`.
fn common_version(min: u32, max: u32, newest: u32) -> Result<u32, ApiError> {
    let version = max.min(newest);
    if version < min {
        return Err(ApiError::new(
            Reason::UnsupportedVersion,
            format!(
                "the peer supports versions {min} to {max} of the inter-broker protocol, but this broker supports {VERSION_MIN} to {newest}"
            ),
        ));
    }
    Ok(version)
}
