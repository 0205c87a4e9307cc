//! Port allocation for brokers.
//!
//! Ports are chosen below the ephemeral range. Otherwise a client could take a stopped broker's
//! port, even by connecting to itself, and prevent the restart.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use rand::RngExt;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

/// Range searched for free ports. Ephemeral ports start at 32,768, and tests use 24,000 and above
/// for base ports.
const PORTS: Range<u16> = 12_000..24_000;
/// Maximum number of ports to try.
const TRIES_MAX: usize = 12_000;
/// The default first port of the first broker.
pub const BASE_PORT: u16 = 7071;
/// The default Kafka port. Further brokers use the following ports.
const KAFKA_PORT: u16 = 9092;
/// Port spacing between consecutive brokers.
const STEP: u16 = 10;

/// Where the search continues, because a broker may not have bound the last ports yet.
static NEXT: LazyLock<AtomicUsize> =
    LazyLock::new(|| rand::rng().random_range(0..PORTS.len()).into());

/// A broker's listen addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerAddresses {
    /// The gRPC listener for clients.
    pub grpc: SocketAddr,
    /// The inter-broker listener.
    pub peer: SocketAddr,
    /// The HTTP listener for probes and metrics.
    pub http: SocketAddr,
    /// The Kafka listener, if there is one.
    #[serde(default)]
    pub kafka: Option<SocketAddr>,
}

/// Number of ports per broker.
const PORTS_PER_BROKER: usize = 4;

impl BrokerAddresses {
    /// Finds unused loopback ports. Another process may bind them before the broker does.
    ///
    /// # Errors
    /// Fails if there are not enough free ports.
    pub fn free() -> Result<BrokerAddresses> {
        Ok(BrokerAddresses::free_for(1)?.remove(0))
    }

    /// Like [`free`](Self::free), for several brokers.
    ///
    /// # Errors
    /// Fails if there are not enough free ports.
    pub fn free_for(brokers: usize) -> Result<Vec<BrokerAddresses>> {
        // Keep every port bound until all are chosen, so that they are distinct.
        let mut held = Vec::new();
        for _ in 0..TRIES_MAX {
            if held.len() == PORTS_PER_BROKER * brokers {
                break;
            }
            let port = PORTS.start + (NEXT.fetch_add(1, Ordering::Relaxed) % PORTS.len()) as u16;
            if let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
                held.push((listener, loopback(port)));
            }
        }
        if held.len() < PORTS_PER_BROKER * brokers {
            return Err(Error::Invalid(
                "there are not enough free ports on 127.0.0.1".to_owned(),
            ));
        }
        let of = |ports: &[(TcpListener, SocketAddr)]| BrokerAddresses {
            grpc: ports[0].1,
            peer: ports[1].1,
            http: ports[2].1,
            kafka: Some(ports[3].1),
        };
        Ok(held.chunks(PORTS_PER_BROKER).map(of).collect())
    }

    /// Returns the addresses of the broker with 0-based index `at`. The gRPC, peer, HTTP and Kafka
    /// ports are consecutive, starting at `base + 10 * at`. With the default base, Kafka listeners
    /// use the conventional Kafka ports if those are free.
    ///
    /// # Errors
    /// [`Error::Invalid`] if a port would exceed 65535.
    pub fn from_base(base: u16, at: usize) -> Result<BrokerAddresses> {
        if base == 0 {
            return Err(Error::Invalid(
                "the base port cannot be 0; for free ports, use `timberline server --ephemeral`"
                    .to_owned(),
            ));
        }
        let first = u16::try_from(at)
            .ok()
            .and_then(|at| at.checked_mul(STEP))
            .and_then(|step| base.checked_add(step))
            .filter(|first| first.checked_add(3).is_some());
        let Some(first) = first else {
            return Err(Error::Invalid(format!(
                "with base port {base} the ports of broker {} are beyond 65535",
                at + 1
            )));
        };
        let usual = loopback(KAFKA_PORT + at as u16);
        let is_free = base == BASE_PORT && TcpListener::bind(usual).is_ok();
        Ok(BrokerAddresses {
            grpc: loopback(first),
            peer: loopback(first + 1),
            http: loopback(first + 2),
            kafka: Some(if is_free { usual } else { loopback(first + 3) }),
        })
    }

    /// Returns the name and address of the first listener whose port is in use.
    pub fn taken(&self) -> Option<(&'static str, SocketAddr)> {
        let all = [
            ("gRPC", self.grpc),
            ("peers", self.peer),
            ("HTTP", self.http),
        ];
        let kafka = self.kafka.map(|address| ("Kafka clients", address));
        all.into_iter()
            .chain(kafka)
            .find(|(_, address)| TcpListener::bind(address).is_err())
    }
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn free_ports_are_distinct_and_not_ephemeral() {
        let found = BrokerAddresses::free_for(5).unwrap();
        let ports: BTreeSet<u16> = found
            .iter()
            .flat_map(|at| [at.grpc.port(), at.peer.port(), at.http.port()])
            .collect();
        assert_eq!(ports.len(), 15);
        assert!(ports.iter().all(|port| PORTS.contains(port)));
    }

    #[test]
    fn ports_from_a_base_go_in_steps_of_ten() {
        let third = BrokerAddresses::from_base(BASE_PORT, 2).unwrap();
        let ports = [third.grpc, third.peer, third.http].map(|address| address.port());
        assert_eq!(ports, [7091, 7092, 7093]);
        assert!(BrokerAddresses::from_base(65_530, 0).is_ok());
        assert!(BrokerAddresses::from_base(65_530, 1).is_err());
        assert!(BrokerAddresses::from_base(1, 100_000).is_err());
    }

    #[test]
    fn a_port_in_use_is_found() {
        let mut addresses = BrokerAddresses::free().unwrap();
        assert_eq!(addresses.taken(), None);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        addresses.peer = listener.local_addr().unwrap();
        assert_eq!(addresses.taken(), Some(("peers", addresses.peer)));
    }
}
