//! Reads the checkpoint tables, and chooses or rebuilds the one from which recovery starts.

use super::decisions::{Consent, FoundTables, TableAction};
use super::files::Listing;
use super::format::{self, Identity};
use super::journal::FoundJournal;
use super::lost;
use crate::bugs::Bug;
use crate::disk::OpenMode;
use crate::error::{Error, Result};
use crate::files::{ACCEPT_READ_ERRORS, Shared};
use crate::format::journal::ring::Ring;
use crate::format::table::Table;
use crate::store::checkpoint;
use crate::store::external::open_if_present;

pub(super) struct Tables {
    pub(super) intact: usize,
    /// With its slot.
    newest: Option<(usize, Table)>,
    /// The path of a table that the disk cannot read.
    unreadable: Option<String>,
}

impl Tables {
    pub(super) fn read(shared: &Shared, damage: &mut Vec<String>) -> Result<Tables> {
        let (mut tables, mut unreadable) = (Vec::new(), None);
        for (slot, name) in format::TABLES.into_iter().enumerate() {
            let path = shared.dir.join(name);
            let Some(file) = open_if_present(&*shared.disk, &path, OpenMode::Existing)? else {
                continue;
            };
            match Table::read(&*file, shared.has_bug(Bug::TrustCache)) {
                Err(error) if error.is_read_error() => {
                    damage.push(format!("{} cannot be read", path.display()));
                    unreadable = Some(path.display().to_string());
                }
                table => tables.extend(table?.map(|table| (slot, table))),
            }
            // The checkpoint table that will be overwritten next must not be the only durable one.
            file.sync()
                .map_err(Error::io("syncing the checkpoint tables"))?;
        }
        Ok(Tables {
            intact: tables.len(),
            newest: tables.into_iter().max_by_key(|(_, table)| table.generation),
            unreadable,
        })
    }

    pub(super) fn may_belong_to(&self, identity: &Identity) -> bool {
        (self.newest.as_ref()).is_none_or(|(_, table)| table.directory == identity.directory)
    }

    /// Returns the table and its slot.
    pub(super) fn choose(
        self,
        shared: &Shared,
        identity: Option<Identity>,
        listing: &Listing,
        journal: &FoundJournal,
        damage: &mut Vec<String>,
    ) -> Result<(usize, Table)> {
        let directory = match identity {
            None if self.newest.is_none() => lost::identify(shared, listing)?,
            identity => identity.map(|identity| identity.directory),
        };
        let found = FoundTables {
            has_intact: self.newest.is_some(),
            has_unreadable: self.unreadable.is_some(),
            has_identity: directory.is_some(),
        };
        let ((consent, action), unreadable) = (found.decide(), self.unreadable.unwrap_or_default());
        match consent {
            Consent::Nobody => {}
            Consent::Peers => shared.give_up(unreadable)?,
            Consent::Operator => shared
                .give_up(&unreadable)
                .and(shared.accept_loss(&unreadable))?,
        }
        match (action, self.newest, directory) {
            (TableAction::UseNewest, Some(newest), _) => Ok(newest),
            (TableAction::Rebuild, _, Some(directory)) => {
                damage.push(
                    "both checkpoint tables are damaged; rebuilding them from the logs".into(),
                );
                Ok((0, rebuild(shared, directory, listing, journal)?))
            }
            _ => Err(checkpoint::no_table(&shared.dir)),
        }
    }
}

fn rebuild(
    shared: &Shared,
    directory: uuid::Uuid,
    listing: &Listing,
    journal: &FoundJournal,
) -> Result<Table> {
    let ring = journal.ring_file().map(Ring::whole).transpose()?;
    let ring = ring.filter(|ring| ring.len() > 0);
    let bytes = format::journal_bytes(shared);
    // An unfinished snapshot installation may have allocated higher IDs.
    let (disk, is_tiered) = (&*shared.disk, shared.options.tiered);
    let (files, give_up) = (&listing.files, |name: &str| shared.give_up(name));
    let (mut table, doubtful) =
        lost::table(disk, files, directory, ring, bytes, is_tiered, &give_up)?;
    if let Some(segment) = doubtful.filter(|name| shared.accept_loss(name).is_err()) {
        return Err(Error::Refused(format!(
            "both checkpoint tables are lost and {segment} is damaged, so the start of its log is unknown. Give a broker whose data is replicated an empty data directory. To start anyway, which may delete tiered records or bring back trimmed ones, create the file {}",
            shared.dir.join(ACCEPT_READ_ERRORS).display()
        )));
    }
    table.next_file = listing.max_id() + 1;
    Ok(table)
}
