//! The footer of a sealed segment, with its bounds, state and index.
//!
//! The footer follows the last frame. A trailer of [`TRAILER_LEN`] bytes ends the file and points
//! to it. No acknowledged data depends on the footer: a segment with a torn footer is sealed again,
//! and the checkpoint table also holds the producer state.

use crate::disk::DiskFile;
use crate::error::{Error, Result, unreadable_is_empty};
use crate::format::codec::{Malformed, Put, Reader, versioned_crc};
use crate::format::file_header::FIRST_FRAME;
use crate::format::index::SparseIndex;
use crate::format::kind::SegmentKind;
use crate::format::membership::Membership;
use crate::format::position::LogPosition;
use crate::format::producers::{Producers, has_transactions};

/// The size of the trailer in bytes.
pub(crate) const TRAILER_LEN: usize = 32;
const MAGIC: &[u8; 8] = b"TBLFOOTR";
/// The footer version without transactions.
const PLAIN: u32 = 1;
/// The footer version with transaction state and an index of aborted transactions.
const WITH_TRANSACTIONS: u32 = 2;
/// The footer version for compacted segments.
const VERSION: u32 = 3;

/// The footer of a sealed segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Footer {
    /// The position before the first entry.
    pub(crate) first: LogPosition,
    /// The position after the last entry.
    pub(crate) last: LogPosition,
    /// Producer state as of the last entry.
    pub(crate) producers: Producers,
    /// The sparse index.
    pub(crate) index: SparseIndex,
    /// Membership as of the last entry, if it is known.
    pub(crate) membership: Membership,
    /// Whether the segment is compacted.
    pub(crate) kind: SegmentKind,
}

impl Footer {
    /// Footer and trailer, to be written at `last.pos`.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(4096);
        self.first.encode(&mut out);
        self.last.encode(&mut out);
        out.blob(&self.membership.encode());
        let producers_at = out.len();
        self.producers.encode(&mut out);
        let has_transactions =
            has_transactions(&out[producers_at..]) || !self.index.aborted().is_empty();
        let version = match self.kind.chain() {
            Some(_) => VERSION,
            None if has_transactions => WITH_TRANSACTIONS,
            None => PLAIN,
        };
        self.index.encode(version > PLAIN, &mut out);
        if let Some(chain) = self.kind.chain() {
            out.u64(chain);
        }
        let (len, crc) = (out.len() as u64, versioned_crc(version, &out));
        out.raw(MAGIC);
        out.u32(version);
        out.u32(crc);
        out.u64(self.last.pos);
        out.u64(len);
        out
    }

    /// Reads the trailer checksum from the output of [`Footer::encode`].
    pub(crate) fn crc_of(encoded: &[u8]) -> u32 {
        let trailer = encoded.len().checked_sub(TRAILER_LEN);
        let fields = trailer.and_then(|at| read_trailer(encoded.get(at..)?));
        fields.map_or(0, |(_, crc, _, _)| crc)
    }

    fn decode(version: u32, bytes: &[u8]) -> Result<Footer, Malformed> {
        let mut reader = Reader::new(bytes);
        let footer = Footer {
            first: LogPosition::decode(&mut reader)?,
            last: LogPosition::decode(&mut reader)?,
            membership: Membership::decode(reader.blob()?)?,
            producers: Producers::decode(&mut reader)?,
            index: SparseIndex::decode(version > PLAIN, &mut reader)?,
            kind: SegmentKind::from_chain(
                (version > WITH_TRANSACTIONS)
                    .then(|| reader.u64())
                    .transpose()?,
            ),
        };
        if reader.is_empty() {
            Ok(footer)
        } else {
            Err(Malformed("bytes left over"))
        }
    }

    /// Returns the length and checksum of the bytes after `end`, if the trailer identifies them as
    /// a footer.
    ///
    /// # Errors
    /// I/O errors.
    pub(crate) fn extent(file: &dyn DiskFile, end: u64, name: &str) -> Result<Option<(u64, u32)>> {
        let io = || Error::io(format!("reading the footer of {name}"));
        let remaining = file.len().map_err(io())?.saturating_sub(end);
        if remaining < TRAILER_LEN as u64 {
            return Ok(None);
        }
        let mut trailer = [0; TRAILER_LEN];
        let read = file
            .read_at(end + remaining - TRAILER_LEN as u64, &mut trailer)
            .or_else(unreadable_is_empty)
            .map_err(io())?;
        let fields = read_trailer(&trailer).filter(|_| read == TRAILER_LEN);
        let whole = fields.filter(|(_, _, start, len)| {
            *start == end && len.checked_add(TRAILER_LEN as u64) == Some(remaining)
        });
        Ok(whole.map(|(_, crc, _, _)| (remaining, crc)))
    }

    /// Reads the footer of a file, if it has a whole one.
    ///
    /// # Errors
    /// I/O errors, and [`Error::NewerFormat`]. A torn, unreadable or absent footer is `Ok(None)`.
    pub(crate) fn read(file: &dyn DiskFile, name: &str) -> Result<Option<Footer>> {
        let io = || Error::io(format!("reading the footer of {name}"));
        let len = file.len().map_err(io())?;
        if len < FIRST_FRAME + TRAILER_LEN as u64 {
            return Ok(None);
        }
        let mut trailer = [0; TRAILER_LEN];
        let at = len - TRAILER_LEN as u64;
        let read = |at, buf: &mut [u8]| {
            let read = file.read_at(at, buf);
            read.or_else(unreadable_is_empty).map_err(io())
        };
        if read(at, &mut trailer)? != TRAILER_LEN {
            return Ok(None);
        }
        let Some((version, crc, start, footer_len)) = read_trailer(&trailer) else {
            return Ok(None);
        };
        if start.checked_add(footer_len) != Some(at) {
            return Ok(None);
        }
        let mut bytes = vec![0; footer_len as usize];
        let got = read(start, &mut bytes)?;
        if got != bytes.len() || versioned_crc(version, &bytes) != crc {
            return Ok(None);
        }
        if !(PLAIN..=VERSION).contains(&version) {
            return Err(Error::NewerFormat {
                what: format!("the footer of {name}"),
                found: version,
                known: VERSION,
            });
        }
        Ok(Self::decode(version, &bytes)
            .ok()
            .filter(|f| f.last.pos == start))
    }
}

fn read_trailer(bytes: &[u8]) -> Option<(u32, u32, u64, u64)> {
    let mut reader = Reader::new(bytes);
    if reader.raw(8).ok()? != MAGIC {
        return None;
    }
    Some((
        reader.u32().ok()?,
        reader.u32().ok()?,
        reader.u64().ok()?,
        reader.u64().ok()?,
    ))
}
