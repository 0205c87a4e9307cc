//! The formats of a journal outside its data directory: the label before its ring, and the two
//! files with which the data directory refers to it.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;

use uuid::Uuid;

use crate::disk::{DiskFile, MappedFile};
use crate::format::codec::{Put, Reader, versioned_crc};
use crate::format::journal::encoding::BLOCK;

/// The file offset of the ring. No memory page holds both a label and a part of the ring.
const RING_START: u64 = 64 << 10;
/// The offsets of the label's two copies.
pub(crate) const LABEL_OFFSETS: [u64; 2] = [0, BLOCK];
const LABEL: &[u8; 8] = b"TBLJLABL";
const LOCATION: &[u8; 8] = b"TBLJPATH";
const POSITION: &[u8; 8] = b"TBLJSYNC";
/// Another version needs another version of the identity file, which is checked first.
const VERSION: u32 = 1;

/// Returns whole blocks, which can be written without reading them.
fn encode(magic: &[u8; 8], body: &[u8]) -> Vec<u8> {
    let mut bytes = magic.to_vec();
    bytes.u32(versioned_crc(VERSION, body));
    bytes.blob(body);
    bytes.resize(bytes.len().next_multiple_of(BLOCK as usize), 0);
    bytes
}

fn decode<'a>(magic: &[u8; 8], bytes: &'a [u8]) -> Option<Reader<'a>> {
    let mut reader = Reader::new(bytes.strip_prefix(magic)?);
    let (crc, body) = (reader.u32().ok()?, reader.blob().ok()?);
    (crc == versioned_crc(VERSION, body)).then(|| Reader::new(body))
}

/// The token of a journal that has never been used.
pub(crate) const UNUSED: u64 = 0;

/// Ties a journal to a state of its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Label {
    pub(crate) directory: Uuid,
    /// The generation of the last durable checkpoint table.
    pub(crate) generation: u64,
    /// A group commit that the data directory's position file has durably reached.
    pub(crate) position: u64,
    /// A random number of the last start, which tells copies apart that have since diverged.
    pub(crate) token: u64,
}

impl Label {
    pub(crate) fn unused(directory: Uuid, generation: u64) -> Label {
        Label {
            directory,
            generation,
            position: 0,
            token: UNUSED,
        }
    }

    /// Returns both copies.
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut body = Vec::new();
        body.uuid(self.directory);
        body.u64(self.generation);
        body.u64(self.position);
        body.u64(self.token);
        encode(LABEL, &body).repeat(LABEL_OFFSETS.len())
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Label> {
        let mut body = decode(LABEL, bytes)?;
        Some(Label {
            directory: body.uuid().ok()?,
            generation: body.u64().ok()?,
            position: body.u64().ok()?,
            token: body.u64().ok()?,
        })
    }
}

/// The absolute paths with which a journal was last used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) journal_dir: PathBuf,
    pub(crate) data_dir: PathBuf,
}

impl Location {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        body.blob(self.journal_dir.as_os_str().as_bytes());
        body.blob(self.data_dir.as_os_str().as_bytes());
        encode(LOCATION, &body)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Location> {
        let mut body = decode(LOCATION, bytes)?;
        let mut path = || Some(OsStr::from_bytes(body.blob().ok()?).into());
        Some(Location {
            journal_dir: path()?,
            data_dir: path()?,
        })
    }
}

/// What a data directory expects of its journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    /// A group commit that the journal must reach.
    pub(crate) seq: u64,
    /// The label's token before and after the last start.
    pub(crate) tokens: [u64; 2],
}

impl Position {
    pub(crate) fn encode(self) -> Vec<u8> {
        encode(
            POSITION,
            [self.seq, self.tokens[0], self.tokens[1]]
                .map(u64::to_le_bytes)
                .as_flattened(),
        )
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Position> {
        let mut body = decode(POSITION, bytes)?;
        Some(Position {
            seq: body.u64().ok()?,
            tokens: [body.u64().ok()?, body.u64().ok()?],
        })
    }
}

/// The part of a labelled file that holds the ring.
#[derive(Debug)]
pub(crate) struct RingFile(pub(crate) Arc<dyn DiskFile>);

impl DiskFile for RingFile {
    fn write_at(&self, pos: u64, bufs: &[&[u8]]) -> io::Result<()> {
        self.0.write_at(RING_START + pos, bufs)
    }

    fn write_device_at(&self, pos: u64, buf: &[u8]) -> io::Result<()> {
        self.0.write_device_at(RING_START + pos, buf)
    }

    fn read_at(&self, pos: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.0.read_at(RING_START + pos, buf)
    }

    fn read_device_at(&self, pos: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.0.read_device_at(RING_START + pos, buf)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }

    fn start_write_back(&self, from: u64, to: u64) {
        self.0.start_write_back(RING_START + from, RING_START + to);
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.len()?.saturating_sub(RING_START))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(RING_START + len)
    }

    fn reserve(&self, from: u64, to: u64) -> io::Result<()> {
        self.0.reserve(RING_START + from, RING_START + to)
    }

    fn map(&self, _: u64) -> io::Result<Arc<dyn MappedFile>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
