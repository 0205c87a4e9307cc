//! `timberline probe`: health checks for environments without an HTTP client.
//!
//! Sends one HTTP/1.1 request without starting a runtime.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};

use timberline_client::ClientTls;

use crate::connect::TlsArgs;
use crate::failure::{Failure, TLS_REFUSED, UNREACHABLE};
use crate::output::print_text;
use crate::ports::{self, Protocol};
use crate::values::parse_duration;

/// Response size limit. A broker responds with a single line.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// Check a broker's liveness, readiness or startup (exit code 3 on failure, 1 if unreachable).
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline probe
  timberline probe livez --http broker1:7073

In a container: HEALTHCHECK CMD [\"/timberline\", \"probe\"]")]
pub(crate) struct ProbeArgs {
    /// The probe to run.
    #[arg(value_enum, default_value_t)]
    probe: Probe,

    /// The broker's HTTP listener.
    #[arg(
        long,
        env = "TIMBERLINE_LISTEN__HTTP",
        default_value = "127.0.0.1:7073",
        value_name = "HOST:PORT"
    )]
    http: String,

    /// Response timeout.
    #[arg(long, default_value = "2s", value_parser = parse_duration, value_name = "TIME")]
    timeout: Duration,

    #[command(flatten)]
    tls: TlsArgs,
}

#[derive(Clone, Copy, Debug, Default, ValueEnum)]
enum Probe {
    /// The broker is ready: recovered, writable, not draining, and the metadata has a leader.
    #[default]
    Readyz,
    /// The broker process responds.
    Livez,
    /// The broker has finished starting.
    Startupz,
}

impl Probe {
    fn path(self) -> &'static str {
        match self {
            Probe::Readyz => "/readyz",
            Probe::Livez => "/livez",
            Probe::Startupz => "/startupz",
        }
    }
}

pub(crate) fn run(args: &ProbeArgs) -> Result<(), Failure> {
    let unreachable = |reason: &str| {
        Failure::failed(format!("no response from {}: {reason}", args.http))
            .reason(UNREACHABLE)
            .next("Start the broker, or specify its HTTP listener with --http HOST:PORT.")
    };
    let tls = args.tls.load()?;
    let until = Instant::now() + args.timeout;
    let addresses = args
        .http
        .to_socket_addrs()
        .map_err(|error| unreachable(&error.to_string()))?;
    let mut reason = "the hostname does not resolve to an address".to_owned();
    for address in addresses {
        match request(
            address,
            (&args.http, tls.as_ref()),
            args.probe.path(),
            until,
        ) {
            Ok((200, text)) => return print_text(&text),
            Ok((400, text)) => reason = text.trim_end().to_owned(),
            Ok((_, text)) => return Err(Failure::unhealthy(text.trim_end())),
            Err(error) => reason = error.to_string(),
        }
    }
    let found = (Instant::now() < until)
        .then(|| ports::detect(&args.http, tls.as_ref()))
        .flatten();
    let tls_failure =
        |cause: &str| Failure::failed(format!("{} {cause}", args.http)).reason(TLS_REFUSED);
    Err(match (found, &tls) {
        (Some(Protocol::Tls), None) => ports::requires_tls(&args.http, Protocol::Http),
        (Some(Protocol::Tls), Some(_)) => {
            tls_failure(&format!("rejected an HTTPS request: {reason}"))
                .next("Check --tls-ca, --tls-certificate if the broker requires one, and that --http is the HTTP listener, by default port 7073.")
        }
        (Some(Protocol::Http), Some(_)) => {
            tls_failure("does not use TLS").next("Omit --tls and --tls-ca (TIMBERLINE_TLS_CA).")
        }
        _ => found
            .and_then(|found| ports::mismatch(&args.http, found, Protocol::Http, "--http"))
            .unwrap_or_else(|| unreachable(&reason)),
    })
}

/// Returns the response status and body.
fn request(
    address: SocketAddr,
    (host, tls): (&str, Option<&ClientTls>),
    path: &str,
    until: Instant,
) -> std::io::Result<(u16, String)> {
    // Sockets reject a zero timeout.
    let left = || {
        until
            .saturating_duration_since(Instant::now())
            .max(Duration::from_millis(1))
    };
    let stream = TcpStream::connect_timeout(&address, left())?;
    stream.set_write_timeout(Some(left()))?;
    stream.set_read_timeout(Some(left()))?;
    match tls {
        None => exchange(stream, host, path),
        Some(tls) => exchange(tls.wrap(host, stream)?, host, path),
    }
}

fn exchange(
    mut stream: impl Read + Write,
    host: &str,
    path: &str,
) -> std::io::Result<(u16, String)> {
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"
    )?;
    let mut response = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response)?;
    parse(&String::from_utf8_lossy(&response)).ok_or_else(|| std::io::ErrorKind::InvalidData.into())
}

fn parse(response: &str) -> Option<(u16, String)> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    let status = head
        .strip_prefix("HTTP/1.1 ")?
        .get(..3)?
        .parse::<u16>()
        .ok()?;
    Some((status, body.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_parsed() {
        let response = "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 9\r\n\r\ndraining\n";
        assert_eq!(parse(response), Some((503, "draining\n".to_owned())));
        for wrong in [
            "",
            "HTTP/1.1 200 OK\r\n",
            "SSH-2.0-x\r\n\r\n",
            "HTTP/1.1 2\r\n\r\n",
        ] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
