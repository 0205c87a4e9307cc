//! Creates and opens a data directory's identity file, journal and checkpoint tables.
//!
//! The identity is written last, so it marks a fully initialized directory.

use std::io::ErrorKind;
use std::path::Path;

use rustix::io::Errno;
use uuid::Uuid;

use super::{RecoveryReport, open_file};
use crate::disk::{DiskFile, OpenMode};
use crate::error::{Error, Result, full_or, is_unreadable};
use crate::files::Shared;
use crate::files::bad_sectors::overwrite;
use crate::format::codec::{Put, Reader, versioned_crc};
use crate::format::table::Table;
use crate::options::JOURNAL_BYTES_MIN;
use crate::store::external::{Candidate, check_data_dir};

/// The checkpoint tables.
pub(crate) const TABLES: [&str; 2] = ["table.0", "table.1"];
/// The journal ring.
pub(crate) const JOURNAL: &str = "journal";
/// The name of the file that holds the format version and the directory ID.
pub(crate) const IDENTITY: &str = "identity";
const MAGIC: &[u8; 8] = b"TBLDIRID";
const IDENTITY_LEN: usize = 32;

/// The content of the identity file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) directory: Uuid,
    pub(crate) journal: JournalFormat,
}

/// The version of the identity file. The journal has none, so this keeps older releases from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JournalFormat {
    Basic = 1,
    WithGroupedSyncs = 2,
    /// May have grouped syncs too.
    External = 3,
}

impl JournalFormat {
    /// The lowest version for a journal in this place.
    pub(crate) fn of(is_external: bool) -> JournalFormat {
        match is_external {
            true => JournalFormat::External,
            false => JournalFormat::Basic,
        }
    }
}

/// Returns the identity, or `None` if it is lost. Initializes an empty directory.
///
/// # Errors
/// [`Error::NewerFormat`], without changing anything.
pub(crate) fn open_or_create(
    shared: &Shared,
    report: &mut RecoveryReport,
) -> Result<Option<Identity>> {
    let path = shared.dir.join(IDENTITY);
    match shared.disk.open(&path, OpenMode::Existing) {
        Ok(file) => {
            let mut bytes = [0; IDENTITY_LEN];
            let read = match file.read_at(0, &mut bytes) {
                // The checkpoint tables have the ID too.
                Err(error) if is_unreadable(&error) && holds_data(shared) => return Ok(None),
                read => read.map_err(Error::io(format!("reading {}", path.display())))?,
            };
            let unwritten = read < IDENTITY_LEN || bytes == [0; IDENTITY_LEN];
            if unwritten && !holds_data(shared) {
                // Power was lost while the directory was being created.
                return create(shared, report).map(Some);
            }
            let identity = match read_identity(&bytes, &path.display().to_string()) {
                Err(Error::Corrupt { .. }) => return Ok(None),
                other => other?,
            };
            // The previous process may have stopped before syncing the file.
            let io = |what: &str| Error::io(format!("syncing {what} of {}", shared.dir.display()));
            file.sync().map_err(io("the identity"))?;
            shared
                .disk
                .sync_dir(&shared.dir)
                .map_err(io("the entries"))?;
            Ok(Some(identity))
        }
        Err(e) if e.kind() == ErrorKind::NotFound => match holds_data(shared) {
            true => Ok(None),
            false => create(shared, report).map(Some),
        },
        Err(e) => Err(Error::io(format!("opening {}", path.display()))(e)),
    }
}

fn read_identity(bytes: &[u8; IDENTITY_LEN], name: &str) -> Result<Identity> {
    let mut reader = Reader::new(bytes);
    let bad = |_| Error::corrupt(name, "not a Timberline identity file");
    let magic = reader.raw(8).map_err(bad)?;
    let version = reader.u32().map_err(bad)?;
    let crc = reader.u32().map_err(bad)?;
    if magic != MAGIC || crc != versioned_crc(version, &bytes[16..]) {
        return Err(Error::corrupt(name, "its checksum does not match"));
    }
    let journal = match version {
        1 => JournalFormat::Basic,
        2 => JournalFormat::WithGroupedSyncs,
        3 => JournalFormat::External,
        found => {
            return Err(Error::NewerFormat {
                what: name.to_owned(),
                found,
                known: JournalFormat::External as u32,
            });
        }
    };
    Ok(Identity {
        directory: reader.uuid().map_err(bad)?,
        journal,
    })
}

