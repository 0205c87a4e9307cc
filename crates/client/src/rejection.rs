//! Detects that a broker rejected a connection because it requires TLS or a client certificate.
//! HTTP/2 would otherwise report only "connection closed".

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use timberline_tls::{HandshakeError, Outgoing, TLS_ONLY, asks_for_tls};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::error::{BoxError, Rejected, TransportCause};

/// Number of bytes of the peer's response to inspect after a failed write.
const RESPONSE_BYTES: usize = 512;

/// Holds the connection's rejection, once it is known.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rejection(Arc<OnceLock<Rejected>>);

impl Rejection {
    pub(crate) fn get(&self) -> Option<&Rejected> {
        self.0.get()
    }

    /// Returns the rejection if there is one, otherwise `error`.
    pub(crate) fn or(&self, error: hyper::Error) -> BoxError {
        match self.get() {
            Some(rejected) => Box::new(rejected.clone()),
            None => Box::new(error),
        }
    }

    fn record(&self, cause: TransportCause, message: &str) -> io::Error {
        let _ = self.0.set(Rejected {
            cause,
            message: message.to_owned(),
        });
        io::Error::new(io::ErrorKind::InvalidData, message)
    }
}

/// A stream wrapper that detects a rejection.
pub(crate) struct RejectionDetector<S> {
    stream: Outgoing<S>,
    rejection: Rejection,
    /// Whether nothing has been received yet.
    is_new: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> RejectionDetector<S> {
    pub(crate) fn new(stream: Outgoing<S>) -> RejectionDetector<S> {
        RejectionDetector {
            stream,
            rejection: Rejection::default(),
            is_new: true,
        }
    }

    pub(crate) fn rejection(&self) -> Rejection {
        self.rejection.clone()
    }

    fn read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        if let Err(error) = read {
            return Poll::Ready(Err(match HandshakeError::of(&error).is_some() {
                true => self
                    .rejection
                    .record(TransportCause::TlsFailed, &error.to_string()),
                false => error,
            }));
        }
        let received = &buffer.filled()[before..];
        if self.is_new && !received.is_empty() {
            self.is_new = false;
            if matches!(self.stream, Outgoing::Plain(_)) && asks_for_tls(received) {
                return Poll::Ready(Err(self
                    .rejection
                    .record(TransportCause::TlsRequired, TLS_ONLY)));
            }
        }
        Poll::Ready(Ok(()))
    }

    /// After a failed write, reads any rejection that the peer sent before closing the connection.
    /// The rejection is more informative than the write error.
    fn written<T>(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.is_new && matches!(result, Poll::Ready(Err(_))) {
            let mut response = [0; RESPONSE_BYTES];
            let mut response = ReadBuf::new(&mut response);
            if let Poll::Ready(Err(error)) = self.read(context, &mut response) {
                return Poll::Ready(Err(error));
            }
        }
        result
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for RejectionDetector<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().read(context, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for RejectionDetector<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_write(context, bytes);
        this.written(context, result)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_write_vectored(context, bytes);
        this.written(context, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_flush(context);
        this.written(context, result)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}
