//! Finds the journal, checks that it matches the checkpoint table, and reads its group commits.

use std::sync::Arc;

use super::decisions::{JournalLoss, JournalState};
use super::format::{Identity, JOURNAL, JournalFormat, reserve_journal};
use super::open_file;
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

pub(super) struct ReadJournal {
    pub(super) ring: Ring,
    pub(super) scan: Scan,
    pub(super) external: Option<ExternalJournal>,
    pub(super) has_loss: bool,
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
        (tables, is_needed): (usize, bool),
        damage: &mut Vec<String>,
    ) -> Result<ReadJournal> {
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
        let is_truncated =
            file.len().map_err(Error::io("reading the journal"))? < table.journal_bytes;
        // A needed journal stays short until the loss is checkpointed, so that another restart also
        // detects the loss.
        if is_truncated && !is_needed {
            reserve_journal(shared, &*file, table.journal_bytes)?;
        }
        let (ring, scan) = scan(shared, file, table)?;
        let expected = position.map_or(scan.seq, |position| position.seq);
        let state = JournalState {
            is_needed,
            is_table_rebuilt: tables == 0,
            is_truncated,
            is_unreadable: scan.is_unreadable,
            is_damaged: scan.damaged.is_some(),
            is_behind: mismatch.is_some() || expected > scan.seq,
        };
        let losses = state.decide();
        for loss in losses {
            damage.push(match loss {
                JournalLoss::Truncated => "the journal is missing or truncated".to_owned(),
                JournalLoss::Unreadable => {
                    shared.give_up(path.display().to_string())?;
                    format!("{} cannot be read", path.display())
                }
                JournalLoss::Damaged => {
                    let reason = scan.damaged.as_ref().map(|(_, reason)| reason.to_string());
                    format!("the journal is damaged: {}", reason.unwrap_or_default())
                }
                JournalLoss::Outdated => {
                    if let FoundJournal::External(candidate) = &self {
                        candidate.accept(shared, Mismatch::Outdated)?;
                    }
                    format!("the journal {}", Mismatch::Outdated)
                }
            });
        }
        let mut read = ReadJournal {
            ring,
            scan,
            external: None,
            has_loss: !losses.is_empty(),
        };
        let FoundJournal::External(candidate) = self else {
            return Ok(read);
        };
        if position.is_none() {
            damage.push("the journal's position file is missing or damaged; rewriting it".into());
        }
        if mismatch == Some(Mismatch::Outdated) {
            // It stays outdated until a checkpoint has recorded the loss.
            label.generation = 0;
        }
        let external = candidate.adopt(shared, label, expected)?;
        external.renew_token(shared, read.ring.writer())?;
        read.external = Some(external);
        Ok(read)
    }
}

fn scan(shared: &Shared, file: Arc<dyn DiskFile>, table: &Table) -> Result<(Ring, Scan)> {
    let ring = Ring::new(file, table.journal_bytes, table.journal_from);
    ring.writer().sync()?;
    let options = ScanOptions {
        any_boot: shared.has_bug(Bug::StaleLap),
        any_successor: shared.has_bug(Bug::TrustSuccessor),
        from_cache: shared.has_bug(Bug::TrustCache),
    };
    let scan = ring.scan(table.journal_from, table.journal_seq, table.boot, options)?;
    Ok((ring, scan))
}
