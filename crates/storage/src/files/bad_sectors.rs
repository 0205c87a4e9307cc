//! Writes over sectors that cannot be read.
//!
//! A drive replaces a bad sector when it is written. The kernel, however, reads a page before it
//! changes a part of it, so only a write of the whole page reaches the drive.

use std::io;

use crate::disk::{DiskFile, SECTOR};
use crate::error::is_unreadable;
use crate::files::segment::PAGE;

/// Like [`DiskFile::write_at`], but gives up the unreadable sectors of the first and the last page,
/// which become zeros. No other write to these pages may run concurrently.
pub(crate) fn overwrite(file: &dyn DiskFile, pos: u64, bytes: &[u8]) -> io::Result<()> {
    match file.write_at(pos, &[bytes]) {
        Err(error) if is_unreadable(&error) => {}
        written => return written,
    }
    for edge in [pos, (pos + bytes.len() as u64).saturating_sub(1)] {
        rewrite_page(file, edge / PAGE * PAGE)?;
    }
    file.write_at(pos, &[bytes])
}

/// Like [`overwrite`], but leaves the last page alone if it cannot be read. Returns the number of
/// bytes written.
pub(crate) fn overwrite_without_loss(
    file: &dyn DiskFile,
    pos: u64,
    bytes: &[u8],
) -> io::Result<usize> {
    match file.write_at(pos, &[bytes]) {
        Err(error) if is_unreadable(&error) => {}
        written => return written.map(|()| bytes.len()),
    }
    let whole = ((pos + bytes.len() as u64) / PAGE * PAGE).saturating_sub(pos) as usize;
    if whole > 0 {
        overwrite(file, pos, &bytes[..whole])?;
    }
    Ok(whole)
}

/// Whether a write at `pos` has failed because its first page cannot be read. It wrote nothing then.
pub(crate) fn is_blocked(file: &dyn DiskFile, pos: u64) -> bool {
    let before = (!pos.is_multiple_of(PAGE)).then(|| file.read_at(pos - 1, &mut [0]));
    before.is_some_and(|read| read.is_err_and(|error| is_unreadable(&error)))
}

/// Rewrites a page if it has unreadable sectors.
fn rewrite_page(file: &dyn DiskFile, pos: u64) -> io::Result<()> {
    let (mut page, mut is_intact) = ([0; PAGE as usize], true);
    for (at, sector) in (pos..).step_by(SECTOR).zip(page.chunks_mut(SECTOR)) {
        match file.read_device_at(at, sector) {
            Err(error) if is_unreadable(&error) => {
                sector.fill(0);
                is_intact = false;
            }
            read => drop(read?),
        }
    }
    if is_intact {
        return Ok(());
    }
    let len = file.len()?;
    file.write_at(pos, &[&page])?;
    match len < pos + PAGE {
        true => file.set_len(len),
        false => Ok(()),
    }
}
