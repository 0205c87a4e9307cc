//! Chooses the advertised address when the broker listens on a wildcard address and none is
//! configured.
//!
//! In a cluster, this is the source address of the route to the seeds. A standalone broker
//! advertises to each client the address that the client connected to.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use futures::future::join_all;
use timberline_config::{BrokerConfig, ConfigError};
use timberline_state::metadata::table::KafkaAddresses;
use timberline_tls::{dial_prepared, resolve};

/// Timeout for resolving a seed's name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks that the host still has its address.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between searches for a better address while the current one works.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);
/// The kernel's IPv4 routing table. Gateways are hexadecimal, with their bytes swapped.
const ROUTES: &str = "/proc/net/route";
/// Lists the host's IPv6 addresses, one per line: address, interface, prefix length, scope and
/// flags, all in hexadecimal.
const IPV6_ADDRESSES: &str = "/proc/net/if_inet6";

/// The host address that this broker advertises.
#[derive(Clone, Copy, Debug, Default)]
pub struct OwnHost(Option<IpAddr>);

impl OwnHost {
    /// Detects the address, if the broker is part of a cluster and needs one.
    ///
    /// # Errors
    /// [`ConfigError::Conflict`] naming the missing key.
    pub async fn find(config: &BrokerConfig) -> Result<OwnHost, ConfigError> {
        let listen = &config.listen;
        let keys = [
            (
                "listen.peer_advertise",
                Some(listen.peer),
                &listen.peer_advertise,
            ),
            (
                "listen.grpc_advertise",
                Some(listen.grpc),
                &listen.grpc_advertise,
            ),
            (
                "listen.http_advertise",
                Some(listen.http),
                &listen.http_advertise,
            ),
            (
                "listen.kafka_advertise",
                listen.kafka.0,
                &listen.kafka_advertise,
            ),
            (
                "listen.kafka_external_advertise",
                listen.kafka_external.0,
                &listen.kafka_external_advertise,
            ),
        ];
        let keys = keys.map(|(key, address, configured)| (key, address, configured.as_str()));
        let named = (config.kafka.named_listeners()).map(|(_, address, configured)| {
            ("kafka.advertised_listeners", Some(address), configured)
        });
        let keys = Vec::from_iter(keys.into_iter().chain(named));
        let mut missing = keys.into_iter().filter_map(|(key, address, configured)| {
            let address = address.filter(|address| address.ip().is_unspecified())?;
            is_missing(configured).then_some((key, address))
        });
        let Some((key, address)) = missing
            .next()
            .filter(|_| !config.cluster.seeds.0.is_empty())
        else {
            return Ok(OwnHost(None));
        };
        let mut seeds = Vec::new();
        for seed in &config.cluster.seeds.0 {
            let found = tokio::net::lookup_host(seed.as_str());
            if let Ok(Ok(found)) = tokio::time::timeout(LOOKUP_TIMEOUT, found).await {
                seeds.push(
                    found
                        .filter(|candidate| candidate.is_ipv4() || address.is_ipv6())
                        .collect(),
                );
            }
        }
        match choose_address(&seeds, listen.peer.port(), source_for) {
            Some(host) => {
                let table = timberline_runtime::read_proc_file(IPV6_ADDRESSES).unwrap_or_default();
                Ok(OwnHost(Some(stable_address(host, &table))))
            }
            None => Err(ConfigError::Conflict {
                key,
                message: format!(
                    "{address} cannot be advertised, and this host's address could not be detected: it has no route to a seed or cannot resolve one. Start the broker after the network is up, or configure the address"
                ),
            }),
        }
    }

