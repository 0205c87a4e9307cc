//! Verifies a repaired log with the checks that recovery applies.

use std::sync::Arc;

use super::{RecoveryReport, verify_row};
use crate::error::Result;
use crate::format::frame::EntryKind;
use crate::format::membership::Membership;
use crate::raft::{RaftLog, proposed_start};

/// Rebuilds terms, membership and producer state from the repaired segments. The log must not
/// be written concurrently. Returns false and changes nothing if verification fails. Blocking.
///
/// # Errors
/// [`Error::Damaged`](crate::Error::Damaged), I/O errors.
pub fn verify_repaired(log: &Arc<RaftLog>) -> Result<bool> {
    if log.broken().is_some() {
        return Ok(false);
    }
    let mut members = log.with_state(|state, _| state.memberships.committed.clone());
    log.replay(log.first_stored_index(), |entry| {
        if entry.kind == EntryKind::Config && entry.index > members.index {
            members = Membership {
                index: entry.index,
                payload: entry.payload,
            };
        }
        Ok(())
    })?;
    let (mut row, files) = log.with_state(|state, files| {
        let files = files.read();
        (log.row(state, &files), files.clone())
    });
    row.membership = members;
    let mut report = RecoveryReport::default();
    let outcome = verify_row(&log.shared, &row, &files, &mut report)?;
    let is_intact = outcome.broken.is_none()
        && outcome.unverified.is_none()
        && report.damage.is_empty()
        && outcome.tail.index == row.tail.index
        && outcome.tail.chain == row.tail.chain;
    if !is_intact {
        return Ok(false);
    }
    let mut state = log.state.lock();
    state.producers.reapply(&outcome.entries);
    log.records()
        .set_proposed_start(proposed_start(&outcome.entries));
    state.entries = outcome.entries;
    state.terms = outcome.terms;
    state.memberships = outcome.memberships;
    state.unverified = None;
    drop(state);
    log.shared.want_checkpoint();
    Ok(true)
}
