//! A connection to a source broker, with one request in flight at a time.

use std::collections::HashMap;
use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use timberline_client::ClientTls;
use timberline_kafka::messages::api_versions;
use timberline_kafka::{Request, frame};
use timberline_tls::{Outgoing, dial};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::Error;

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// Maximum response size: enough for a full fetch plus the largest batch.
const ANSWER_MAX: usize = 256 << 20;
const CLIENT: &str = "timberline-mirror";
/// The first two bytes of a TLS alert.
const TLS_ALERT: usize = 0x1503;
/// The `ApiVersions` version that all brokers support.
const VERSIONS_VERSION: i16 = 0;

pub(crate) struct Connection {
    pub(super) broker: i32,
    address: String,
    stream: Outgoing<TcpStream>,
    last_id: i32,
    /// The broker's supported version range for each API.
    spoken: HashMap<i16, (i16, i16)>,
}

impl Connection {
    /// Connects to a broker and requests its API versions.
    pub(super) async fn open(
        broker: i32,
        address: &str,
        tls: Option<&ClientTls>,
    ) -> Result<Connection, Error> {
        let opened = timeout(CONNECT_WITHIN, dial(address)).await;
        let opened = opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let stream = opened.map_err(|error| unreachable_at(address, &error))?;
        // Send small requests without delay.
        let _ = stream.set_nodelay(true);
        let stream = match tls {
            None => Outgoing::Plain(stream),
            Some(tls) => {
                let shaken = timeout(CONNECT_WITHIN, tls.shake_hands(address, stream)).await;
                let shaken = shaken.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
                shaken.map_err(|error| unreachable_at(address, &error))?
            }
        };
        let mut connection = Connection {
            broker,
            address: address.to_owned(),
            stream,
            last_id: 0,
            spoken: HashMap::new(),
        };
        let asked = api_versions::Request::default();
        let told = connection.ask_in(&asked, VERSIONS_VERSION).await?;
        let spoken = told.api_keys.iter();
        let spoken = spoken.map(|one| (one.api_key, (one.min_version, one.max_version)));
        connection.spoken = spoken.collect();
        Ok(connection)
    }

    /// Sends a request in the newest mutually supported version. The connection is unusable after
    /// an error.
    pub(crate) async fn ask<R: Request>(
        &mut self,
        request: &R,
        known: RangeInclusive<i16>,
    ) -> Result<R::Response, Error> {
        let spoken = self.spoken.get(&R::API.key).copied();
        let newest = spoken.map(|(from, to)| (from, to.min(*known.end())));
        match newest.filter(|(from, to)| to >= from && to >= known.start()) {
            Some((_, version)) => self.ask_in(request, version).await,
            None => Err(Error::NotSpoken {
                address: self.address.clone(),
                call: R::API.name,
            }),
        }
    }

    /// Sends a request in the given version.
    pub(super) async fn ask_in<R: Request>(
        &mut self,
        request: &R,
        version: i16,
    ) -> Result<R::Response, Error> {
        self.last_id = self.last_id.wrapping_add(1);
        let pieces = frame::request(request, version, self.last_id, CLIENT);
        let answered = timeout(ANSWER_WITHIN, self.exchange(pieces)).await;
        let answered = answered.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let unreadable = |cause: String| Error::Unreadable {
            address: self.address.clone(),
            cause,
        };
        let answer = answered.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => unreadable(error.to_string()),
            _ => unreachable_at(&self.address, &error),
        })?;
        let (id, response) = frame::read_response::<R>(answer, version)
            .map_err(|error| unreadable(error.to_string()))?;
        match id == self.last_id {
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
        if length > ANSWER_MAX {
            let why = match length >> 16 {
                TLS_ALERT => "the broker accepts connections by TLS only",
                _ => "the server does not speak Kafka's protocol",
            };
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        let mut answer = BytesMut::new();
        while answer.len() < length {
            // Allocate as data arrives instead of trusting the declared length.
            answer.reserve((length - answer.len()).min(1 << 20));
            let left = (length - answer.len()) as u64;
            if (&mut self.stream).take(left).read_buf(&mut answer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(answer.freeze())
    }
}

fn unreachable_at(address: &str, error: &io::Error) -> Error {
    Error::Unreachable {
        address: address.to_owned(),
        cause: error.to_string(),
    }
}
