//! Finds the journal, checks that it matches the checkpoint table, and reads its group commits.

use std::path::PathBuf;
use std::sync::Arc;

use super::format::{Identity, JOURNAL, JournalFormat, reserve_journal};
use super::{RecoveryReport, open_file};
use crate::bugs::Bug;
use crate::disk::{DiskFile, OpenMode};
use crate::error::{Error, Result};
use crate::files::Shared;
use crate::format::journal::external::Label;
use crate::format::journal::ring::{Ring, Scan, ScanOptions};
use crate::format::table::Table;
use crate::store::external::{
    Candidate, ExternalJournal, LOCATION, Mismatch, check_data_dir, open_if_present, read_position,
};

pub(super) enum FoundJournal {
    Internal(Option<Arc<dyn DiskFile>>),
    External(Candidate),
}

impl FoundJournal {
    pub(super) fn find(shared: &Shared, identity: Option<Identity>) -> Result<FoundJournal> {
        let open =
            |name| open_if_present(&*shared.disk, &shared.dir.join(name), OpenMode::Existing);
        let is_external = match identity {
            Some(identity) => identity.journal == JournalFormat::External,
            None => open(LOCATION)?.is_some(),
        };
        match is_external {
            true => check_data_dir(shared)
                .and_then(|()| Candidate::find(shared))
                .map(FoundJournal::External),
            false => open(JOURNAL).map(FoundJournal::Internal),
        }
    }

    pub(super) fn ring_file(&self) -> Option<Arc<dyn DiskFile>> {
        match self {
            FoundJournal::Internal(file) => file.clone(),
            FoundJournal::External(candidate) => candidate.ring_file(),
        }
    }

    /// `table` is the newest of `tables` intact checkpoint tables, or was rebuilt.
    pub(super) fn read(
        mut self,
        shared: &Shared,
        table: &Table,
        tables: usize,
        report: &mut RecoveryReport,
    ) -> Result<(Ring, Scan, Option<ExternalJournal>)> {
        // The label's position starts over, because an accepted loss may lower it.
        let mut label = Label::unused(table.directory, table.generation);
        let mut position = None;
        let (mut path, mut mismatch) = (shared.dir.join(JOURNAL), None);
        if let FoundJournal::External(candidate) = &mut self {
            candidate.check_owner(shared)?;
            position = read_position(&*shared.disk, &shared.dir)?;
            (path, mismatch) = (
                candidate.path(),
                candidate.mismatch(table, tables, position),
            );
            mismatch.map_or(Ok(()), |mismatch| candidate.accept(shared, mismatch))?;
            if mismatch == Some(Mismatch::Missing) {
                // Its ring counts as truncated.
                candidate.create(&*shared.disk, label, |_| Ok(()))?;
            }
        }
        let file = self
            .ring_file()
            .map_or_else(|| open_file(shared, &path, OpenMode::CreateOrOpen), Ok)?;
        let (ring, scan) = scan(shared, file, path, table, report)?;
        let FoundJournal::External(candidate) = self else {
            return Ok((ring, scan, None));
        };
        if position.is_none() {
            report
                .damage
                .push("the journal's position file is missing or damaged; rewriting it".into());
        }
        let is_needed = !table.clean || report.table_lost;
        let expected = position.map_or(scan.seq, |position| position.seq);
        if is_needed && !report.ends_lost && (mismatch.is_some() || expected > scan.seq) {
            candidate.accept(shared, Mismatch::Outdated)?;
            report
                .damage
                .push(format!("the journal {}", Mismatch::Outdated));
            report.ends_lost = true;
        }
        if mismatch == Some(Mismatch::Outdated) {
            // It stays outdated until a checkpoint has recorded the loss.
            label.generation = 0;
        }
        let external = candidate.adopt(shared, label, expected)?;
        external.renew_token(shared, ring.writer())?;
        Ok((ring, scan, Some(external)))
    }
}

fn scan(
    shared: &Shared,
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    table: &Table,
    report: &mut RecoveryReport,
) -> Result<(Ring, Scan)> {
    // Nothing follows the checkpoint table of a clean shutdown.
    let is_needed = !table.clean || report.table_lost;
    if file.len().map_err(Error::io("reading the journal"))? < table.journal_bytes {
        if is_needed {
            // Do not restore the journal's length until the loss is checkpointed, so that another
            // restart also detects the loss.
            report
                .damage
                .push("the journal is missing or truncated".into());
            report.ends_lost = true;
        } else {
            reserve_journal(shared, &*file, table.journal_bytes)?;
        }
    }
    let ring = Ring::new(file, table.journal_bytes, table.journal_from);
    ring.writer().sync()?;
    let options = ScanOptions {
        any_boot: shared.has_bug(Bug::StaleLap),
        any_successor: shared.has_bug(Bug::TrustSuccessor),
        from_cache: shared.has_bug(Bug::TrustCache),
    };
    let scan = ring.scan(table.journal_from, table.journal_seq, table.boot, options)?;
    if scan.is_unreadable && is_needed {
        shared.give_up(path.display().to_string())?;
        report
            .damage
            .push(format!("{} cannot be read", path.display()));
        report.ends_lost = true;
    } else if let Some((_, reason)) = &scan.damaged {
        // The lost group commits may have affected any log.
        report
            .damage
            .push(format!("the journal is damaged: {reason}"));
        report.ends_lost = true;
    }
    Ok((ring, scan))
}
