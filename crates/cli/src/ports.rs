//! Finds out which protocol a port serves, so that an error can name the real cause.

use std::io::{Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use timberline_client::ClientTls;
use timberline_tls::TLS_ONLY;

use crate::failure::{Failure, TLS_REFUSED, USE_TLS, WRONG_PORT};

const TIMEOUT: Duration = Duration::from_secs(1);
/// A Kafka ApiVersions request with the correlation ID `port`. Other servers reject it in their own
/// protocol. It is longer than the HTTP/2 preface, which a server reads in full.
const REQUEST: &[u8] = b"\0\0\0\x18\0\x12\0\0port\0\x0etimberline-cli";
/// The HTTP/2 preface and an empty SETTINGS frame.
const HTTP2: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// A TLS record with an empty ClientHello, which a TLS server rejects with an alert.
const TLS_HELLO: &[u8] = b"\x16\x03\x01\0\x04\x01\0\0\0";

/// The protocol of a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Grpc,
    Kafka,
    Http,
    /// TLS, with an unknown protocol inside.
    Tls,
}

impl Protocol {
    fn name(self) -> &'static str {
        match self {
            Protocol::Grpc => "gRPC",
            Protocol::Kafka => "Kafka",
            Protocol::Http => "HTTP",
            Protocol::Tls => "TLS",
        }
    }

    fn of_response(response: &[u8]) -> Option<Protocol> {
        match response {
            [_, _, _, _, b'p', b'o', b'r', b't', ..] => Some(Protocol::Kafka),
            [0x15, 3, ..] => Some(Protocol::Tls),
            [0, 0, _, 4, 0, 0, 0, 0, 0, ..] => Some(Protocol::Grpc),
            _ if !response.starts_with(b"HTTP/1") => None,
            _ if memchr::memmem::find(response, b"TLS").is_some() => Some(Protocol::Tls),
            _ => Some(Protocol::Http),
        }
    }
}

fn exchange(mut stream: impl Read + Write, request: &[u8]) -> Option<Protocol> {
    let mut response = [0; 512];
    if let Err(error) = stream.write_all(request) {
        // Only the gRPC listeners reject HTTP/1.1 during the TLS handshake.
        return error
            .to_string()
            .contains("NoApplicationProtocol")
            .then_some(Protocol::Grpc);
    }
    let len = stream.read(&mut response).ok()?;
    Protocol::of_response(&response[..len])
}

/// Detects the protocol at HOST:PORT, inside TLS if necessary and possible. Sends no credentials
/// other than the client certificate. Blocking.
pub(crate) fn detect(address: &str, tls: Option<&ClientTls>) -> Option<Protocol> {
    let connect = || {
        let stream = address
            .to_socket_addrs()
            .ok()?
            .find_map(|address| TcpStream::connect_timeout(&address, TIMEOUT).ok())?;
        stream.set_read_timeout(Some(TIMEOUT)).ok()?;
        Some(stream)
    };
    let encrypted = || exchange(tls?.wrap(address, connect()?).ok()?, REQUEST);
    let plain = |request| exchange(connect()?, request);
    encrypted()
        .or_else(|| plain(REQUEST))
        .or_else(|| plain(HTTP2))
        .or_else(|| plain(TLS_HELLO))
}

/// The error for a port with another protocol than `flag` expects, if that is the case.
pub(crate) fn mismatch(
    address: &str,
    found: Protocol,
    expected: Protocol,
    flag: &str,
) -> Option<Failure> {
    let port = match expected {
        _ if found == expected || found == Protocol::Tls => return None,
        Protocol::Kafka => 9092,
        Protocol::Http => 7073,
        _ => 7071,
    };
    let (found, expected) = (found.name(), expected.name());
    let failure = Failure::failed(format!(
        "{address} serves the {found} protocol, but this command needs {expected}"
    ));
    Some(
        failure
            .next(format!(
                "Check {flag}: it takes the broker's {expected} listener, by default port {port}."
            ))
            .reason(WRONG_PORT),
    )
}

/// The error for a plaintext connection to a TLS listener.
pub(crate) fn requires_tls(address: &str, expected: Protocol) -> Failure {
    let next = match expected {
        Protocol::Kafka => {
            "Specify the source's CA with --from-tls-ca FILE, or trust the system CAs with --from-tls."
        }
        _ => USE_TLS,
    };
    Failure::failed(format!("cannot reach {address}: {TLS_ONLY}"))
        .next(next)
        .reason(TLS_REFUSED)
}

/// Returns an error if none of the addresses serves the expected protocol, and one serves another.
pub(crate) async fn check(
    addresses: Vec<String>,
    tls: Option<ClientTls>,
    expected: Protocol,
    flag: &'static str,
) -> Option<Failure> {
    let (sender, failure) = tokio::sync::oneshot::channel();
    // A runtime would wait for a blocking task at exit.
    std::thread::spawn(move || {
        let found = addresses
            .iter()
            .filter_map(|address| Some((address, detect(address, tls.as_ref())?)));
        let failures: Option<Vec<_>> = found
            .map(|(address, found)| match (found, &tls) {
                (Protocol::Tls, None) => Some(requires_tls(address, expected)),
                (Protocol::Kafka, Some(_))
                    if found == expected && detect(address, None) == Some(found) =>
                {
                    Some(
                        Failure::failed(format!(
                            "{address} accepts plaintext, but the TLS connection failed"
                        ))
                        .next(
                            "If the listener does not use TLS, omit --from-tls and --from-tls-ca.",
                        )
                        .reason(TLS_REFUSED),
                    )
                }
                _ => mismatch(address, found, expected, flag),
            })
            .collect();
        let _ = sender.send(failures.and_then(|failures| failures.into_iter().next()));
    });
    tokio::time::timeout(TIMEOUT, failure).await.ok()?.ok()?
}
