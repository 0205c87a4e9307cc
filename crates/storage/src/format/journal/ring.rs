//! The journal's ring file: positioning, wraparound, prewriting and scanning.
//!
//! Positions are absolute and only increase; the file offset is the position modulo the ring
//! length. During the first lap, zeros are written ahead of the head so that syncs hit initialized
//! blocks. This is only an optimization, and a group commit may safely overtake the zeros.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::disk::DiskFile;
use crate::error::{Error, Result, is_unreadable};
use crate::format::journal::encoding::{self, BLOCK, GroupCommitHeader};
use crate::format::journal::writer::Writer;

/// The number of bytes zero-filled ahead of the head before the ring first wraps around.
const PREWRITE_BYTES: u64 = 4 << 20;
/// Prewriting resumes when this many of the prewritten bytes are consumed.
const PREWRITE_RESUME_BYTES: u64 = 256 << 10;
/// One prewrite chunk. A group commit waits for at most one chunk.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
/// Maximum size in bytes of a group commit, and of all that are in flight together.
pub(crate) const COMMIT_BYTES_MAX: u64 = 8 << 20;
/// Minimum read size during recovery. Most group commits are one block long and would otherwise
/// need one read each.
const READ_BYTES: u64 = 1 << 20;

/// The journal's ring file.
#[derive(Debug)]
pub(crate) struct Ring {
    file: Arc<dyn DiskFile>,
    writer: Arc<Writer>,
    len: u64,
    /// The absolute position up to which the file was initialized before the ring first wrapped
    /// around.
    prewritten: u64,
}

/// A part of the ring, as it was read from the device.
struct Window<'a> {
    ring: &'a Ring,
    from_cache: bool,
    /// The absolute journal position at which the window starts.
    at: u64,
    bytes: Vec<u8>,
    /// The absolute positions of the blocks that could not be read. They are zeros in `bytes`.
    unreadable: Vec<u64>,
}

impl Window<'_> {
    /// The bytes at an absolute position.
    fn get(&mut self, at: u64, len: u64) -> Result<&[u8]> {
        let end = self.at + self.bytes.len() as u64;
        if at < self.at || at + len > end {
            self.bytes
                .resize(len.max(READ_BYTES).min(self.ring.len) as usize, 0);
            self.at = at;
            self.unreadable = self.ring.get(at, &mut self.bytes, self.from_cache)?;
        }
        let from = (at - self.at) as usize;
        Ok(&self.bytes[from..from + len as usize])
    }

    /// Returns the intact group commit that starts at `at`, if any.
    fn commit_at(&mut self, at: u64) -> Result<Option<(GroupCommitHeader, &[u8])>> {
        let Some(header) = encoding::peek(self.get(at, BLOCK)?) else {
            return Ok(None);
        };
        if header.len > self.ring.commit_bytes_max() {
            return Ok(None);
        }
        let bytes = self.get(at, header.len)?;
        Ok(encoding::is_intact(bytes).then_some((header, bytes)))
    }

    /// After a failed [`Window::commit_at`]: whether a read error may hide group commit `seq`.
    fn may_hide(&mut self, at: u64, seq: u64) -> Result<bool> {
        let header = encoding::peek(self.get(at, BLOCK)?).filter(|header| header.seq == seq);
        let range = at..at + header.map_or(BLOCK, |header| header.len);
        Ok(self.unreadable.iter().any(|block| range.contains(block)))
    }
}

/// The result of a journal scan.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    /// The intact group commits and their bytes, in order.
    pub(crate) commits: Vec<(GroupCommitHeader, Vec<u8>)>,
    /// The absolute position after the last group commit.
    pub(crate) head: u64,
    /// The last sequence number, or the initial value if nothing was found.
    pub(crate) seq: u64,
    /// The last boot number, or the initial value if nothing was found.
    pub(crate) boot: u64,
    /// The position and description of the first group commit that is missing although a later one
    /// proves it was synced. Later ones are still in `commits`.
    pub(crate) damaged: Option<(u64, String)>,
    /// Whether a block that may belong to a group commit could not be read.
    pub(crate) is_unreadable: bool,
    /// The highest `synced_through` of each boot.
    synced_through: BTreeMap<u64, u64>,
}

impl Scan {
    /// Whether the process that wrote a group commit is known to have finished it.
    pub(crate) fn is_proven(&self, commit: &GroupCommitHeader) -> bool {
        self.synced_through.get(&commit.boot) >= Some(&commit.seq)
    }

    fn add_proof(&mut self, commit: &GroupCommitHeader) {
        let known = self.synced_through.entry(commit.boot).or_default();
        *known = commit.synced_through.max(*known);
    }
}

impl Ring {
    /// Creates a ring of `len` bytes over the file, with its head at `head`.
    pub(crate) fn new(file: Arc<dyn DiskFile>, len: u64, head: u64) -> Ring {
        Ring {
            writer: Arc::new(Writer::new(file.clone(), len)),
            file,
            len,
            prewritten: if head >= len { len } else { head },
        }
    }

