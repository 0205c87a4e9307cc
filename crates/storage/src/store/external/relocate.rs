//! Moves the journal out of its data directory, between other directories, or back.
//!
//! Nothing is copied: the journal moves only while neither checkpoint table needs anything in it.
//! The old file is deleted last, so an interrupted move leaves a journal that matches.

use std::path::PathBuf;
use std::sync::Arc;

use super::{Candidate, ExternalJournal, LOCATION, POSITION, replace};
use crate::disk::{DiskFile, OpenMode};
use crate::error::{Error, Result};
use crate::format::journal::external::Label;
use crate::format::journal::ring::Ring;
use crate::store::Store;
use crate::store::recovery::format::{
    Identity, JOURNAL, JournalFormat, reserve_journal, write_identity,
};
use crate::store::resize::erase;

impl Store {
    pub(crate) fn external_journal(&self) -> Option<Arc<ExternalJournal>> {
        self.inner.external.lock().clone()
    }

    /// The directory that holds the journal.
    pub fn journal_dir(&self) -> PathBuf {
        self.external_journal()
            .map_or_else(|| self.dir(), |external| external.dir.clone())
    }

    /// Moves the journal to the configured directory. Must be called before any write. Blocking.
    ///
    /// # Errors
    /// [`Error::Refused`] if that directory has another journal or no room. After any error, the
    /// store must be opened again.
    pub fn move_journal(&self) -> Result<()> {
        let (shared, from) = (self.shared(), self.journal_dir());
        let mut obsolete = Vec::new();
        if let Some(to) = shared
            .options
            .journal_dir
            .as_ref()
            .filter(|to| **to != from)
        {
            // Recovery has written the other table.
            self.checkpoint_now(false)?;
            self.switch_journal(to)?;
            tracing::info!(from = %from.display(), to = %to.display(), "the journal was moved");
            obsolete.push(from.join(JOURNAL));
        }
        // This also completes an interrupted move.
        match self.external_journal() {
            Some(_) => obsolete.push(shared.dir.join(JOURNAL)),
            None => obsolete.extend([LOCATION, POSITION].map(|name| shared.dir.join(name))),
        }
        for path in obsolete {
            if let (Ok(()), Some(dir)) = (shared.disk.remove_file(&path), path.parent()) {
                shared
                    .disk
                    .sync_dir(dir)
                    .map_err(Error::io(format!("syncing {}", dir.display())))?;
            }
        }
        Ok(())
    }

    fn switch_journal(&self, to: &std::path::Path) -> Result<()> {
        let (shared, directory) = (self.shared(), self.directory_id());
        let mut journal = self.inner.journal.lock();
        let (len, head) = (journal.ring.len(), journal.head);
        let refuse = |why: String| {
            Error::Refused(format!(
                "the journal cannot move to {}: {why}",
                to.display()
            ))
        };
        let fill = |file: Arc<dyn DiskFile>| match reserve_journal(shared, &*file, len) {
            Err(Error::StorageFull { .. }) => Err(refuse(format!("it needs {len} free bytes"))),
            // The ring itself initializes only the blocks after its head, in its first lap.
            reserved => reserved.and_then(|()| erase(Ring::new(file, len, head), 0..head.min(len))),
        };
        let (file, external) = if to == shared.dir {
            (replace(&*shared.disk, to, JOURNAL, &[], fill)?, None)
        } else {
            let mut target = Candidate::open(&*shared.disk, to, OpenMode::ReadOnly)?;
            let generation = self.inner.checkpoints.lock().generation;
            target.check_vacant(shared, Some(directory))?;
            let label = Label::unused(directory, generation);
            target.create(&*shared.disk, label, fill)?;
            let external = target.adopt(shared, label, journal.synced_seq)?;
            external.record_synced(journal.synced_seq)?;
            external.sync_position()?;
            (external.ring_file(), Some(Arc::new(external)))
        };
        write_identity(
            shared,
            Identity {
                directory,
                journal: JournalFormat::of(external.is_some()),
            },
        )?;
        journal.ring = Ring::new(file, len, head);
        if let Some(external) = &external {
            external.renew_token(shared, journal.ring.writer())?;
        }
        *self.inner.external.lock() = external;
        Ok(())
    }
}
