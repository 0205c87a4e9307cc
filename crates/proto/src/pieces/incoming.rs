//! Decodes incoming messages.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes, BytesMut};
use futures::Stream;
use http::StatusCode;
use http_body::Body;
use prost::Message;
use tonic::{Code, Status};

/// Size of the gRPC message prefix: a compression flag and a length.
const PREFIX_BYTES: usize = 5;

/// Received frames that have not been decoded.
#[derive(Debug, Default)]
struct Received {
    frames: VecDeque<Bytes>,
    len: usize,
}

impl Received {
    fn push(&mut self, frame: Bytes) {
        if !frame.is_empty() {
            self.len += frame.len();
            self.frames.push_back(frame);
        }
    }
}

impl Buf for Received {
    fn remaining(&self) -> usize {
        self.len
    }

    fn chunk(&self) -> &[u8] {
        self.frames.front().map_or(&[], |frame| frame)
    }

    fn advance(&mut self, mut count: usize) {
        assert!(count <= self.len, "there are {} bytes", self.len);
        self.len -= count;
        while let Some(first) = self.frames.front_mut().filter(|_| count > 0) {
            let step = count.min(first.len());
            first.advance(step);
            count -= step;
            if first.is_empty() {
                self.frames.pop_front();
            }
        }
    }

    /// Avoids copying if the bytes are within one frame.
    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        assert!(len <= self.len, "there are {} bytes", self.len);
        if let Some(first) = self.frames.front().filter(|first| first.len() >= len) {
            let bytes = first.slice(..len);
            self.advance(len);
            return bytes;
        }
        let mut bytes = BytesMut::with_capacity(len);
        while bytes.len() < len {
            let step = self.chunk().len().min(len - bytes.len());
            bytes.extend_from_slice(&self.chunk()[..step]);
            self.advance(step);
        }
        bytes.freeze()
    }
}

/// Decodes gRPC messages from an HTTP body.
#[derive(Debug)]
pub struct Incoming<B, T> {
    body: B,
    status: StatusCode,
    received: Received,
    bytes_max: usize,
    is_finished: bool,
    messages: PhantomData<fn() -> T>,
}

impl<B, T> Incoming<B, T>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    T: Message + Default,
{
    pub(super) fn new(body: B, status: StatusCode, bytes_max: usize) -> Incoming<B, T> {
        Incoming {
            body,
            status,
            received: Received::default(),
            bytes_max,
            is_finished: false,
            messages: PhantomData,
        }
    }

    /// Decodes a request body, limiting each message to `bytes_max`.
    pub fn of_request(body: B, bytes_max: usize) -> Incoming<B, T> {
        Incoming::new(body, StatusCode::OK, bytes_max)
    }

    /// The next message; `None` at the end.
    ///
    /// # Errors
    /// The peer's error status, or a transport error.
    pub async fn message(&mut self) -> Result<Option<T>, Status> {
        poll_fn(|cx| self.poll_message(cx)).await
    }

    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<T>, Status>> {
        if self.is_finished {
            return Poll::Ready(Ok(None));
        }
        let next = self.poll_received(cx);
        self.is_finished = matches!(next, Poll::Ready(Ok(None) | Err(_)));
        next
    }

    fn poll_received(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<T>, Status>> {
        loop {
            if let Some(message) = self.decode()? {
                return Poll::Ready(Ok(Some(message)));
            }
            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
                return Poll::Pending;
            };
            let frame = frame.transpose();
            let frame = frame.map_err(|error| Status::from_error(error.into()))?;
            match frame.map(|frame| frame.into_data()) {
                Some(Ok(data)) => self.received.push(data),
                Some(Err(frame)) => {
                    if let Ok(trailers) = frame.into_trailers()
                        && let Some(status) = Status::from_header_map(&trailers)
                    {
                        return Poll::Ready(match status.code() {
                            Code::Ok => Ok(None),
                            _ => Err(status),
                        });
                    }
                }
                None => return Poll::Ready(self.ended()),
            }
        }
    }

    /// Handles a body that ended without a gRPC status.
    fn ended(&self) -> Result<Option<T>, Status> {
        let message = format!(
            "the stream ended without a status (HTTP status {})",
            self.status
        );
        Err(match self.status {
            StatusCode::OK if self.received.len == 0 => return Ok(None),
            StatusCode::OK => Status::internal("the stream ended within a message"),
            StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT => Status::unavailable(message),
            StatusCode::UNAUTHORIZED => Status::unauthenticated(message),
            StatusCode::FORBIDDEN => Status::permission_denied(message),
            StatusCode::NOT_FOUND => Status::unimplemented(message),
            _ => Status::unknown(message),
        })
    }

    /// Decodes the next message if it has been fully received.
    fn decode(&mut self) -> Result<Option<T>, Status> {
        if self.received.len < PREFIX_BYTES {
            return Ok(None);
        }
        let mut prefix = [0; PREFIX_BYTES];
        let bytes = self.received.frames.iter().flatten();
        prefix
            .iter_mut()
            .zip(bytes)
            .for_each(|(to, from)| *to = *from);
        let [flag, length @ ..] = prefix;
        let length = u32::from_be_bytes(length) as usize;
        if flag != 0 {
            return Err(Status::unimplemented(
                "compressed messages are not supported",
            ));
        }
        if length > self.bytes_max {
            let limit = self.bytes_max;
            return Err(Status::out_of_range(format!(
                "a message has {length} bytes, but at most {limit} are allowed"
            )));
        }
        if self.received.len < PREFIX_BYTES + length {
            return Ok(None);
        }
        self.received.advance(PREFIX_BYTES);
        let message = T::decode((&mut self.received).take(length));
        message
            .map(Some)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

impl<B, T> Stream for Incoming<B, T>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    T: Message + Default,
{
    type Item = Result<T, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_message(cx).map(Result::transpose)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bytes_that_span_frames_are_copied() {
        let mut received = Received::default();
        let frame = Bytes::from(vec![1; 100]);
        let at = frame.as_ptr();
        received.push(frame);
        received.push(Bytes::new());
        received.push(Bytes::from_static(&[2; 100]));
        assert_eq!(received.copy_to_bytes(60).as_ptr(), at);
        let both = received.copy_to_bytes(80);
        assert_eq!((&both[..40], &both[40..]), (&[1; 40][..], &[2; 40][..]));
        assert_eq!(received.copy_to_bytes(60), vec![2; 60]);
        assert!(!received.has_remaining() && received.chunk().is_empty());
    }
}
