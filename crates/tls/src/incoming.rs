//! Accepted connections. The first byte distinguishes TLS from plaintext, so a listener can accept
//! both while clients migrate.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use timberline_runtime::net::TcpStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::Accept;
use tokio_rustls::server::TlsStream;

use crate::broker::Presented;
use crate::{BrokerTls, Purpose};

/// The first byte of a TLS handshake (RFC 8446, section 5.1). No other supported protocol starts
/// with it.
const HANDSHAKE: u8 = 0x16;

/// The first byte of a TLS alert.
const ALERT: u8 = 0x15;

/// The response to a plaintext request on a TLS-only listener.
const TLS_REQUIRED_RESPONSE: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
    This port takes TLS only.\n";

/// Whether the response to a plaintext request demands TLS, with a TLS alert or with the HTTP error
/// that brokers and proxies send.
pub fn asks_for_tls(response: &[u8]) -> bool {
    let contains = |word: &[u8]| response.windows(word.len()).any(|at| at == word);
    response.starts_with(&[ALERT, 3])
        || response.starts_with(b"HTTP/1") && (contains(b"TLS") || contains(b"HTTPS"))
}

/// A listener's TLS settings.
#[derive(Clone, Debug)]
pub struct Accepts {
    /// The broker's certificate.
    pub tls: Arc<BrokerTls>,
    /// The listener's purpose.
    pub purpose: Purpose,
    /// Whether plaintext connections are accepted too.
    pub plain: bool,
}

/// The result of a handshake. Empty before the handshake and for plaintext connections.
#[derive(Clone, Debug, Default)]
pub struct PeerCertificate(Arc<OnceLock<Option<Presented>>>);

impl PeerCertificate {
    /// Whether the connection is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.0.get().is_some()
    }

    /// The common name in the peer's certificate.
    pub fn name(&self) -> Option<&Arc<str>> {
        self.0.get()?.as_ref()?.name.as_ref()
    }

    /// Whether the peer presented a broker's certificate.
    pub fn is_broker(&self) -> bool {
        let presented = self.0.get().and_then(Option::as_ref);
        presented.is_some_and(|presented| presented.is_broker)
    }
}

/// An accepted plaintext or TLS connection.
pub enum Incoming {
    /// A plaintext connection.
    Plain(TcpStream),
    /// Waiting for the first byte.
    New(TcpStream, Accepts, PeerCertificate),
    /// The handshake is in progress.
    Handshaking(Box<Accept<TcpStream>>, Accepts, PeerCertificate),
    /// An established TLS connection.
    Tls(Box<TlsStream<TcpStream>>),
    /// The connection was rejected or its handshake failed.
    Failed,
}

impl Incoming {
    /// Wraps an accepted connection. The last argument receives the result of any handshake.
    pub fn new(
        stream: TcpStream,
        settings: Option<&Accepts>,
        handshake_result: &PeerCertificate,
    ) -> Incoming {
        match settings {
            None => Incoming::Plain(stream),
            Some(settings) => Incoming::New(stream, settings.clone(), handshake_result.clone()),
        }
    }

    /// The socket, except during a handshake or after its failure.
    pub fn socket(&self) -> Option<&TcpStream> {
        match self {
            Incoming::Plain(stream) | Incoming::New(stream, ..) => Some(stream),
            Incoming::Tls(stream) => Some(stream.get_ref().0),
            Incoming::Handshaking(..) | Incoming::Failed => None,
        }
    }

    /// Drives protocol detection and the handshake to completion.
    fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            match self {
                Incoming::Plain(_) | Incoming::Tls(_) => return Poll::Ready(Ok(())),
                Incoming::Failed => return Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
                Incoming::New(stream, ..) => {
                    let mut first = [0; 1];
                    let mut first = ReadBuf::new(&mut first);
                    ready!(stream.poll_peek(context, &mut first))?;
                    let is_tls = first.filled() == [HANDSHAKE];
                    let is_over = first.filled().is_empty();
                    let Incoming::New(stream, settings, handshake_result) =
                        std::mem::replace(self, Incoming::Failed)
                    else {
                        continue;
                    };
                    *self = match is_tls {
                        true => {
                            let accept = settings.tls.accept(settings.purpose, stream);
                            Incoming::Handshaking(Box::new(accept), settings, handshake_result)
                        }
                        false if settings.plain || is_over => Incoming::Plain(stream),
                        false => {
                            if settings.purpose != Purpose::Kafka {
                                // Try to send the error response without blocking, and ignore any
                                // failure.
                                let _ = stream.try_write(TLS_REQUIRED_RESPONSE);
                            }
                            let reason =
                                "the connection is plaintext, but this listener requires TLS";
                            return Poll::Ready(Err(io::Error::new(
                                io::ErrorKind::InvalidData,
                                reason,
                            )));
                        }
                    };
                }
                Incoming::Handshaking(accept, ..) => {
                    let shaken = ready!(Pin::new(&mut **accept).poll(context));
                    let Incoming::Handshaking(_, settings, handshake_result) =
                        std::mem::replace(self, Incoming::Failed)
                    else {
                        continue;
                    };
                    let stream = shaken?;
                    let chain = stream.get_ref().1.peer_certificates();
                    let named = settings.tls.peer_identity(settings.purpose, chain)?;
                    let _ = handshake_result.0.set(named);
                    *self = Incoming::Tls(Box::new(stream));
                }
            }
        }
    }
}

macro_rules! open {
    ($self:ident, $context:ident, $stream:ident => $call:expr) => {{
        let this = $self.get_mut();
        ready!(this.poll_open($context))?;
        match this {
            Incoming::Plain(stream) => {
                let $stream = Pin::new(stream);
                $call
            }
            Incoming::Tls(stream) => {
                let $stream = Pin::new(stream);
                $call
            }
            _ => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }};
}

impl AsyncRead for Incoming {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        open!(self, context, stream => stream.poll_read(context, buffer))
    }
}

impl AsyncWrite for Incoming {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        open!(self, context, stream => stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        open!(self, context, stream => stream.poll_write_vectored(context, bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        open!(self, context, stream => stream.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Do not wait for a peer that has sent nothing.
        match self.get_mut() {
            Incoming::Plain(stream) | Incoming::New(stream, ..) => {
                Pin::new(stream).poll_shutdown(context)
            }
            Incoming::Tls(stream) => Pin::new(stream).poll_shutdown(context),
            Incoming::Handshaking(..) | Incoming::Failed => Poll::Ready(Ok(())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_only_responses_are_recognized() {
        let proxy =
            b"HTTP/1.1 400 Bad Request\r\n\r\nThe plain HTTP request was sent to HTTPS port";
        for response in [TLS_REQUIRED_RESPONSE, proxy, &[0x15, 3, 1, 0, 2, 2, 70]] {
            assert!(asks_for_tls(response));
        }
        for response in [
            &b"HTTP/1.1 404 Not Found\r\n\r\n"[..],
            b"",
            &[0, 0, 6, 4, 0],
        ] {
            assert!(!asks_for_tls(response));
        }
    }
}