    /// Completes when a seed is reachable from a better local address. A new address is better if
    /// the current address is lost or unreachable (after a new DHCP lease, or when an interface
    /// came up late), or if only the new address is listed as a seed.
    pub async fn changed(self, config: &BrokerConfig, is_unreached: impl Fn() -> bool) -> IpAddr {
        let Some(own) = self.0 else {
            return std::future::pending().await;
        };
        let found = async || OwnHost::find(config).await.ok().and_then(OwnHost::ip);
        let mut had_address = true;
        let mut looked_up = Instant::now();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let has_address = !is_lost(own);
            if std::mem::replace(&mut had_address, has_address) && !has_address {
                tracing::warn!(address = %own, "this host has lost the address that it advertises");
            }
            let works = has_address && !is_unreached();
            if works && looked_up.elapsed() < LOOKUP_INTERVAL {
                continue;
            }
            looked_up = Instant::now();
            let Some(new) = found()
                .await
                .filter(|new| *new != own && !new.is_loopback())
            else {
                continue;
            };
            if works && (is_seed(config, own).await || !is_seed(config, new).await) {
                continue;
            }
            // A route does not prove that a seed is reachable: while a switch restarts, another
            // network's default route remains. Also check whether the original route has returned.
            if any_seed_reachable(config).await && found().await == Some(new) {
                return new;
            }
        }
    }

    /// The address to advertise: the configured one, or else the bound one.
    pub fn advertised(self, configured: &str, bound: SocketAddr) -> String {
        match self.0.filter(|_| is_missing(configured)) {
            Some(host) if bound.ip().is_unspecified() => {
                SocketAddr::new(host, bound.port()).to_string()
            }
            _ if configured.is_empty() => bound.to_string(),
            _ => as_reached(
                configured,
                Some(bound.ip()).filter(|ip| !ip.is_unspecified()),
            ),
        }
    }

    /// The detected address, if detection was needed.
    pub fn ip(self) -> Option<IpAddr> {
        self.0
    }
}

/// Whether the seed list includes this broker under the address `host`.
async fn is_seed(config: &BrokerConfig, host: IpAddr) -> bool {
    let own = SocketAddr::new(host, config.listen.peer.port());
    let seeds = config.cluster.seeds.0.iter().map(|seed| resolve(seed));
    join_all(seeds)
        .await
        .into_iter()
        .flatten()
        .any(|addresses| addresses.contains(&own))
}

/// Whether any seed accepts a connection.
async fn any_seed_reachable(config: &BrokerConfig) -> bool {
    let seeds = config.cluster.seeds.0.iter();
    let dial = |seed| dial_prepared(seed, Some(config.listen.peer), |_| Ok(()));
    let dialed = seeds.map(|seed| tokio::time::timeout(CHECK_INTERVAL, dial(seed.as_str())));
    join_all(dialed)
        .await
        .iter()
        .any(|dialed| matches!(dialed, Ok(Ok(_))))
}

/// Whether a configured address lacks a specific host.
fn is_missing(configured: &str) -> bool {
    configured.is_empty() || wildcard_port(configured).is_some()
}

/// Returns the port if the address is a wildcard address.
fn wildcard_port(configured: &str) -> Option<u16> {
    let address: SocketAddr = configured.parse().ok()?;
    address.ip().is_unspecified().then_some(address.port())
}

/// The address to advertise to a client that connected to `reached`, which replaces a wildcard
/// host.
pub fn as_reached(configured: &str, reached: Option<IpAddr>) -> String {
    match wildcard_port(configured).zip(reached) {
        Some((port, host)) => SocketAddr::new(host, port).to_string(),
        None => configured.to_owned(),
    }
}

/// Chooses this host's address: a seed that matches this host and port, or else the source address
/// for reaching the seeds, preferably remote ones. `seeds` holds each seed's resolved addresses.
fn choose_address(
    seeds: &[Vec<SocketAddr>],
    port: u16,
    source_for: impl Fn(SocketAddr) -> Option<IpAddr>,
) -> Option<IpAddr> {
    let (mut own, mut sources, mut of_every_host) = (Vec::new(), Vec::new(), Vec::new());
    for addresses in seeds {
        let routed = addresses
            .iter()
            .filter_map(|to| Some((*to, source_for(*to)?)));
        let (local_addresses, elsewhere): (Vec<_>, Vec<_>) =
            routed.partition(|(to, from)| to.ip() == *from);
        // A name that also resolves to other hosts may include an address that every host has, such
        // as that of Docker's bridge.
        if elsewhere.is_empty() {
            own.extend(
                local_addresses
                    .iter()
                    .filter(|(to, _)| to.port() == port)
                    .map(|(_, from)| *from),
            );
            sources.extend(local_addresses.iter().map(|(_, from)| (false, *from)));
        } else {
            of_every_host.extend(local_addresses.iter().map(|(_, from)| *from));
        }
        sources.extend(elsewhere.iter().map(|(_, from)| (true, *from)));
    }
    own.sort_by_key(|own| of_every_host.contains(own));
    let reaches_others = own.iter().find(|own| sources.contains(&(true, **own)));
    let best_source = || {
        let best = sources
            .iter()
            .min_by_key(|(to_other, from)| (from.is_loopback(), !to_other));
        best.map(|(_, from)| from)
    };
    reaches_others.or(own.first()).or_else(best_source).copied()
}

