//! Detects seed names that resolve to this broker but may mean another one.
//!
//! A name may include an address that every host has, such as Docker's bridge, or cover several
//! brokers, such as a headless service. While the others are down, the name leads to this broker,
//! and each broker would bootstrap its own cluster.
//!
//! **Invariant.** The seed that a broker advertises is never ambiguous. Polling the seeds is in
//! `bootstrap`.

use std::net::SocketAddr;

use timberline_proto::internal as pb;
use timberline_tls::{is_this_host, resolve};

/// A seed and the addresses that its name resolves to.
struct Seed<'a> {
    name: &'a str,
    /// Addresses of this host.
    local: Vec<SocketAddr>,
    /// Addresses of other hosts.
    remote: Vec<SocketAddr>,
}

/// Returns the reason not to bootstrap, if a seed name that resolves to this broker may refer to
/// another broker.
pub(super) async fn ambiguity(
    responses: &[Option<pb::StatusResponse>],
    seeds: &[String],
    me: &pb::PeerIdentity,
) -> Option<String> {
    let mut resolved = Vec::new();
    for name in resolving_to_self(responses, seeds, me) {
        let addresses = resolve(name).await.unwrap_or_default();
        let (local, remote) = addresses
            .into_iter()
            .partition(|address| is_this_host(*address));
        resolved.push(Seed {
            name,
            local,
            remote,
        });
    }
    let Seed {
        name,
        local,
        remote,
    } = ambiguous(&resolved, seeds.len(), &me.peer_address)?;
    Some(format!(
        "the seed {name} resolves to this broker at {local:?}, but also has the addresses {remote:?} of other hosts. Start the brokers there, list each broker as a separate seed, or, if the name means only this broker, set listen.peer_advertise to {name}"
    ))
}

/// The seeds for which the response came from this broker itself.
fn resolving_to_self<'a>(
    responses: &[Option<pb::StatusResponse>],
    seeds: &'a [String],
    me: &pb::PeerIdentity,
) -> Vec<&'a str> {
    let is_own = |response: &Option<pb::StatusResponse>| {
        let responder = response
            .as_ref()
            .and_then(|response| response.answerer.as_ref());
        responder.is_some_and(|responder| responder.directory_id == me.directory_id)
    };
    let own = responses
        .iter()
        .zip(seeds)
        .filter(|(response, _)| is_own(response));
    own.map(|(_, seed)| seed.as_str()).collect()
}

fn ambiguous<'a>(
    own_seeds: &'a [Seed<'a>],
    seeds: usize,
    advertised: &str,
) -> Option<&'a Seed<'a>> {
    let mut others = own_seeds.iter().filter(|seed| seed.name != advertised);
    others.find(|seed| {
        // A broker may have both an IPv4 and an IPv6 address while its host knows only one of them.
        let has_rival = seed.remote.iter().any(|other| {
            let mut local = seed.local.iter();
            local.any(|own| own.is_ipv4() == other.is_ipv4())
        });
        // If the remaining seeds are other brokers, this seed is this broker, and the extra address
        // is its public one.
        has_rival && (seeds == 1 || own_seeds.len() > 1)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seed<'a>(name: &'a str, local: &[&str], remote: &[&str]) -> Seed<'a> {
        let parsed = |all: &[&str]| all.iter().map(|address| address.parse().unwrap()).collect();
        Seed {
            name,
            local: parsed(local),
            remote: parsed(remote),
        }
    }

    fn named(own_seeds: &[Seed<'_>], seeds: usize, advertised: &str) -> Option<String> {
        ambiguous(own_seeds, seeds, advertised).map(|seed| seed.name.to_owned())
    }

    #[test]
    fn a_seed_that_resolves_to_an_address_common_to_all_hosts_blocks_bootstrap() {
        let both = [
            seed("a:1", &["172.17.0.1:1", "10.0.0.1:1"], &[]),
            seed("b:1", &["172.17.0.1:1"], &["10.0.0.2:1"]),
        ];
        assert_eq!(named(&both, 3, "a:1").as_deref(), Some("b:1"));
        assert_eq!(named(&both[..1], 3, "10.0.0.1:1"), None);
    }

    #[test]
    fn an_only_seed_with_addresses_of_other_hosts_must_be_the_advertised_one() {
        let all = [seed("all:1", &["10.0.0.1:1"], &["10.0.0.2:1"])];
        assert_eq!(named(&all, 1, "10.0.0.1:1").as_deref(), Some("all:1"));
        assert_eq!(named(&all, 1, "all:1"), None);
    }

    #[test]
    fn one_broker_may_have_several_names_and_addresses() {
        let aliases = [
            seed("a:1", &["10.0.0.1:1"], &[]),
            seed("localhost:1", &["127.0.0.1:1"], &[]),
        ];
        assert_eq!(named(&aliases, 2, "10.0.0.1:1"), None);
        let public = [seed("a:1", &["10.0.0.1:1"], &["192.0.2.1:1"])];
        assert_eq!(named(&public, 3, "10.0.0.1:1"), None);
        let stale = [seed("a:1", &["10.0.0.1:1"], &["[fd00::1]:1"])];
        assert_eq!(named(&stale, 1, "10.0.0.1:1"), None);
    }
}
