//! Detects a corrupt length prefix.
//!
//! A checksum is verified only for a complete message, so an inflated length would stall the stream
//! on a live connection. The gRPC prefix is therefore compared with the length of the first field,
//! which is nearly the whole message.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame};
use timberline_proto::error::ApiError;
use tonic::Status;
use tonic::server::NamedService;
use tower_service::Service;

use super::convert::damaged;

/// Size of the gRPC message prefix: a flag and a length.
const PREFIX_BYTES: usize = 5;
/// Maximum encoded size of the first field's key and length.
const KEY_AND_LENGTH_BYTES: usize = 1 + 5;
const HEAD_BYTES: usize = PREFIX_BYTES + KEY_AND_LENGTH_BYTES;
/// Bytes allowed outside the first field, for the checksum and future fields.
const OTHER_FIELDS_BYTES_MAX: u64 = 64;

/// Tracks message boundaries in one stream.
#[derive(Default)]
struct Lengths {
    /// The first bytes of a message that has not been validated yet.
    head: Vec<u8>,
    /// Bytes until the next message.
    left: usize,
}

impl Lengths {
    fn take(&mut self, mut bytes: &[u8]) -> Result<(), ApiError> {
        loop {
            let passed = self.left.min(bytes.len());
            self.left -= passed;
            let Some((byte, rest)) = bytes[passed..].split_first() else {
                return Ok(());
            };
            self.head.push(*byte);
            bytes = rest;
            self.validate()?;
        }
    }

    /// Validates the header once it is complete, then skips the rest of the message.
    fn validate(&mut self) -> Result<(), ApiError> {
        let Some(([_, length @ ..], field)) = self.head.split_first_chunk::<PREFIX_BYTES>() else {
            return Ok(());
        };
        let length = u32::from_be_bytes(*length);
        if u64::from(length) > OTHER_FIELDS_BYTES_MAX {
            if self.head.len() < HEAD_BYTES {
                return Ok(());
            }
            let first = prost::encoding::decode_varint(&mut &field[1..]);
            if !first.is_ok_and(|first| u64::from(length) <= first + OTHER_FIELDS_BYTES_MAX) {
                return Err(damaged());
            }
        }
        self.left = length as usize - field.len();
        self.head.clear();
        Ok(())
    }
}

/// A request body that fails when a message length is corrupt.
struct CheckedBody(tonic::body::Body, Lengths);

impl Body for CheckedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.0).poll_frame(context));
        Poll::Ready(frame.map(|frame| {
            let frame = frame?;
            if let Some(bytes) = frame.data_ref() {
                self.1.take(bytes)?;
            }
            Ok(frame)
        }))
    }
}

/// A service whose requests are streams of `PeerMessage`.
#[derive(Clone)]
pub(super) struct WithCheckedLengths<S>(pub(super) S);

impl<S: NamedService> NamedService for WithCheckedLengths<S> {
    const NAME: &'static str = S::NAME;
}

type Request = http::Request<tonic::body::Body>;

impl<S: Service<Request>> Service<Request> for WithCheckedLengths<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request) -> S::Future {
        let checked = |body| tonic::body::Body::new(CheckedBody(body, Lengths::default()));
        self.0.call(request.map(checked))
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use timberline_proto::internal as pb;

    use super::*;

    fn message(batch_bytes: usize) -> Vec<u8> {
        let batch = vec![0xff; batch_bytes].into();
        let message = pb::PeerMessage {
            message: Some(pb::peer_message::Message::Batch(batch)),
            checksum: Some(7),
        };
        let length = message.encoded_len() as u32;
        [&[0][..], &length.to_be_bytes(), &message.encode_to_vec()].concat()
    }

    #[test]
    fn valid_messages_pass_however_they_are_split() {
        let mut stream = [0, 1, 57, 58, 200, 20_000, 3].map(message).concat();
        // Add a message with no fields.
        stream.extend([0; PREFIX_BYTES]);
        for cut in [1, 2, 7, 64, 100_000] {
            let mut lengths = Lengths::default();
            for piece in stream.chunks(cut) {
                lengths.take(piece).unwrap();
            }
            assert_eq!((lengths.left, lengths.head.len()), (0, 0), "{cut}");
        }
    }

    #[test]
    fn an_inflated_length_is_rejected_without_waiting_for_the_body() {
        for byte in 1..PREFIX_BYTES {
            let mut lengths = Lengths::default();
            lengths.take(&message(300)).unwrap();
            let mut damaged = message(10);
            damaged[byte] = 0x5a;
            assert!(lengths.take(&damaged[..HEAD_BYTES]).is_err(), "{byte}");
        }
    }
}
