//! A registered broker. Liveness is tracked only in memory and is not stored in the cluster
//! metadata.

use std::collections::BTreeMap;

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use uuid::Uuid;

use super::{Rejected, id_bytes, topic_id};

/// Lowest feature level this version can run at.
pub const FEATURE_LEVEL_MIN: u32 = 1;
/// Highest feature level this version can run at.
pub const FEATURE_LEVEL_MAX: u32 = 22;

/// A registered broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broker {
    /// The broker's failure domain. If empty, the broker forms its own domain.
    pub rack: String,
    /// The ID of the data directory that holds the broker's replicas.
    pub directory: Uuid,
    /// The HOST:PORT of the listener for gRPC clients.
    pub grpc: String,
    /// The HOST:PORT of the inter-broker listener.
    pub peer: String,
    /// The HOST:PORT of the HTTP listener for health probes and metrics.
    pub http: String,
    pub version: String,
    /// The lowest and highest feature levels that the broker supports.
    pub features: (u32, u32),
    pub state: BrokerState,
    /// Identifies the broker's latest startup.
    pub boot: Boot,
    /// The addresses of the broker's Kafka listeners.
    pub kafka: KafkaAddresses,
    /// See `RegisterBroker.settings`.
    pub settings: BTreeMap<String, String>,
}

/// Encodes settings in the order of their keys.
pub fn settings_to(settings: &BTreeMap<String, String>) -> Vec<pb::Setting> {
    let settings = settings.clone().into_iter();
    settings
        .map(|(key, value)| pb::Setting { key, value })
        .collect()
}

pub fn settings_from(settings: &[pb::Setting]) -> BTreeMap<String, String> {
    let settings = settings.iter().cloned();
    settings
        .map(|setting| (setting.key, setting.value))
        .collect()
}

/// The HOST:PORT advertised on each Kafka listener; empty if absent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KafkaAddresses {
    pub main: String,
    pub external: String,
    /// The listeners of `kafka.listeners`, by name.
    pub named: BTreeMap<String, String>,
}

impl From<pb::KafkaAddresses> for KafkaAddresses {
    fn from(proto: pb::KafkaAddresses) -> KafkaAddresses {
        KafkaAddresses {
            main: proto.main,
            external: proto.external,
            named: (proto.named.into_iter())
                .map(|named| (named.name, named.address))
                .collect(),
        }
    }
}

impl From<KafkaAddresses> for pb::KafkaAddresses {
    fn from(known: KafkaAddresses) -> pb::KafkaAddresses {
        pb::KafkaAddresses {
            main: known.main,
            external: known.external,
            named: (known.named.into_iter())
                .map(|(name, address)| pb::NamedAddress { name, address })
                .collect(),
        }
    }
}

/// Identifies one startup of a broker on a data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Boot {
    /// The number of startups so far, or 0 if unknown.
    pub number: u64,
    /// Distinguishes this boot from a boot of a copied directory.
    pub id: u64,
}

impl Boot {
    /// Checks that this startup is either `known` itself or a valid successor.
    ///
    /// # Errors
    /// `DIRECTORY_IS_OLDER` if the broker started on an older copy of the directory.
    pub fn check(self, known: Boot) -> Result<(), ApiError> {
        if known.number == 0 || self == known || self.number > known.number {
            return Ok(());
        }
        let message = format!(
            "the data directory is an older copy: its start count is {}, but the cluster has already seen start {}",
            self.number, known.number
        );
        Err(ApiError::new(Reason::DirectoryIsOlder, message))
    }
}

/// A broker's administrative state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BrokerState {
    #[default]
    Active,
    /// The broker keeps its replicas, but leads no partitions and receives no new replicas.
    Draining,
    /// The broker's replicas are moving to other brokers, after which the broker can be removed.
    Decommissioning,
}

impl Broker {
    /// Whether the broker may lead partitions and receive new replicas.
    pub fn is_active(&self) -> bool {
        self.state == BrokerState::Active
    }

    /// Whether the broker keeps its replicas, even if it is temporarily offline.
    pub fn stays(&self) -> bool {
        self.state != BrokerState::Decommissioning
    }

    /// Whether the broker supports the given feature level.
    pub fn supports(&self, level: u32) -> bool {
        (self.features.0..=self.features.1).contains(&level)
    }
}

/// Decodes a state; unspecified means active.
pub(super) fn state_from(state: pb::BrokerState) -> BrokerState {
    match state {
        pb::BrokerState::Unspecified | pb::BrokerState::Active => BrokerState::Active,
        pb::BrokerState::Draining => BrokerState::Draining,
        pb::BrokerState::Decommissioning => BrokerState::Decommissioning,
    }
}

/// Encodes a broker state for a metadata command.
pub fn state_to(state: BrokerState) -> pb::BrokerState {
    match state {
        BrokerState::Active => pb::BrokerState::Active,
        BrokerState::Draining => pb::BrokerState::Draining,
        BrokerState::Decommissioning => pb::BrokerState::Decommissioning,
    }
}

/// Builds a broker from its registration and its state in the cluster metadata.
pub(super) fn broker_from(
    register: &pb::RegisterBroker,
    state: BrokerState,
) -> Result<Broker, Rejected> {
    let low = register.feature_level_min.max(1);
    let high = register.feature_level_max.max(1);
    if low > high {
        return Err(Rejected::Malformed("feature levels"));
    }
    Ok(Broker {
        rack: register.rack.clone(),
        directory: topic_id(&register.directory_id).ok_or(Rejected::Malformed("directory id"))?,
        grpc: register.grpc_address.clone(),
        peer: register.peer_address.clone(),
        http: register.http_address.clone(),
        version: register.version.clone(),
        features: (low, high),
        state,
        boot: Boot {
            number: register.boot,
            id: register.boot_id,
        },
        kafka: register.kafka.clone().unwrap_or_default().into(),
        settings: settings_from(&register.settings),
    })
}

/// Encodes a broker for a snapshot.
pub(super) fn broker_to(id: i32, broker: &Broker) -> pb::RegisterBroker {
    pb::RegisterBroker {
        broker_id: id,
        rack: broker.rack.clone(),
        directory_id: id_bytes(broker.directory),
        grpc_address: broker.grpc.clone(),
        peer_address: broker.peer.clone(),
        http_address: broker.http.clone(),
        version: broker.version.clone(),
        feature_level_min: broker.features.0,
        feature_level_max: broker.features.1,
        state: state_to(broker.state).into(),
        boot: broker.boot.number,
        boot_id: broker.boot.id,
        kafka: Some(broker.kafka.clone().into()),
        settings: settings_to(&broker.settings),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_format_of_named_listeners_opens() {
        let fixture = include_str!("../../../tests/fixtures/listeners-v1/registration.hex");
        let hex = fixture.lines().last().unwrap();
        let digits = (0..hex.len()).step_by(2).map(|at| &hex[at..at + 2]);
        let bytes = Vec::from_iter(digits.map(|at| u8::from_str_radix(at, 16).unwrap()));
        let stored: pb::RegisterBroker = prost::Message::decode(bytes.as_slice()).unwrap();
        let broker = broker_from(&stored, BrokerState::Active).unwrap();
        assert_eq!(broker.kafka.named["DOCKER"], "a:3");
        assert_eq!(broker.kafka.named["LAN"], "b:4");
        assert_eq!(broker_to(1, &broker).kafka, stored.kafka);
    }
}
