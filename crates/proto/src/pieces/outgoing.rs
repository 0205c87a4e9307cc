//! Encodes outgoing messages.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes, BytesMut};
use futures::Stream;
use http::HeaderMap;
use http_body::{Body, Frame};
use prost::Message;
use prost::encoding::encode_varint;
use tonic::Status;

use super::Pieces;

/// Fields of at least this size get their own buffer. Copying smaller ones is cheaper than another
/// frame.
const ZERO_COPY_BYTES_MIN: usize = 64 << 10;
/// Small messages are coalesced up to this size.
const COALESCE_BYTES: usize = 32 << 10;

/// Encoded messages waiting to be sent.
#[derive(Debug, Default)]
pub struct Gathered {
    ready: VecDeque<Bytes>,
    small: BytesMut,
    /// The running checksum during [`Gathered::checksum_of`].
    checksum: Option<u32>,
}

impl Gathered {
    /// Encodes a message whose large fields have been removed.
    pub(super) fn message(&mut self, message: &impl Message) {
        self.small.reserve(message.encoded_len());
        self.write(|small| message.encode_raw(small));
    }

    /// CRC-32C of what `gather` adds, without the contents of a [`Gathered::field`].
    pub(super) fn checksum_of(&mut self, gather: impl FnOnce(&mut Gathered)) -> u32 {
        self.checksum = Some(0);
        gather(self);
        self.checksum.take().unwrap_or_default()
    }

    fn write(&mut self, write: impl FnOnce(&mut BytesMut)) {
        let from = self.small.len();
        write(&mut self.small);
        if let Some(checksum) = &mut self.checksum {
            *checksum = crc32c::crc32c_append(*checksum, &self.small[from..]);
        }
    }

    /// Writes a field's number and length. The caller must write its contents next.
    pub(super) fn begin(&mut self, number: u32, len: usize) {
        self.write(|small| {
            encode_varint(u64::from(number << 3 | 2), small);
            encode_varint(len as u64, small);
        });
    }

    /// Writes a `bytes` field.
    pub(super) fn field(&mut self, number: u32, bytes: Bytes) {
        self.begin(number, bytes.len());
        if bytes.len() < ZERO_COPY_BYTES_MIN {
            self.small.put(bytes);
        } else {
            self.flush();
            self.ready.push_back(bytes);
        }
    }

    /// Takes all buffered output.
    #[cfg(test)]
    pub(super) fn pieces(&mut self) -> Vec<Bytes> {
        self.flush();
        self.ready.drain(..).collect()
    }

    fn flush(&mut self) {
        if !self.small.is_empty() {
            self.ready.push_back(self.small.split().freeze());
        }
    }
}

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
