//! An encoded message that shares its large payloads.

use std::collections::VecDeque;

use bytes::{BufMut, Bytes, BytesMut};
use crc_fast::{CrcAlgorithm, Digest};
use prost::Message;
use prost::encoding::encode_varint;

/// Fields of at least this size get their own buffer. Copying smaller ones is cheaper than another
/// frame.
pub(crate) const ZERO_COPY_BYTES_MIN: usize = 64 << 10;

/// Encoded messages waiting to be sent.
#[derive(Debug, Default)]
pub struct Gathered {
    pub(crate) ready: VecDeque<Bytes>,
    pub(crate) small: BytesMut,
    /// The running checksum during [`Gathered::checksum_of`].
    checksum: Option<Digest>,
}

impl Gathered {
    /// Encodes a message whose large fields have been removed.
    pub(super) fn message(&mut self, message: &impl Message) {
        self.small.reserve(message.encoded_len());
        self.write(|small| message.encode_raw(small));
    }

    /// CRC-32C of what `gather` adds, without the contents of a [`Gathered::field`].
    pub(super) fn checksum_of(&mut self, gather: impl FnOnce(&mut Gathered)) -> u32 {
        self.checksum = Some(Digest::new(CrcAlgorithm::Crc32Iscsi));
        gather(self);
        self.checksum.take().map_or(0, |sum| sum.finalize() as u32)
    }

    fn write(&mut self, write: impl FnOnce(&mut BytesMut)) {
        let from = self.small.len();
        write(&mut self.small);
        if let Some(checksum) = &mut self.checksum {
            checksum.update(&self.small[from..]);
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

    pub(crate) fn flush(&mut self) {
        if !self.small.is_empty() {
            self.ready.push_back(self.small.split().freeze());
        }
    }
}
