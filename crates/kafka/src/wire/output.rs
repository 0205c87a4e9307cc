//! Encodes messages: small values are buffered, and records are referenced without copying.

use bytes::{BufMut, Bytes, BytesMut};

/// Slices smaller than this are copied, which is cheaper than keeping a separate buffer.
const ZERO_COPY_BYTES_MIN: usize = 1024;

/// A message being encoded.
#[derive(Debug)]
pub struct Output {
    version: i16,
    flexible: bool,
    pieces: Vec<Bytes>,
    open: BytesMut,
}

/// The total length of `pieces` in bytes.
pub fn total(pieces: &[Bytes]) -> usize {
    pieces.iter().map(Bytes::len).sum()
}

impl Output {
    /// Creates a writer for a message of the given version.
    pub fn new(version: i16, flexible: bool) -> Output {
        Output {
            version,
            flexible,
            pieces: Vec::new(),
            open: BytesMut::new(),
        }
    }

    /// The message version.
    pub fn version(&self) -> i16 {
        self.version
    }

    /// Whether the version uses the flexible encoding.
    pub fn is_flexible(&self) -> bool {
        self.flexible
    }

    /// Appends a copy of `bytes`.
    pub fn put(&mut self, bytes: &[u8]) {
        self.open.put_slice(bytes);
    }

    /// Appends bytes, without copying unless they are small.
    pub fn piece(&mut self, bytes: Bytes) {
        if bytes.len() < ZERO_COPY_BYTES_MIN {
            return self.put(&bytes);
        }
        self.close();
        self.pieces.push(bytes);
    }

    fn close(&mut self) {
        if !self.open.is_empty() {
            self.pieces.push(self.open.split().freeze());
        }
    }

    /// Writes an unsigned varint.
    pub fn varint(&mut self, mut value: u32) {
        while value >= 0x80 {
            self.open.put_u8(value as u8 | 0x80);
            value >>= 7;
        }
        self.open.put_u8(value as u8);
    }

    /// Writes a length prefix; `None` for null.
    pub(super) fn length(&mut self, length: Option<usize>, short: bool) {
        match (self.flexible, short) {
            (true, _) => self.varint(length.map_or(0, |length| length as u32 + 1)),
            (false, true) => self.open.put_i16(length.map_or(-1, |length| length as i16)),
            (false, false) => self.open.put_i32(length.map_or(-1, |length| length as i32)),
        }
    }

    /// An empty output for a length-prefixed field.
    pub(crate) fn part(&self) -> Output {
        Output::new(self.version, self.flexible)
    }

    /// Writes a structure's tagged fields, which must be sorted by tag.
    pub(crate) fn tags(&mut self, tags: Vec<(u32, Output)>) {
        if !self.flexible {
            return;
        }
        self.varint(tags.len() as u32);
        for (tag, field) in tags {
            let pieces = field.finish();
            self.varint(tag);
            self.varint(total(&pieces) as u32);
            pieces.into_iter().for_each(|piece| self.piece(piece));
        }
    }

    /// Returns the encoded buffers in order.
    pub fn finish(mut self) -> Vec<Bytes> {
        self.close();
        self.pieces
    }
}