/// Whether the directory has been used. A used directory is never reinitialized.
fn holds_data(shared: &Shared) -> bool {
    let used = |name: &&str| {
        let file = shared.disk.open(&shared.dir.join(name), OpenMode::ReadOnly);
        match file.map(|file| Table::read(&*file, false)) {
            Ok(Ok(table)) => table.is_some_and(|table| table.generation > 1),
            Ok(Err(_)) => true,
            Err(error) => error.kind() != ErrorKind::NotFound,
        }
    };
    let has_segments = match shared.disk.list(&shared.logs_dir()) {
        Ok(entries) => !entries.is_empty(),
        Err(error) => error.kind() != ErrorKind::NotFound,
    };
    has_segments || TABLES.iter().any(used)
}

fn create(shared: &Shared, report: &mut RecoveryReport) -> Result<Identity> {
    check_data_dir(shared)?;
    if let Some(dir) = shared
        .options
        .journal_dir
        .as_ref()
        .filter(|dir| **dir != shared.dir)
    {
        // The data volume may only be unmounted.
        Candidate::open(&*shared.disk, dir, OpenMode::ReadOnly)?.check_vacant(shared, None)?;
    }
    report.created = true;
    let io = |what: &str| Error::io(format!("initializing {}: {what}", shared.dir.display()));
    let journal_bytes = journal_bytes(shared);
    let directory = shared.options.directory_id.unwrap_or_else(Uuid::new_v4);
    shared
        .disk
        .create_dir(&shared.logs_dir())
        .map_err(io("the logs directory"))?;
    let journal = open_file(shared, &shared.dir.join(JOURNAL), OpenMode::CreateOrOpen)?;
    reserve_journal(shared, &*journal, journal_bytes)?;
    let table = Table {
        generation: 1,
        directory,
        boot: 0,
        journal_from: 0,
        journal_seq: 0,
        journal_bytes,
        next_file: 1,
        clean: true,
        replicas: Vec::new(),
    };
    for name in TABLES {
        let slot = open_file(shared, &shared.dir.join(name), OpenMode::CreateOrOpen)?;
        table.write(&*slot)?;
    }
    sync_ancestors(shared)?;
    let identity = Identity {
        directory,
        journal: JournalFormat::Basic,
    };
    write_identity(shared, identity)?;
    Ok(identity)
}

/// The size of a new journal in bytes.
pub(crate) fn journal_bytes(shared: &Shared) -> u64 {
    let wanted = shared.options.journal_bytes.max(JOURNAL_BYTES_MIN);
    wanted.next_multiple_of(1 << 16)
}

/// Preallocates and syncs the journal.
pub(crate) fn reserve_journal(shared: &Shared, journal: &dyn DiskFile, bytes: u64) -> Result<()> {
    let io = || Error::io(format!("creating the journal of {}", shared.dir.display()));
    journal
        .reserve(0, bytes)
        .map_err(|e| full_or(e, bytes, io()))?;
    journal.sync().map_err(io())
}

/// Writes the identity file after making the other directory entries durable.
pub(crate) fn write_identity(shared: &Shared, identity: Identity) -> Result<()> {
    let (directory, version) = (identity.directory, identity.journal as u32);
    let io = |what: &str| Error::io(format!("initializing {}: {what}", shared.dir.display()));
    let mut bytes = Vec::with_capacity(IDENTITY_LEN);
    bytes.raw(MAGIC);
    bytes.u32(version);
    bytes.u32(versioned_crc(version, directory.as_bytes()));
    bytes.uuid(directory);
    let identity = open_file(shared, &shared.dir.join(IDENTITY), OpenMode::CreateOrOpen)?;
    shared
        .disk
        .sync_dir(&shared.dir)
        .map_err(io("its entries"))?;
    overwrite(&*identity, 0, &bytes).map_err(io("the identity"))?;
    identity.sync().map_err(io("the identity"))?;
    shared.disk.sync_dir(&shared.dir).map_err(io("its entries"))
}

/// Whether the error indicates a read-only file system that does not support syncs.
fn is_sync_unsupported(error: &std::io::Error) -> bool {
    [Errno::INVAL, Errno::ROFS, Errno::NOTSUP]
        .iter()
        .any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

/// Syncs all ancestor directories, because their creator may have stopped before doing so.
fn sync_ancestors(shared: &Shared) -> Result<()> {
    for above in shared.dir.ancestors().skip(1) {
        let above = if above.as_os_str().is_empty() {
            Path::new(".")
        } else {
            above
        };
        match shared.disk.sync_dir(above) {
            // The broker cannot have created an entry in an inaccessible directory.
            Err(e) if e.kind() == ErrorKind::PermissionDenied => break,
            // Skip read-only file systems, such as an appliance's squashfs root.
            Err(e) if is_sync_unsupported(&e) => {}
            other => other.map_err(Error::io(format!("syncing {}", above.display())))?,
        }
    }
    Ok(())
}
