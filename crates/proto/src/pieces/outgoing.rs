//! Encodes outgoing messages.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes};
use futures::Stream;
use http::HeaderMap;
use http_body::{Body, Frame};
use tonic::Status;

use super::Pieces;
use crate::pieces::gathered::Gathered;

/// Small messages are coalesced up to this size.
const COALESCE_BYTES: usize = 32 << 10;

/// A request or response body.
#[derive(Debug)]
pub struct Outgoing<S> {
    messages: S,
    gathered: Gathered,
    /// The server's final status, once known.
    trailers: Option<HeaderMap>,
    is_finished: bool,
    is_server: bool,
}

impl<S> Outgoing<S> {
    /// A response body, which ends with a status.
    pub fn of_server(messages: S) -> Outgoing<S> {
        Outgoing {
            messages,
            gathered: Gathered::default(),
            trailers: None,
            is_finished: false,
            is_server: true,
        }
    }

    /// Creates a request body.
    pub(super) fn of_client<M>(messages: S) -> Outgoing<impl Stream<Item = Result<M, Status>>>
    where
        S: Stream<Item = M>,
    {
        let messages = futures::StreamExt::map(messages, Ok);
        Outgoing {
            is_server: false,
            ..Outgoing::of_server(messages)
        }
    }

    fn end(&mut self, status: &Status) {
        self.is_finished = true;
        if self.is_server {
            let mut trailers = HeaderMap::new();
            // If the status cannot be encoded as a header, send only its code.
            if status.add_header(&mut trailers).is_err() {
                trailers.clear();
                let _ = Status::new(status.code(), "").add_header(&mut trailers);
            }
            self.trailers = Some(trailers);
        }
    }
}

impl<S, M> Body for Outgoing<S>
where
    S: Stream<Item = Result<M, Status>> + Unpin,
    M: Pieces,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        while this.gathered.ready.is_empty() && !this.is_finished {
            match Pin::new(&mut this.messages).poll_next(cx) {
                Poll::Ready(Some(Ok(message))) => {
                    this.gathered.small.put_u8(0);
                    this.gathered.small.put_u32(message.encoded_len() as u32);
                    message.gather(&mut this.gathered);
                    if this.gathered.small.len() < COALESCE_BYTES && this.gathered.ready.is_empty()
                    {
                        continue;
                    }
                }
                Poll::Ready(Some(Err(status))) => this.end(&status),
                Poll::Ready(None) => this.end(&Status::ok("")),
                Poll::Pending if this.gathered.small.is_empty() => return Poll::Pending,
                Poll::Pending => {}
            }
            this.gathered.flush();
        }
        if let Some(piece) = this.gathered.ready.pop_front() {
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        let trailers = this.trailers.take();
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }
}
