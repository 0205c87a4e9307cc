//! The handshake: what a sender says of itself, and what is checked before anything else is read from it.

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, PeerLane};
use uuid::Uuid;

use super::convert::malformed;
use super::limits::{SHARDS_MAX, TEXT_BYTES_MAX};

/// Oldest version of the protocol between brokers that is spoken here: that of the first release.
pub(super) const VERSION_MIN: u32 = 3;
/// The newest. What a version adds to the streams, and what only it can be trusted with, goes out once all brokers speak it
/// ([`super::Peers::versions`]); a question that a broker does not know it answers with `NOT_SUPPORTED`, whatever it speaks.
///
/// - 4: a call that is handed on carries its caller; a broker registers each of its starts.
/// - 5: brokers say where they listen for Kafka's protocol; rounds of classic groups are in the groups' log.
/// - 6: members of both protocols may be in one consumer group.
/// - 7: each transaction of a producer may have an epoch of its own.
pub(crate) const VERSION_MAX: u32 = 7;
/// The first version whose controllers know starts.
pub(crate) const KNOWS_BOOTS: u32 = 4;
/// The first version that knows Kafka's protocol.
pub(crate) const KNOWS_KAFKA: u32 = 5;
/// The first version that knows groups with members of both protocols.
pub(crate) const KNOWS_UPGRADES: u32 = 6;
/// The first version that knows transactions with epochs of their own, and calls about them from clients.
pub(crate) const KNOWS_EPOCHS: u32 = 7;

/// Why a seed refuses those that have founded a moment before it. Worth no warning.
pub(crate) const NO_CLUSTER_YET: &str = "this broker has no cluster yet";

/// Which stream of a sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LaneId {
    /// Everything that must not wait.
    Prompt,
    /// Entries of one of the sender's shards.
    Bulk(u16),
}

/// A hello whose form was checked. What it claims is for [`super::PeerHandler::hello`] to judge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    /// The sender's cluster.
    pub(crate) cluster_id: String,
    /// The sender.
    pub(crate) broker_id: i32,
    /// Its data directory.
    pub(crate) directory: Uuid,
    /// Starts of that directory; one behind what was seen before is a copy or a rollback (INV-6).
    pub(crate) boot: u64,
    /// Tells this start from one of a copy; 0: it does not say.
    pub(crate) boot_id: u64,
    /// The last cycle that this start found in the journal; 0: it does not say.
    pub(crate) recovered_cycle: u64,
    /// It knows that its directory is an older copy.
    pub(crate) is_older: bool,
    /// Where it stands.
    pub(crate) rack: String,
    /// HOST:PORT of its peer listener; empty from older brokers.
    pub(crate) address: String,
    /// What the stream is for.
    pub(crate) lane: LaneId,
}

impl Hello {
    /// As it goes out to `receiver`, from a broker that speaks versions up to `newest`.
    pub(super) fn to_wire(&self, receiver: i32, newest: u32) -> pb::PeerHello {
        let (lane, shard) = match self.lane {
            LaneId::Prompt => (PeerLane::Prompt, 0),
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
            recovered_cycle: self.recovered_cycle,
            is_older: self.is_older,
        }
    }

    /// Reads the first message of a stream to broker `receiver`; also gives the version that both speak.
    ///
    /// # Errors
    /// `WRONG_RECEIVER`, `UNSUPPORTED_VERSION`, or `MALFORMED_MESSAGE`.
    pub(super) fn from_wire(
        hello: pb::PeerHello,
        receiver: i32,
        newest: u32,
    ) -> Result<(Hello, u32), ApiError> {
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
            Ok(PeerLane::Prompt) => LaneId::Prompt,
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
            recovered_cycle: hello.recovered_cycle,
            is_older: hello.is_older,
            rack: hello.rack,
            address: hello.peer_address,
            lane,
        };
        Ok((hello, version))
    }
}

/// The newest version of both ranges.
///
/// # Errors
/// `UNSUPPORTED_VERSION`.
fn common_version(min: u32, max: u32, newest: u32) -> Result<u32, ApiError> {
    let version = max.min(newest);
    if version < min.max(VERSION_MIN) {
        return Err(ApiError::new(
            Reason::UnsupportedVersion,
            format!(
                "the peer supports versions {min} to {max} of the inter-broker protocol, but this broker supports {VERSION_MIN} to {newest}"
            ),
        ));
    }
    Ok(version)
}
