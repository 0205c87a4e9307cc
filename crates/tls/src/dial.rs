//! Connects to the first responding address of a HOST:PORT.
//!
//! Some addresses may be unreachable, such as IPv6 without a route, so attempts overlap (RFC 8305).
//! If DNS fails, the last resolved addresses are used.
//!
//! Local addresses are tried last, because another host's name may include an address that every
//! host has, such as Docker's bridge.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::LazyLock;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use timberline_runtime::net::{self, TcpStream};
use tokio::net::{TcpSocket, lookup_host};

/// Delay before also trying the next address, or before using cached addresses during a slow
/// lookup.
const FALLBACK_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of host names in the DNS cache.
const DNS_CACHE_ENTRIES_MAX: usize = 1024;

/// Each name's last resolved addresses.
static DNS_CACHE: LazyLock<Mutex<HashMap<String, Vec<SocketAddr>>>> = LazyLock::new(Mutex::default);

/// Connects to HOST:PORT. The host name is resolved again for each connection when possible.
///
/// # Errors
/// The name cannot be resolved, or none of its addresses is reachable.
pub async fn dial(address: &str) -> io::Result<TcpStream> {
    dial_prepared(address, None, |_| Ok(())).await
}

/// Like [`dial`], calling `prepare` on each socket first. Addresses that lead to the caller's own
/// listener `own` are skipped if remote ones exist.
///
/// # Errors
/// Any error from [`dial`] or `prepare`.
pub async fn dial_prepared(
    address: &str,
    own: Option<SocketAddr>,
    prepare: impl Fn(&TcpSocket) -> io::Result<()>,
) -> io::Result<TcpStream> {
    let addresses = ordered(resolve(address).await?, own, is_this_host);
    connect_to_any(addresses, prepare).await
}

/// Whether an address is local, including an interface's secondary addresses. Sends no packets.
pub fn is_this_host(address: SocketAddr) -> bool {
    let mut any_port = address;
    any_port.set_port(0);
    // With `ip_nonlocal_bind`, any address can be bound, but there is no route from another host's
    // address.
    address.ip().is_loopback()
        || UdpSocket::bind(any_port).is_ok_and(|socket| socket.connect(address).is_ok())
}

/// Resolves HOST:PORT, falling back to cached addresses.
///
/// # Errors
/// Fails if the lookup fails and nothing is cached.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    let name = address.to_owned();
    // The lookup continues in the background and updates the cache for later calls.
    let mut lookup = tokio::spawn(async move {
        let found: Vec<_> = lookup_host(&name).await?.collect();
        let mut known = DNS_CACHE.lock();
        if known.len() >= DNS_CACHE_ENTRIES_MAX {
            known.clear();
        }
        known.insert(name, found.clone());
        Ok(found)
    });
    let known = DNS_CACHE.lock().get(address).cloned();
    let Some(known) = known else {
        return lookup.await.map_err(io::Error::other)?;
    };
    let found = tokio::time::timeout(FALLBACK_DELAY, &mut lookup).await;
    match found {
        Ok(Ok(Ok(found))) => Ok(found),
        _ => Ok(known),
    }
}

async fn connect_to_any(
    addresses: Vec<SocketAddr>,
    prepare: impl Fn(&TcpSocket) -> io::Result<()>,
) -> io::Result<TcpStream> {
    let connect = async |address: SocketAddr| {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        prepare(&socket)?;
        net::connect(socket, address).await
    };
    let mut untried = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    loop {
        attempts.extend(untried.next().map(&connect));
        let next_is_due = async {
            match untried.len() {
                0 => std::future::pending().await,
                _ => tokio::time::sleep(FALLBACK_DELAY).await,
            }
        };
        tokio::select! {
            connected = attempts.next() => match connected {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => failure = error,
                None => return Err(failure),
            },
            () = next_is_due => {}
        }
    }
}

