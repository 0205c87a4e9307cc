//! Whether other brokers and clients reach this broker at the addresses that it tells them. What is wrong is logged, and a
//! broker that no other one connects to is not ready.
//!
//! Not here: connections of its own. It judges by the metadata and by the streams that others have opened.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::core::{Core, UNREACHED};

/// Brokers that this one is connected to connect to it sooner.
const UNREACHED_AFTER: Duration = Duration::from_secs(10);
/// Between two lines of the log about that.
const TOLD_EVERY: Duration = Duration::from_secs(60);

/// What was seen in earlier looks.
#[derive(Default)]
pub(super) struct Reach {
    /// While no broker is connected to this one: when the log is to tell.
    unreached_at: Option<Instant>,
    /// Another broker that tells clients this one's gRPC address.
    shares_address: Option<i32>,
    /// Another broker that Kafka's clients can use, while they can't use this one.
    serves_kafka: Option<i32>,
}

impl Reach {
    pub(super) fn look(&mut self, core: &Core) {
        self.look_for_inbound_streams(core);
        let (me, brokers) = (core.cluster.me(), core.cluster.brokers());
        let live = core.cluster.live_brokers();
        let others = || {
            let all = brokers.iter();
            all.filter(|(id, _)| **id != me && live.contains(id))
        };

        let other = others().find(|(_, broker)| broker.grpc == core.grpc_address);
        if let Some(other) = newly(&mut self.shares_address, other.map(|(id, _)| *id)) {
            tracing::warn!(
                other,
                address = core.grpc_address,
                "another broker tells clients the same address; set listen.grpc_advertise of each to one that leads to it alone"
            );
        }

        let address = &core.kafka_addresses.main;
        let other = others().find(|(_, broker)| scope(&broker.kafka.main) > scope(address));
        if let Some(other) = newly(&mut self.serves_kafka, other.map(|(id, _)| *id)) {
            tracing::warn!(
                other,
                address,
                "Kafka's clients of another broker can't reach this one, nor use the partitions that it leads; set listen.kafka to an address that they reach"
            );
        }
    }

    fn look_for_inbound_streams(&mut self, core: &Core) {
        let has_inbound = core
            .cluster
            .peers()
            .is_none_or(|peers| peers.has_inbound_streams());
        if has_inbound || core.cluster.connected_brokers().len() == 1 {
            self.unreached_at = None;
            core.is_unreached.store(false, Ordering::Relaxed);
            return;
        }
        let now = Instant::now();
        let due = self.unreached_at.get_or_insert(now + UNREACHED_AFTER);
        if now >= *due {
            *due = now + TOLD_EVERY;
            core.is_unreached.store(true, Ordering::Relaxed);
            tracing::warn!("{UNREACHED}");
        }
    }
}

/// Remembers a broker, and gives it if there was none before.
fn newly(before: &mut Option<i32>, now: Option<i32>) -> Option<i32> {
    let before = std::mem::replace(before, now);
    now.filter(|_| before.is_none())
}

/// Who can connect to an address.
#[derive(Debug, PartialEq, PartialOrd)]
enum Scope {
    Nobody,
    SameHost,
    Network,
}

fn scope(address: &str) -> Scope {
    match address.parse::<SocketAddr>() {
        _ if address.is_empty() => Scope::Nobody,
        Ok(address) if address.ip().is_loopback() => Scope::SameHost,
        _ if address.starts_with("localhost:") => Scope::SameHost,
        _ => Scope::Network,
    }
}