/// Replaces a temporary IPv6 address, which the host prefers for outgoing connections but drops
/// within days, with the stable address in the same network.
fn stable_address(host: IpAddr, table: &str) -> IpAddr {
    // From linux/if_addr.h.
    const TEMPORARY: u128 = 0x01;
    const DEPRECATED_OR_TENTATIVE: u128 = 0x20 | 0x40;
    let IpAddr::V6(found) = host else { return host };
    let found = found.to_bits();
    let row = |line: &str| {
        let mut fields = line.split_whitespace();
        let mut next = || u128::from_str_radix(fields.next()?, 16).ok();
        let (address, _, _, _, flags) = (next()?, next()?, next()?, next()?, next()?);
        Some((address, flags))
    };
    let rows = || table.lines().filter_map(row);
    if !rows().any(|(address, flags)| address == found && flags & TEMPORARY != 0) {
        return host;
    }
    // Temporary addresses are generated within /64 networks.
    let mut same_network = rows().filter(|(address, _)| address >> 64 == found >> 64);
    same_network
        .find(|(_, flags)| flags & (TEMPORARY | DEPRECATED_OR_TENTATIVE) == 0)
        .map_or(host, |(address, _)| Ipv6Addr::from_bits(address).into())
}

/// Whether the host definitely lacks this address. Other errors, such as running out of file
/// descriptors, do not count.
fn is_lost(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// The source address for reaching `to`. Sends no packets.
fn source_for(to: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(to).ok()?;
    let source = socket.local_addr().ok()?.ip();
    (!source.is_unspecified()).then_some(source)
}

/// The local address that a client connected to. `None` if the client came through the gateway, as
/// with a container's published port, and so does not know that address.
pub(crate) fn reached_by(peer: SocketAddr, local: SocketAddr) -> Option<IpAddr> {
    static GATEWAYS: LazyLock<Vec<IpAddr>> =
        LazyLock::new(|| gateways(&timberline_runtime::read_proc_file(ROUTES).unwrap_or_default()));
    let is_through = GATEWAYS.contains(&peer.ip().to_canonical());
    (!is_through).then(|| local.ip().to_canonical())
}

fn gateways(routes: &str) -> Vec<IpAddr> {
    let gateway = |line: &str| {
        let field = line.split_whitespace().nth(2)?;
        let bytes = u32::from_str_radix(field, 16)
            .ok()
            .filter(|candidate| *candidate != 0)?;
        Some(Ipv4Addr::from(bytes.swap_bytes()).into())
    };
    routes.lines().skip(1).filter_map(gateway).collect()
}

/// The advertised addresses.
#[derive(Clone)]
pub struct Addresses {
    pub grpc: String,
    pub peer: String,
    pub http: String,
    pub kafka: KafkaAddresses,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_matching_the_local_address_and_port_is_this_broker() {
        let seeds = ["10.0.0.1:7072", "10.0.0.2:7072", "10.0.0.2:7172"];
        let seeds = seeds.map(|seed| vec![seed.parse().unwrap()]);
        let own: IpAddr = "10.0.0.2".parse().unwrap();
        // The host reaches the first seed from a different source address.
        let source = |to: SocketAddr| match to.ip() == own {
            true => Some(own),
            false => Some("192.168.0.2".parse().unwrap()),
        };
        assert_eq!(choose_address(&seeds, 7172, source), Some(own));
        // The broker is not a seed.
        let source = |_| Some("10.0.0.9".parse().unwrap());
        assert_eq!(choose_address(&seeds, 7072, source), source(seeds[0][0]));
        assert_eq!(choose_address(&seeds, 7072, |_| None), None);
    }

    #[test]
    fn an_address_common_to_all_hosts_is_not_advertised() {
        let name = |host: u8| {
            let addresses = [[172, 17, 0, 1], [10, 0, 0, host]];
            addresses.map(|ip| SocketAddr::from((ip, 7072))).to_vec()
        };
        let bridge = name(0)[0].ip();
        // Test the second seed, and a broker that is not a seed.
        for host in [2, 4] {
            let own = name(host)[1].ip();
            let source = |to: SocketAddr| Some(if to.ip() == bridge { bridge } else { own });
            assert_eq!(
                choose_address(&[1, 2, 3].map(name), 7072, source),
                Some(own)
            );
        }
        // The second seed reaches the others from a third address.
        let (own, third) = (name(2)[1].ip(), name(9)[1].ip());
        let source = |to: SocketAddr| {
            Some(if [bridge, own].contains(&to.ip()) {
                to.ip()
            } else {
                third
            })
        };
        assert_eq!(
            choose_address(&[1, 2, 3].map(name), 7072, source),
            Some(own)
        );
    }

    #[test]
    fn the_advertised_address_is_reachable() {
        let bound = |text: &str| text.parse::<SocketAddr>().unwrap();
        let found = OwnHost(Some("10.0.0.2".parse().unwrap()));
        assert_eq!(found.advertised("", bound("0.0.0.0:1")), "10.0.0.2:1");
        assert_eq!(
            found.advertised("0.0.0.0:9", bound("0.0.0.0:1")),
            "10.0.0.2:1"
        );
        assert_eq!(found.advertised("b1:9", bound("0.0.0.0:1")), "b1:9");
        assert_eq!(found.advertised("", bound("10.1.1.1:1")), "10.1.1.1:1");
        assert_eq!(
            found.advertised("0.0.0.0:9", bound("10.1.1.1:1")),
            "10.1.1.1:9"
        );
        let alone = OwnHost::default();
        assert_eq!(alone.advertised("", bound("0.0.0.0:1")), "0.0.0.0:1");
        let reached = Some("10.0.0.3".parse().unwrap());
        assert_eq!(as_reached("0.0.0.0:1", reached), "10.0.0.3:1");
        assert_eq!(as_reached("[::]:1", reached), "10.0.0.3:1");
        assert_eq!(as_reached("b1:1", reached), "b1:1");
        assert_eq!(as_reached("0.0.0.0:1", None), "0.0.0.0:1");
    }

    #[test]
    fn a_temporary_address_is_replaced_by_the_stable_one_in_its_network() {
        let table = "\
            fd000000000000010000000000000005 02 40 00 80 eth0\n\
            fd00000000000000aaaa000000000001 02 40 00 01 eth0\n\
            fd000000000000000000000000000004 02 40 00 20 eth0\n\
            fd000000000000000000000000000005 02 40 00 00 eth0\n\
            fd000000000000000000000000000006 02 40 00 80 eth0\n";
        let configured = |host: &str| stable_address(host.parse().unwrap(), table).to_string();
        assert_eq!(configured("fd00::aaaa:0:0:1"), "fd00::5");
        assert_eq!(configured("fd00::6"), "fd00::6");
        assert_eq!(configured("10.0.0.1"), "10.0.0.1");
    }

    #[test]
    fn gateways_are_read_as_the_kernel_writes_them() {
        let routes = "Iface Destination Gateway Flags\neth0 00000000 010011AC 0003\neth0 000011AC 00000000 0001\n";
        assert_eq!(gateways(routes), ["172.17.0.1".parse::<IpAddr>().unwrap()]);
    }

    #[tokio::test]
    async fn a_clustered_broker_does_not_start_without_an_address_to_advertise() {
        let mut config = BrokerConfig::default();
        config.listen.peer = "0.0.0.0:7072".parse().unwrap();
        assert_eq!(OwnHost::find(&config).await.unwrap().ip(), None, "alone");
        config.cluster.seeds.0 = vec!["127.0.0.1:7072".to_owned()];
        let found = OwnHost::find(&config).await.unwrap();
        assert_eq!(found.ip(), Some(Ipv4Addr::LOCALHOST.into()));
        config.listen.peer_advertise = "b1:7072".to_owned();
        assert_eq!(OwnHost::find(&config).await.unwrap().ip(), None, "named");
        config.listen.peer_advertise.clear();
        // An IPv4 listener has no IPv6 address.
        config.cluster.seeds.0 = vec!["[::1]:7072".to_owned()];
        let rejected = OwnHost::find(&config).await.unwrap_err().to_string();
        assert!(rejected.contains("listen.peer_advertise"), "{rejected}");
    }
}