    /// A ring that is as long as its file.
    pub(crate) fn whole(file: Arc<dyn DiskFile>) -> Result<Ring> {
        let len = file.len().map_err(Error::io("reading the journal"))?;
        Ok(Ring::new(file, len, len))
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    pub(crate) fn file(&self) -> &Arc<dyn DiskFile> {
        &self.file
    }

    /// Maximum size of a group commit in this ring, in bytes.
    pub(crate) fn commit_bytes_max(&self) -> u64 {
        COMMIT_BYTES_MAX.min(self.len / 8)
    }

    pub(crate) fn writer(&self) -> &Arc<Writer> {
        &self.writer
    }

    /// Overwrites at most 64 KiB at an absolute position with zeros, without syncing.
    pub(crate) fn erase(&self, at: u64, len: u64) -> Result<()> {
        self.writer.write_cached(at, &ZEROS[..len as usize])
    }

    /// Whether zeros should be written ahead of this head.
    pub(crate) fn is_prewrite_due(&self, head: u64) -> bool {
        self.prewritten.max(head) < self.len.min(head + PREWRITE_BYTES - PREWRITE_RESUME_BYTES)
    }

    /// Writes one chunk of zeros after `head`, without syncing. No group commit may have begun past
    /// `head`. Returns false if no more zeros are needed.
    pub(crate) fn prewrite(&mut self, head: u64) -> Result<bool> {
        let from = self.prewritten.max(head);
        let end = self.len.min(head + PREWRITE_BYTES);
        if from >= end {
            return Ok(false);
        }
        let piece = &ZEROS[..ZEROS.len().min((end - from) as usize)];
        self.writer.write_cached(from, piece)?;
        self.prewritten = from + piece.len() as u64;
        Ok(true)
    }

    /// Reads whole blocks at an absolute position. Substitutes zeros for unreadable blocks, so that
    /// the others remain usable, and returns their positions.
    fn get(&self, at: u64, bytes: &mut [u8], from_cache: bool) -> Result<Vec<u64>> {
        let is_read = |at: u64, part: &mut [u8]| {
            let read = match from_cache {
                true => self.file.read_at(at % self.len, part),
                false => self.file.read_device_at(at % self.len, part),
            };
            part[*read.as_ref().unwrap_or(&0)..].fill(0);
            match read {
                Err(error) if !is_unreadable(&error) => {
                    Err(Error::io("reading the journal")(error))
                }
                read => Ok(read.is_ok()),
            }
        };
        let until_wrap = ((self.len - at % self.len) as usize).min(bytes.len());
        let (head, rest) = bytes.split_at_mut(until_wrap);
        let mut unreadable = Vec::new();
        for (at, part) in [(at, head), (at + until_wrap as u64, rest)] {
            if part.is_empty() || is_read(at, part)? {
                continue;
            }
            let blocks = part.chunks_mut(BLOCK as usize);
            for (at, block) in (at..).step_by(BLOCK as usize).zip(blocks) {
                if !is_read(at, block)? {
                    unreadable.push(at);
                }
            }
        }
        Ok(unreadable)
    }

    /// Reads group commits starting at `from`. Sequence numbers must be consecutive, and boot
    /// numbers must not decrease.
    pub(crate) fn scan(
        &self,
        from: u64,
        seq: u64,
        boot: u64,
        options: ScanOptions,
    ) -> Result<Scan> {
        let mut scan = Scan {
            head: from,
            seq,
            boot,
            ..Scan::default()
        };
        loop {
            self.continue_scan(from, &mut scan, options)?;
            if scan.head - from >= self.len {
                return Ok(scan);
            }
            let later = self.commits_up_to_proof(&mut scan, options)?;
            let (Some((at, next)), Some((_, proof))) = (later.first(), later.last()) else {
                return Ok(scan);
            };
            let reason = format!(
                "group commit {} is damaged, but group commit {} proves that it was synced",
                scan.seq + 1,
                proof.seq
            );
            scan.damaged.get_or_insert((scan.head, reason));
            (scan.head, scan.seq) = (*at, next.seq - 1);
        }
    }

    fn window(&self, options: ScanOptions) -> Window<'_> {
        Window {
            ring: self,
            from_cache: options.from_cache,
            at: 0,
            bytes: Vec::new(),
            unreadable: Vec::new(),
        }
    }

    fn continue_scan(&self, from: u64, scan: &mut Scan, options: ScanOptions) -> Result<()> {
        let mut window = self.window(options);
        while scan.head - from < self.len {
            let Some((header, bytes)) = window.commit_at(scan.head)? else {
                scan.is_unreadable |= window.may_hide(scan.head, scan.seq + 1)?;
                break;
            };
            let follows = header.seq == scan.seq + 1 && header.boot >= scan.boot;
            if !follows && !options.any_boot {
                break;
            }
            scan.add_proof(&header);
            scan.seq = header.seq;
            scan.boot = header.boot.max(scan.boot);
            scan.head += header.len.next_multiple_of(BLOCK);
            scan.commits.push((header, bytes.to_vec()));
        }
        Ok(())
    }