/// Returns the addresses to try, in order.
fn ordered(
    addresses: Vec<SocketAddr>,
    own: Option<SocketAddr>,
    is_this_host: impl Fn(SocketAddr) -> bool,
) -> Vec<SocketAddr> {
    if addresses.len() < 2 {
        return addresses;
    }
    let (mut local, remote): (Vec<_>, Vec<_>) = addresses
        .into_iter()
        .partition(|candidate| is_this_host(*candidate));
    if let Some(own) = own.filter(|_| !remote.is_empty()) {
        local.retain(|candidate| {
            *candidate != own && !(own.ip().is_unspecified() && candidate.port() == own.port())
        });
    }
    [interleave(remote), interleave(local)].concat()
}

/// Alternates between IPv4 and IPv6 addresses, preserving the order of each.
fn interleave(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let is_first = addresses.first().map(SocketAddr::is_ipv6);
    let (first, second): (Vec<_>, Vec<_>) = addresses
        .into_iter()
        .partition(|address| Some(address.is_ipv6()) == is_first);
    let (mut first, mut second) = (first.into_iter(), second.into_iter());
    let mut all = Vec::new();
    while first.len() + second.len() > 0 {
        all.extend(first.next());
        all.extend(second.next());
    }
    all
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    async fn listener() -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        (listener, address)
    }

    #[tokio::test]
    async fn an_unresponsive_address_does_not_block_the_next() {
        // With a full backlog, the listener ignores new connections.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let silent = socket.listen(0).unwrap();
        let address = silent.local_addr().unwrap();
        let mut waiting = Vec::new();
        while let Ok(connected) =
            tokio::time::timeout(FALLBACK_DELAY, TcpStream::connect(address)).await
        {
            waiting.push(connected.unwrap());
        }
        let (_listener, responsive) = listener().await;
        let stream = connect_to_any(vec![address, responsive], |_| Ok(()))
            .await
            .unwrap();
        assert_eq!(stream.peer_addr().unwrap(), responsive);
    }

    #[tokio::test]
    async fn the_next_address_is_tried_at_once_when_one_refuses() {
        let (listener, refuses) = listener().await;
        drop(listener);
        let (_listener, responsive) = self::listener().await;
        let stream = connect_to_any(vec![refuses, responsive], |_| Ok(()))
            .await
            .unwrap();
        assert_eq!(stream.peer_addr().unwrap(), responsive);
        let rejected = connect_to_any(vec![refuses], |_| Ok(())).await.unwrap_err();
        assert_eq!(rejected.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn an_unresolvable_name_uses_cached_addresses() {
        // The name is too long, so resolution fails without a DNS query.
        let name = &format!("{}:7", "n".repeat(300));
        let unknown = resolve(name).await;
        assert!(unknown.is_err(), "{unknown:?}");
        let address = "127.0.0.1:7".parse().unwrap();
        DNS_CACHE.lock().insert(name.clone(), vec![address]);
        assert_eq!(resolve(name).await.unwrap(), [address]);
    }

    #[test]
    fn local_addresses_come_last_and_the_own_listener_is_skipped() {
        let [bridge, other, any, beside] = ["172.17.0.1:1", "10.0.0.2:1", "0.0.0.0:1", "0.0.0.0:2"]
            .map(|address| address.parse::<SocketAddr>().unwrap());
        let tried = |own| ordered(vec![bridge, other], own, |candidate| candidate == bridge);
        assert_eq!(tried(None), [other, bridge]);
        assert_eq!(tried(Some(any)), [other]);
        assert_eq!(tried(Some(bridge)), [other]);
        assert_eq!(tried(Some(beside)), [other, bridge]);
        // If all addresses lead to the caller's own listener, none is skipped. The response shows
        // the caller that it reached itself.
        let own = ordered(vec![bridge, other], Some(any), |_| true);
        assert_eq!(own, [bridge, other]);
    }

    #[test]
    fn ipv4_and_ipv6_addresses_alternate() {
        let all = ["[::1]:1", "[::2]:1", "[::3]:1", "1.1.1.1:1", "2.2.2.2:1"];
        let all = all.map(|address| address.parse().unwrap()).to_vec();
        let ordered = ["[::1]:1", "1.1.1.1:1", "[::2]:1", "2.2.2.2:1", "[::3]:1"];
        assert_eq!(
            interleave(all),
            ordered.map(|candidate| candidate.parse().unwrap())
        );
    }
}
