//! Checks that the advertised Kafka addresses reach this broker. With a wrong address, clients
//! bootstrap successfully and then cannot connect.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use timberline_kafka::frame;
use timberline_kafka::messages::api_versions;
use timberline_service::{Caller, Node, Phase, Session, WarningSubject};
use timberline_tls::{BrokerTls, HandshakeError, Outgoing, dial, is_this_host, resolve};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use uuid::Uuid;

use super::ListenerName;
use crate::config::BrokerConfig;

const TIMEOUT: Duration = Duration::from_secs(3);
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
const VERSION: i16 = 3;

#[derive(PartialEq)]
enum Problem {
    /// With the rest of the description.
    Unreachable(String),
    OtherServer,
    SharedWith(i32),
}

impl std::fmt::Display for Problem {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Problem::Unreachable(detail) => {
                write!(formatter, "no response at that address{detail}")
            }
            Problem::OtherServer => write!(formatter, "another server responds at that address"),
            Problem::SharedWith(id) => write!(formatter, "broker {id} advertises the same address"),
        }
    }
}

/// Checks the address and logs any problem. Warns for as long as another server responds.
pub(super) async fn check(
    node: Arc<Node>,
    listener: ListenerName,
    address: SocketAddr,
    tls: Option<Arc<BrokerTls>>,
) {
    let session = Session::new(&node, Caller::client(None));
    let advertised = listener.address(session.local_broker().1).to_owned();
    let (key, advertise_key) = listener.keys();
    // The other listeners' addresses need not be reachable from inside, unless only this host can
    // connect to them or they name this host. A loopback address may be that of a container's host.
    let resolved = resolve(&advertised).await.unwrap_or_default();
    let is_own = |at: &SocketAddr| !at.ip().is_loopback() && is_this_host(*at);
    let must_respond =
        listener == ListenerName::Main || address.ip().is_loopback() || resolved.iter().any(is_own);
    let why = problem(&session, &listener, (address, &advertised), tls.as_deref()).await;
    let Some(why) = why.filter(|why| must_respond || !matches!(why, Problem::Unreachable(_)))
    else {
        return;
    };
    match matches!(why, Problem::Unreachable(_)) {
        true => {
            tracing::warn!(address = advertised, %why, "this broker does not reach itself at the address advertised to Kafka clients, which can be normal behind NAT or a firewall. If clients cannot connect either, correct {advertise_key}, or {key}, which is {address}")
        }
        false => {
            tracing::warn!(address = advertised, %why, "the address advertised to Kafka clients is wrong; set {advertise_key} to an address at which they can reach this broker")
        }
    }
    let subject = match listener {
        ListenerName::Main => WarningSubject::KafkaRoute,
        ListenerName::External => WarningSubject::KafkaExternalRoute,
        ListenerName::Named(index, _) => WarningSubject::KafkaNamedRoute(index),
    };
    let (lifecycle, mut why) = (node.lifecycle(), Some(why));
    while why == Some(Problem::OtherServer) {
        let warning = format!(
            "another server responds at {advertised}, which this broker advertises to Kafka clients; correct {advertise_key}"
        );
        lifecycle.warnings.set(subject, Some(warning));
        let draining = lifecycle.reached(Phase::Draining);
        if tokio::time::timeout(RECHECK_INTERVAL, draining)
            .await
            .is_ok()
        {
            return;
        }
        why = problem(&session, &listener, (address, &advertised), tls.as_deref()).await;
    }
    lifecycle.warnings.set(subject, None);
}

/// Describes any problem with the address that this broker can detect.
async fn problem(
    session: &Session,
    listener: &ListenerName,
    (bound, advertised): (SocketAddr, &str),
    tls: Option<&BrokerTls>,
) -> Option<Problem> {
    let (me, _) = session.local_broker();
    let brokers = session.brokers();
    let mut others = brokers
        .iter()
        .filter(|(id, _)| **id != me && session.is_broker_live(**id));
    if let Some((id, _)) = others.find(|(_, broker)| listener.address(&broker.kafka) == advertised)
    {
        return Some(Problem::SharedWith(*id));
    }
    // A unique client ID identifies this connection among the broker's clients.
    let name = format!("address check {}", Uuid::new_v4());
    match tokio::time::timeout(TIMEOUT, reaches_self(session, advertised, &name, tls)).await {
        Ok(Ok(true)) => None,
        Ok(Ok(false)) if may_be_mapped(session.config(), bound, advertised) => {
            Some(Problem::Unreachable(
                " from a Kafka listener: seen from here, it is another port of this broker"
                    .to_owned(),
            ))
        }
        Ok(Ok(false)) => Some(Problem::OtherServer),
        // A server is listening but cannot be identified.
        Ok(Err(error)) if HandshakeError::of(&error).is_some() => {
            tracing::warn!(address = advertised, %error, "Kafka clients may refuse the certificate at the advertised address");
            None
        }
        // This host has run out of ephemeral ports.
        Ok(Err(error)) if error.kind() == io::ErrorKind::AddrNotAvailable => None,
        Ok(Err(error)) => Some(Problem::Unreachable(format!(": {error}"))),
        Err(_) => Some(Problem::Unreachable(format!(" within {TIMEOUT:?}"))),
    }
}

/// Whether an advertised address may be a port of a container's host, which inside the container is
/// one of the broker's other listeners.
fn may_be_mapped(config: &BrokerConfig, bound: SocketAddr, advertised: &str) -> bool {
    let Some((host, port)) = advertised.rsplit_once(':') else {
        return false;
    };
    let is_local = host == "localhost"
        || (advertised.parse::<SocketAddr>()).is_ok_and(|address| address.ip().is_loopback());
    let own = [config.listen.grpc, config.listen.peer, config.listen.http];
    is_local && !bound.ip().is_loopback() && own.iter().any(|own| port.parse() == Ok(own.port()))
}

/// Whether the address leads to this broker.
async fn reaches_self(
    session: &Session,
    address: &str,
    name: &str,
    tls: Option<&BrokerTls>,
) -> io::Result<bool> {
    let stream = dial(address).await?;
    let mut stream = match tls {
        None => Outgoing::Plain(stream),
        Some(tls) => match tls.caller().shake_hands(address, stream).await {
            Err(error) if HandshakeError::of(&error).is_some_and(|error| error.lacks_tls) => {
                return Ok(false);
            }
            secured => secured?,
        },
    };
    let request = api_versions::Request {
        client_software_name: "timberline".to_owned(),
        client_software_version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    for piece in frame::request(&request, VERSION, 1, name) {
        stream.write_all(&piece).await?;
    }
    stream.read_u32().await?;
    Ok(session.has_client(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_own_port_on_the_loopback_address_may_be_mapped() {
        let mut config = BrokerConfig::default();
        config.listen.peer.set_port(9093);
        for (bound, advertised, expected) in [
            ("0.0.0.0:29092", "localhost:9093", true),
            ("0.0.0.0:29092", "[::1]:9093", true),
            ("0.0.0.0:29092", "localhost:9094", false),
            ("0.0.0.0:29092", "kafka:9093", false),
            ("127.0.0.1:29092", "localhost:9093", false),
        ] {
            let found = may_be_mapped(&config, bound.parse().unwrap(), advertised);
            assert_eq!(found, expected, "{bound} {advertised}");
        }
    }
}