    /// Searches for a later intact group commit that proves the missing one was synced. Returns it
    /// after the intact ones in between, with their absolute positions. Without a proof, those were
    /// in flight with the missing one, and the result is empty.
    fn commits_up_to_proof(
        &self,
        scan: &mut Scan,
        options: ScanOptions,
    ) -> Result<Vec<(u64, GroupCommitHeader)>> {
        let len = (self.commit_bytes_max() + 2 * BLOCK).min(self.len);
        let (mut window, mut later) = (self.window(options), Vec::new());
        for at in (scan.head..scan.head + len).step_by(BLOCK as usize) {
            let Some(header) = encoding::peek(window.get(at, BLOCK)?) else {
                continue;
            };
            if header.seq <= scan.seq || header.boot < scan.boot || window.commit_at(at)?.is_none()
            {
                continue;
            }
            scan.add_proof(&header);
            later.push((at, header));
            if header.synced_through > scan.seq || options.any_successor {
                // A restart may have discarded those of an earlier boot.
                later.retain(|(_, commit)| commit.boot == header.boot);
                return Ok(later);
            }
        }
        Ok(Vec::new())
    }

    /// Finds the start of the unbroken run that holds the last synced group commit, for recovery
    /// without a checkpoint table. Returns its position, the preceding sequence number and its boot
    /// number, or `None` for an empty journal.
    pub(crate) fn oldest(&self) -> Result<Option<(u64, u64, u64)>> {
        let mut window = self.window(ScanOptions::default());
        let mut commits = BTreeMap::new();
        let mut at = 0;
        while at < self.len {
            match window.commit_at(at)? {
                Some((header, _)) => {
                    commits.insert((header.boot, header.seq), (at, header));
                    at += header.len.next_multiple_of(BLOCK);
                }
                None => at += BLOCK,
            }
        }
        let mut newest_first = commits.into_values().rev();
        let mut oldest = newest_first.next();
        let synced = oldest.map_or(0, |(_, newest)| newest.synced_through);
        for (at, header) in newest_first {
            let end = (at + header.len.next_multiple_of(BLOCK)) % self.len;
            // The group commits that were in flight may have gaps.
            let precedes = |(next, later): (u64, GroupCommitHeader)| {
                later.seq == header.seq + 1 && end == next
                    || (synced..later.seq).contains(&header.seq)
            };
            if oldest.is_some_and(precedes) {
                oldest = Some((at, header));
            }
        }
        Ok(oldest.map(|(at, header)| (at, header.seq - 1, header.boot)))
    }
}

/// Scan options. Non-default values are injected bugs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ScanOptions {
    pub(crate) any_boot: bool,
    pub(crate) any_successor: bool,
    pub(crate) from_cache: bool,
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::{Disk, FaultDisk, OpenMode};

    fn ring(len: u64, head: u64) -> Ring {
        let disk = FaultDisk::new(1);
        let file = disk
            .open(Path::new("journal"), OpenMode::CreateNew)
            .unwrap();
        file.reserve(0, len).unwrap();
        Ring::new(file, len, head)
    }

    fn byte(ring: &Ring, at: u64) -> u8 {
        let mut byte = [0];
        ring.file.read_at(at, &mut byte).unwrap();
        byte[0]
    }

    #[test]
    fn prewrite_never_overwrites_group_commits() {
        let mut ring = ring(16 << 20, 0);
        let commit = vec![7; 2 * BLOCK as usize];
        let (mut head, mut pieces) = (0, 0);
        while head < 2 * ring.len() {
            let at = head;
            head += commit.len() as u64;
            // The group commit is not written yet, but its range is reserved.
            if ring.is_prewrite_due(head) {
                while ring.prewrite(head).unwrap() {
                    pieces += 1;
                }
                assert!(!ring.is_prewrite_due(head));
            }
            ring.writer.write(at, &commit).unwrap();
            assert_eq!(byte(&ring, at % ring.len()), 7);
            assert!(head >= ring.len() || ring.prewritten >= head);
        }
        // Each range is zeroed once, and only before the ring first wraps around.
        assert!(pieces <= (ring.len() / ZEROS.len() as u64) + 64);
        assert!(
            (0..ring.len())
                .step_by(BLOCK as usize)
                .all(|at| byte(&ring, at) == 7)
        );
    }

    #[test]
    fn group_commit_may_overtake_the_zeros() {
        let mut ring = ring(16 << 20, 0);
        assert!(ring.prewrite(0).unwrap());
        let commit = vec![7; 1 << 20];
        ring.writer.write(0, &commit).unwrap();
        while ring.prewrite(1 << 20).unwrap() {}
        assert_eq!((byte(&ring, 0), byte(&ring, (1 << 20) - 1)), (7, 7));
        assert_eq!(ring.prewritten, (1 << 20) + PREWRITE_BYTES);
    }

    #[test]
    fn a_later_lap_is_never_prewritten() {
        let mut ring = ring(1 << 20, 3 << 20);
        assert!(!ring.is_prewrite_due(3 << 20));
        assert!(!ring.prewrite(3 << 20).unwrap());
    }
}
