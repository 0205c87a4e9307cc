//! Sends slices of memory maps to sockets without copying them.
//!
//! A slice is recognized by its address, so the layers between a log and a socket pass on ordinary
//! bytes. A map is unregistered before it is unmapped.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, Weak};

use timberline_runtime::sync::RwLock;

/// Smaller slices are cheaper to copy, many in one system call.
const BYTES_MIN: usize = 64 << 10;

/// The length and the file of each registered map, by address.
static MAPS: RwLock<BTreeMap<usize, (usize, Weak<File>)>> = RwLock::new(BTreeMap::new());

/// Keeps a map registered.
#[derive(Debug)]
pub(super) struct Registration(usize);

impl Registration {
    pub(super) fn new(address: usize, len: usize, file: Weak<File>) -> Registration {
        MAPS.write().insert(address, (len, file));
        Registration(address)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        MAPS.write().remove(&self.0);
    }
}

/// The range of a file that a slice shows.
#[derive(Debug)]
pub struct FileRange<'a> {
    file: Arc<File>,
    pos: u64,
    bytes: &'a [u8],
}

impl<'a> FileRange<'a> {
    /// Returns `None` if the slice should be copied. It must hold only entries that are committed and
    /// durable on this broker, because others may be overwritten.
    pub fn of(bytes: &'a [u8]) -> Option<FileRange<'a>> {
        if bytes.len() < BYTES_MIN {
            return None;
        }
        let (maps, address) = (MAPS.read(), bytes.as_ptr().addr());
        let (start, (len, file)) = maps.range(..=address).next_back()?;
        let pos = Some(address - start).filter(|pos| pos + bytes.len() <= *len)?;
        Some(FileRange {
            file: file.upgrade()?,
            pos: pos as u64,
            bytes,
        })
    }

    /// Like a write of the slice to `socket`.
    ///
    /// # Errors
    /// Those of the socket and of the file.
    pub fn send(&self, socket: impl AsFd) -> io::Result<usize> {
        use rustix::io::Errno;
        let mut pos = self.pos;
        Ok(
            match rustix::fs::sendfile(&socket, &self.file, Some(&mut pos), self.bytes.len()) {
                // The file system or a sandbox lacks the system call.
                Err(Errno::INVAL | Errno::NOSYS | Errno::PERM) => {
                    rustix::io::write(socket, self.bytes)
                }
                sent => sent,
            }?,
        )
    }
}
