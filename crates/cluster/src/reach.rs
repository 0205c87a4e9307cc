//! Checks that peers and clients can reach this broker's advertised addresses. Problems become
//! warnings, and a broker that no peer connects to is not ready.
//!
//! The checks open no connections. They use the metadata and the inbound streams.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use timberline_base::addresses::Addresses;
use timberline_base::lifecycle::{Lifecycle, UNREACHED};
use timberline_base::warnings::WarningSubject;
use timberline_replication::leadership::Topology;

/// Connected peers are expected to connect back within this time.
const UNREACHED_AFTER: Duration = Duration::from_secs(10);
/// Interval between log messages about being unreachable.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// State kept between checks.
#[derive(Default)]
pub(super) struct ReachabilityCheck {
    /// When to log next, while there is no inbound connection.
    unreached_at: Option<Instant>,
}

impl ReachabilityCheck {
    pub(super) fn check(
        &mut self,
        lifecycle: &Lifecycle,
        topology: &Topology,
        addresses: &Addresses,
    ) {
        self.check_inbound_streams(lifecycle, topology);
        let (me, brokers) = (topology.me(), topology.brokers());
        let live = topology.live_brokers();
        let others = || {
            let all = brokers.iter();
            all.filter(|(id, _)| **id != me && live.contains(id))
        };
        let warnings = &lifecycle.warnings;

        let address = &addresses.grpc;
        let other = others().find(|(_, broker)| broker.grpc == *address);
        let text = other.map(|(other, _)| {
            format!("broker {other} advertises the same address, {address}; give each broker its own listen.grpc_advertise")
        });
        warnings.set(WarningSubject::GrpcAddress, text);

        let own = scope(&addresses.kafka.main);
        let other = others().find(|(_, broker)| scope(&broker.kafka.main) > own);
        let text = other.map(|(other, _)| {
            format!("Kafka clients of broker {other} cannot reach this broker or the partitions that it leads; set listen.kafka to an address that they can reach")
        });
        // Brokers on several hosts all have the default address if Kafka's protocol is unused.
        let is_shared = |own: &str, other: &str| own == other && scope(own) >= scope(address);
        let twin = others().find(|(_, broker)| {
            is_shared(&addresses.kafka.main, &broker.kafka.main)
                || is_shared(&addresses.kafka.external, &broker.kafka.external)
                || addresses.kafka.named.iter().any(|(name, own)| {
                    (broker.kafka.named.get(name)).is_some_and(|other| is_shared(own, other))
                })
        });
        let twin = twin.map(|(other, _)| {
            format!("broker {other} advertises the same address to Kafka clients, so they reach only one of the two; give each broker its own")
        });
        let missing = others().find_map(|(other, broker)| {
            let mut names = addresses.kafka.named.keys();
            let name = names.find(|name| !broker.kafka.named.contains_key(*name))?;
            Some(format!("broker {other} has no listener {name} in kafka.listeners, so clients can get the addresses of another listener; give all brokers the same Kafka listeners"))
        });
        warnings.set(WarningSubject::KafkaAddress, twin.or(text).or(missing));
    }

    fn check_inbound_streams(&mut self, lifecycle: &Lifecycle, topology: &Topology) {
        let has_inbound = topology
            .peers()
            .is_none_or(|peers| peers.has_inbound_streams());
        if has_inbound || topology.connected_brokers().len() == 1 {
            self.unreached_at = None;
            lifecycle.is_unreached.store(false, Ordering::Relaxed);
            return;
        }
        let now = Instant::now();
        let due = self.unreached_at.get_or_insert(now + UNREACHED_AFTER);
        if now >= *due {
            *due = now + LOG_INTERVAL;
            lifecycle.is_unreached.store(true, Ordering::Relaxed);
            tracing::warn!("{UNREACHED}");
        }
    }
}

/// The scope from which an address is reachable.
#[derive(Debug, PartialEq, PartialOrd)]
enum Scope {
    Unreachable,
    SameHost,
    Network,
}

fn scope(address: &str) -> Scope {
    match address.parse::<SocketAddr>() {
        _ if address.is_empty() => Scope::Unreachable,
        Ok(address) if address.ip().is_loopback() => Scope::SameHost,
        _ if address.starts_with("localhost:") => Scope::SameHost,
        _ => Scope::Network,
    }
}
