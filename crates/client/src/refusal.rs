//! Detects that a broker rejected a connection because it requires TLS or a client certificate.
//! HTTP/2 would otherwise report only "connection closed".

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use timberline_tls::{Outgoing, TLS_FAILED, TLS_ONLY, asks_for_tls};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Bytes of the peer's response to inspect after a failed write.
const ANSWER_BYTES: usize = 512;

/// The peer's reason for rejecting the connection, once known.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refusal(Arc<OnceLock<String>>);

impl Refusal {
    /// Returns the rejection if there is one, otherwise `error`.
    pub(crate) fn or(
        &self,
        error: hyper::Error,
    ) -> Box<dyn std::error::Error + Send + Sync + 'static> {
        match self.0.get() {
            Some(why) => why.as_str().into(),
            None => Box::new(error),
        }
    }

    fn is(&self, why: &str) -> io::Error {
        let _ = self.0.set(why.to_owned());
        io::Error::new(io::ErrorKind::InvalidData, why.to_owned())
    }
}

/// A stream wrapper that detects a rejection.
pub(crate) struct Listening<S> {
    stream: Outgoing<S>,
    refusal: Refusal,
    /// Whether nothing has been received yet.
    is_new: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Listening<S> {
    pub(crate) fn new(stream: Outgoing<S>) -> Listening<S> {
        Listening {
            stream,
            refusal: Refusal::default(),
            is_new: true,
        }
    }

    pub(crate) fn refusal(&self) -> Refusal {
        self.refusal.clone()
    }

    fn read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        if let Err(error) = read {
            let why = error.to_string();
            return Poll::Ready(Err(match why.starts_with(TLS_FAILED) {
                true => self.refusal.is(&why),
                false => error,
            }));
        }
        let came = &buffer.filled()[before..];
        if self.is_new && !came.is_empty() {
            self.is_new = false;
            if matches!(self.stream, Outgoing::Plain(_)) && asks_for_tls(came) {
                return Poll::Ready(Err(self.refusal.is(TLS_ONLY)));
            }
        }
        Poll::Ready(Ok(()))
    }

    /// After a failed write, reads any rejection that the peer sent before closing, which is the
    /// more useful error.
    fn written<T>(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.is_new && matches!(result, Poll::Ready(Err(_))) {
            let mut answer = [0; ANSWER_BYTES];
            let mut answer = ReadBuf::new(&mut answer);
            if let Poll::Ready(Err(error)) = self.read(context, &mut answer) {
                return Poll::Ready(Err(error));
            }
        }
        result
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Listening<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().read(context, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Listening<S> {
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
