//! A connection to a source broker, with one request in flight at a time.

use std::collections::HashMap;
use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use timberline_client::ClientTls;
use timberline_kafka::messages::api_versions;
use timberline_kafka::{Request, frame};
use timberline_runtime::net::TcpStream;
use timberline_tls::{Outgoing, dial};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use crate::Error;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum response size: enough for a full fetch plus the largest batch.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Timberline lists delay topics only for this client ID.
const CLIENT: &str = "timberline-mirror";
/// The first two bytes of a TLS alert.
const TLS_ALERT: usize = 0x1503;
/// The `ApiVersions` version that all brokers support.
const VERSIONS_VERSION: i16 = 0;

/// A connection to a Kafka listener.
pub struct Connection {
    client_id: &'static str,
    pub(super) broker: i32,
    address: String,
    stream: Outgoing<TcpStream>,
    last_correlation_id: i32,
    /// The broker's supported version range for each API.
    supported: HashMap<i16, (i16, i16)>,
    /// When to log in again, before the broker ends the session.
    renew_at: Option<Instant>,
}

impl Connection {
    /// Connects to a source broker and requests its API versions.
    pub(super) async fn open(
        broker: i32,
        address: &str,
        tls: Option<&ClientTls>,
    ) -> Result<Connection, Error> {
        let connection = Connection::open_as(CLIENT, address, tls).await?;
        Ok(Connection {
            broker,
            ..connection
        })
    }

    /// Connects to an address with the given client ID, and requests the broker's API versions.
    ///
    /// # Errors
    /// [`Error::Unreachable`] or [`Error::InvalidResponse`].
    pub async fn open_as(
        client_id: &'static str,
        address: &str,
        tls: Option<&ClientTls>,
    ) -> Result<Connection, Error> {
        let opened = timeout(CONNECT_TIMEOUT, dial(address)).await;
        let opened = opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let stream = opened.map_err(|error| unreachable_at(address, &error))?;
        // Send small requests without delay.
        let _ = stream.set_nodelay(true);
        let stream = match tls {
            None => Outgoing::Plain(stream),
            Some(tls) => {
                let handshake = timeout(CONNECT_TIMEOUT, tls.shake_hands(address, stream)).await;
                let handshake = handshake.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
                handshake.map_err(|error| unreachable_at(address, &error))?
            }
        };
        let mut connection = Connection {
            client_id,
            broker: -1,
            address: address.to_owned(),
            stream,
            last_correlation_id: 0,
            supported: HashMap::new(),
            renew_at: None,
        };
        let request = api_versions::Request::default();
        let response = connection
            .request_with_version(&request, VERSIONS_VERSION)
            .await?;
        let supported = response.api_keys.iter();
        let supported = supported.map(|api| (api.api_key, (api.min_version, api.max_version)));
        connection.supported = supported.collect();
        Ok(connection)
    }

    /// A lifetime of 0 is unlimited.
    pub(super) fn set_session_lifetime(&mut self, ms: i64) {
        let usable = Duration::from_millis(ms.unsigned_abs()) / 4 * 3;
        self.renew_at = Instant::now().checked_add(usable).filter(|_| ms > 0);
    }

    /// False if the session is about to expire, so that a new connection is needed.
    pub(crate) fn is_fresh(&self) -> bool {
        self.renew_at.is_none_or(|at| Instant::now() < at)
    }

    /// Sends a request in the newest mutually supported version. The connection is unusable after
    /// an error.
    ///
    /// # Errors
    /// [`Error::UnsupportedApi`], and those of [`Connection::open_as`].
    pub async fn request<R: Request>(
        &mut self,
        request: &R,
        known: RangeInclusive<i16>,
    ) -> Result<R::Response, Error> {
        let supported = self.supported.get(&R::API.key).copied();
        let newest = supported.map(|(from, to)| (from, to.min(*known.end())));
        match newest.filter(|(from, to)| to >= from && to >= known.start()) {
            Some((_, version)) => self.request_with_version(request, version).await,
            None => Err(Error::UnsupportedApi {
                address: self.address.clone(),
                call: R::API.name,
            }),
        }
    }

    /// Sends a request in the given version.
    pub(super) async fn request_with_version<R: Request>(
        &mut self,
        request: &R,
        version: i16,
    ) -> Result<R::Response, Error> {
        self.last_correlation_id = self.last_correlation_id.wrapping_add(1);
        let pieces = frame::request(request, version, self.last_correlation_id, self.client_id);
        let result = timeout(RESPONSE_TIMEOUT, self.exchange(pieces)).await;
        let result = result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let unreadable = |cause: String| Error::InvalidResponse {
            address: self.address.clone(),
            cause,
        };
        let body = result.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => unreadable(error.to_string()),
            _ => unreachable_at(&self.address, &error),
        })?;
        let (id, response) = frame::read_response::<R>(body, version)
            .map_err(|error| unreadable(error.to_string()))?;
        match id == self.last_correlation_id {
            true => Ok(response),
            false => Err(unreadable(
                "the correlation ID does not match the request".to_owned(),
            )),
        }
    }

    async fn exchange(&mut self, pieces: Vec<Bytes>) -> io::Result<Bytes> {
        for piece in pieces {
            self.stream.write_all(&piece).await?;
        }
        self.stream.flush().await?;
        let length = self.stream.read_u32().await? as usize;
        if length > RESPONSE_BYTES_MAX {
            let reason = match length >> 16 {
                TLS_ALERT => "the broker accepts connections by TLS only",
                _ => "the server does not speak Kafka's protocol",
            };
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        let mut body = BytesMut::new();
        while body.len() < length {
            // Allocate as data arrives instead of trusting the declared length.
            body.reserve((length - body.len()).min(1 << 20));
            let left = (length - body.len()) as u64;
            if (&mut self.stream).take(left).read_buf(&mut body).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(body.freeze())
    }
}

fn unreachable_at(address: &str, error: &io::Error) -> Error {
    Error::Unreachable {
        address: address.to_owned(),
        cause: error.to_string(),
    }
}
