//! Encoders for messages with large fields. They match prost, except that large fields come last,
//! which Protobuf permits.

use bytes::Bytes;
use prost::Message;
use prost::encoding::encoded_len_varint;

use crate::internal::{self as pb, outgoing_peer_message, raft_message};
use crate::pieces::gathered::{Gathered, ZERO_COPY_BYTES_MIN};
use crate::v1::{
    FetchRequest, FetchResponse, ProduceRequest, ProduceResponse, fetch_response, produce_request,
};

/// A message that may have large fields.
pub trait Pieces: Message + Sized {
    /// Encodes the message, referencing large fields without copying.
    fn gather(self, into: &mut Gathered) {
        into.message(&self);
    }
}

/// Encoded size of a length-delimited field with a number below 16.
fn len_of_field(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

impl Pieces for FetchRequest {}

impl Pieces for ProduceResponse {}

impl Pieces for FetchResponse {
    fn gather(self, into: &mut Gathered) {
        const DATA: u32 = 2;
        const BATCHES: u32 = 4;
        let mut data = match self.kind {
            Some(fetch_response::Kind::Data(data)) => data,
            kind => return into.message(&FetchResponse { kind }),
        };
        let batches = std::mem::take(&mut data.batches);
        let of_batches = batches.iter().map(|batch| len_of_field(batch.len()));
        into.begin(DATA, data.encoded_len() + of_batches.sum::<usize>());
        into.message(&data);
        for batch in batches {
            into.field(BATCHES, batch);
        }
    }
}

impl Pieces for ProduceRequest {
    fn gather(self, into: &mut Gathered) {
        const BATCH: u32 = 2;
        const BYTES: u32 = 4;
        let mut batch = match self.kind {
            Some(produce_request::Kind::Batch(batch)) if !batch.batch.is_empty() => batch,
            kind => return into.message(&ProduceRequest { kind }),
        };
        let bytes = std::mem::take(&mut batch.batch);
        into.begin(BATCH, batch.encoded_len() + len_of_field(bytes.len()));
        into.message(&batch);
        into.field(BYTES, bytes);
    }
}

impl Pieces for pb::OutgoingPeerMessage {
    fn gather(self, into: &mut Gathered) {
        const HELLO: u32 = 1;
        const BATCH: u32 = 2;
        /// Enough for the batch's tag and length, and for the checksum.
        const FRAMING_BYTES: usize = 16;
        let checksum = match self.message {
            Some(outgoing_peer_message::Message::Hello(hello)) => {
                into.begin(HELLO, hello.encoded_len());
                into.checksum_of(|into| into.message(&hello))
            }
            Some(outgoing_peer_message::Message::Batch(batch)) => {
                let len = batch.encoded_len();
                // A buffer that grows would copy the earlier payloads again.
                into.small
                    .reserve(len - shared_bytes(&batch) + FRAMING_BYTES);
                into.begin(BATCH, len);
                into.checksum_of(|into| peer_batch(batch, into))
            }
            None => 0,
        };
        into.message(&pb::OutgoingPeerMessage {
            message: None,
            checksum: self.checksum.and(Some(checksum)),
        });
    }
}

/// The size of the payloads that are sent without a copy.
fn shared_bytes(batch: &pb::PeerBatch) -> usize {
    let frames = batch
        .messages
        .iter()
        .flat_map(|message| match &message.body {
            Some(raft_message::Body::Append(append)) => &append.frames[..],
            _ => &[],
        });
    let lens = frames.map(|frame| frame.payload.len());
    lens.filter(|len| *len >= ZERO_COPY_BYTES_MIN).sum()
}

fn peer_batch(mut batch: pb::PeerBatch, into: &mut Gathered) {
    const MESSAGES: u32 = 1;
    for message in std::mem::take(&mut batch.messages) {
        into.begin(MESSAGES, message.encoded_len());
        raft_message(message, into);
    }
    into.message(&batch);
}

fn raft_message(mut message: pb::RaftMessage, into: &mut Gathered) {
    const APPEND: u32 = 9;
    const FRAMES: u32 = 4;
    const PAYLOAD: u32 = 2;
    let mut append = match message.body.take() {
        Some(raft_message::Body::Append(append)) => append,
        body => return into.message(&pb::RaftMessage { body, ..message }),
    };
    into.message(&message);
    into.begin(APPEND, append.encoded_len());
    let frames = std::mem::take(&mut append.frames);
    into.message(&append);
    for mut frame in frames {
        into.begin(FRAMES, frame.encoded_len());
        let payload: Bytes = std::mem::take(&mut frame.payload);
        into.message(&frame);
        if !payload.is_empty() {
            into.field(PAYLOAD, payload);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{FetchData, Hello, ProduceBatch};

    fn sizes() -> [usize; 5] {
        [0, 1, 200, 20_000, 300_000]
    }

    fn bytes(len: usize) -> Bytes {
        (0..len).map(|at| at as u8).collect()
    }

    /// The message's wire encoding, without the gRPC prefix.
    fn sent(message: impl Pieces) -> Vec<u8> {
        let len = message.encoded_len();
        let mut gathered = Gathered::default();
        message.gather(&mut gathered);
        let sent = gathered.pieces().concat();
        assert_eq!(sent.len(), len);
        sent
    }

    #[test]
    fn prost_decodes_zero_copy_messages() {
        let fetched = FetchData {
            topic_id: bytes(16),
            partition: 3,
            batches: sizes().map(bytes).into(),
            high_watermark: 7,
            ..FetchData::default()
        };
        let kind = Some(fetch_response::Kind::Data(fetched));
        let fetched = FetchResponse { kind };
        assert_eq!(
            FetchResponse::decode(&*sent(fetched.clone())).unwrap(),
            fetched
        );
        for len in sizes() {
            let batch = ProduceBatch {
                correlation_id: 1,
                topic_id: bytes(16),
                partition: 2,
                batch: bytes(len),
                transactional_id: "billing".to_owned(),
            };
            let kind = Some(produce_request::Kind::Batch(batch));
            let produced = ProduceRequest { kind };
            assert_eq!(
                ProduceRequest::decode(&*sent(produced.clone())).unwrap(),
                produced
            );
        }
        let kind = Some(produce_request::Kind::Hello(Hello::default()));
        let hello = ProduceRequest { kind };
        assert_eq!(
            ProduceRequest::decode(&*sent(hello.clone())).unwrap(),
            hello
        );
    }

    #[test]
    fn zero_copy_peer_batches_decode_unchanged() {
        let frames = sizes().map(|len| pb::Frame {
            header: bytes(64),
            payload: bytes(len),
        });
        let append = raft_message::Body::Append(pb::Append {
            prev_index: 5,
            frames: frames.into(),
            ..pb::Append::default()
        });
        let bodies = [
            Some(append),
            Some(raft_message::Body::TimeoutNow(pb::TimeoutNow {})),
            None,
        ];
        let batch = pb::PeerBatch {
            messages: bodies
                .map(|body| pb::RaftMessage {
                    group: 1,
                    from: 2,
                    to: 3,
                    term: 4,
                    body,
                })
                .into(),
            beats: bytes(41),
            shards: 2,
            ..pb::PeerBatch::default()
        };
        let message = Some(outgoing_peer_message::Message::Batch(batch.clone()));
        let sent = sent(pb::OutgoingPeerMessage {
            message,
            checksum: Some(0),
        });
        let Some(pb::peer_message::Message::Batch(bytes)) =
            pb::PeerMessage::decode(&*sent).unwrap().message
        else {
            panic!("not a batch");
        };
        assert_eq!(pb::PeerBatch::decode(bytes).unwrap(), batch);
    }
}
