//! Replaces a broker's metadata log with another's, like a real snapshot transfer.

use std::sync::Arc;

use timberline_storage::{Error, Install, RaftLog, SNAPSHOT_READ_MAX, Snapshot, Store};

use crate::checker::{Check, ensure};
use crate::lifecycle::settle;

/// Closes and seals the active segment to create a snapshot boundary.
fn bound(store: &Store, log: &Arc<RaftLog>) -> Check<u64> {
    log.close_active(log.last_index())
        .map_err(|error| format!("closing a file: {error}"))?;
    settle(store)?;
    while let Some(seal) = store.begin_seal() {
        store.run_seal(seal).map_err(|error| error.to_string())?;
    }
    let boundary = log.boundary().map(|boundary| boundary.index);
    boundary.ok_or_else(|| "a snapshot can end nowhere".to_owned())
}

/// Installs a snapshot of `from`. Returns false if that log has nothing new or is damaged.
pub(super) fn ship(
    (store, log): (&Store, &Arc<RaftLog>),
    (sender, from): (&Store, &Arc<RaftLog>),
) -> Check<bool> {
    let end = bound(sender, from)?;
    if end <= log.commit_index() {
        return Ok(false);
    }
    let failed = |error: Error| format!("shipping the metadata: {error}");
    let Some(snapshot) = Snapshot::take(from, end).map_err(failed)? else {
        // The log cannot be read in full.
        return Ok(false);
    };
    let manifest = snapshot.manifest().clone();
    let mut install = Install::begin(log, manifest).map_err(failed)?;
    for missing in install.missing() {
        for range in missing.ranges {
            let mut at = range.start;
            while at < range.end {
                let len = (range.end - at).min(SNAPSHOT_READ_MAX as u64) as usize;
                let bytes = snapshot.read(missing.segment, at, len).map_err(failed)?;
                ensure!(!bytes.is_empty(), "a snapshot ends too soon");
                if let Err(error) = install.write(missing.segment, at, &bytes) {
                    // The write may have failed because the sender's segment is damaged, so verify
                    // that segment.
                    return match snapshot.verify(missing.segment) {
                        Err(Error::Damaged { .. }) => Ok(false),
                        _ => Err(failed(error)),
                    };
                }
                at += bytes.len() as u64;
            }
        }
    }
    install.finish().map_err(failed)?;
    Install::apply(log, install).map_err(failed)?;
    settle(store)?;
    Ok(true)
}
