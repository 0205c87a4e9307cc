//! Recovers every acknowledged entry of a data directory after any kind of shutdown.
//!
//! ```text
//! identity → checkpoint tables → journal replay → scan of each replica → checkpoint
//! ```
//!
//! Each log has a contiguous prefix that is known to be durable: the bytes covered by the
//! checkpoint table, by journaled frames, or by direct-sync records. The intact frames of an
//! unfinished grouped sync, or of a log that caches writes, extend it. Anything after the first gap was never acknowledged and is
//! truncated. A corrupt frame within the prefix is quarantined, never truncated.
//! Recovery ends with a checkpoint, so its result is durable before it is visible.
//! Appends never continue in a segment that may have stray bytes after its tail.
//!
//! If the journal or both tables are lost, `lost` rebuilds each log from its segments, up to the
//! last intact frame. If other replicas exist, the log stays out of service until one of them
//! supplies the missing entries.
//!
//! A read error may pass, so nothing is concluded from one without consent: recovery fails, and has
//! changed nothing that a later attempt needs (ADR 0052). `decisions` lists the cases.
//!
//! The cost is proportional to the bytes written since the last checkpoint. Unchanged replicas are
//! loaded from their table rows.

mod decisions;
pub(crate) mod files;
pub(crate) mod format;
mod journal;
pub(crate) mod lost;
pub(crate) mod repaired;
mod replica;
mod tables;
mod walk;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use timberline_runtime::sync::{Mutex, RwLock};

use crate::bugs::Bug;
use crate::disk::{DirLock, DiskFile, OpenMode};
use crate::error::{Error, Result};
use crate::files::Shared;
use crate::files::segment::Segment;
use crate::format::file_header::FIRST_FRAME;
use crate::format::journal::encoding::{self, Record};
use crate::format::journal::ring::{Ring, Scan};
use crate::format::ranges::Ranges;
use crate::format::table::{Table, TableReplica};
use crate::options::LogConfig;
use crate::raft::RaftLog;
use crate::raft::scheduler::Scheduler;
use crate::store::caching::StoredList;
use crate::store::checkpoint::Checkpoints;
use crate::store::erase::Erasure;
use crate::store::external::ExternalJournal;
use crate::store::group_commit::{Journal, JournalCounters, JournalMode};
use crate::store::{Inner, Opened, Store};
use files::Listing;
use format::{Identity, JournalFormat};
use journal::{FoundJournal, ReadJournal};
use replica::Replay;
use tables::Tables;

/// The findings of recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Whether the last shutdown was clean, so that no replay was needed.
    pub clean: bool,
    /// Whether the directory was newly created.
    pub created: bool,
    /// The number of group commits replayed.
    pub group_commits: u64,
    /// Frames copied from the journal into segments.
    pub frames: u64,
    /// Bytes of segments read and checked.
    pub bytes_scanned: u64,
    /// The number of logs whose segments were scanned.
    pub logs_scanned: u64,
    /// The number of obsolete files deleted.
    pub files_deleted: u64,
    /// Whether a checkpoint table was missing or corrupt.
    pub table_lost: bool,
    /// Whether part of the journal or both checkpoint tables were lost. Logs may then lack
    /// acknowledged entries at their ends.
    pub ends_lost: bool,
    /// A one-line description of each damage found.
    pub damage: Vec<String>,
    /// Unrecognized files, which were left untouched.
    pub foreign: Vec<String>,
}

/// Each startup has a range of `1 << BOOT_SHIFT` file IDs, more than a process can use.
const BOOT_SHIFT: u32 = 32;

/// The directory's checkpoint table and journal as read at startup.
struct DirectoryState {
    table: Table,
    /// Whether the checkpoint table was lost and rebuilt from the segments.
    rebuilt: bool,
    /// See [`RecoveryReport`].
    table_lost: bool,
    ends_lost: bool,
    slot: usize,
    slots: [Arc<dyn DiskFile>; 2],
    ring: Ring,
    scan: Scan,
    external: Option<ExternalJournal>,
}

/// Opens a locked directory.
pub(crate) fn open(
    shared: Arc<Shared>,
    scheduler: Arc<Scheduler>,
    lock: DirLock,
) -> Result<Opened> {
    let mut report = RecoveryReport::default();
    let identity = format::open_or_create(&shared, &mut report)?;
    let listing = files::list(&shared, &mut report)?;
    let found = read_directory_state(&shared, identity, &listing, &mut report)?;
    let ends_lost = found.ends_lost;
    if ends_lost && !shared.options.accept_lost_ends {
        return Err(Error::Refused(format!(
            "{}; start the broker once, so that it recovers the directory",
            report.damage.join("; ")
        )));
    }
    let directory = found.table.directory;
    if identity.is_none_or(|identity| identity.directory != directory) {
        if !lost::are_listed(&found.table, &listing) {
            return Err(Error::corrupt(
                shared.dir.display().to_string(),
                "the checkpoint tables belong to another directory than the logs; nothing was changed",
            ));
        }
        // The checkpoint tables match the logs, so the identity file must be wrong.
        report.damage.push(
            "the identity file is missing or belongs to another directory; rewriting it".into(),
        );
        let journal = JournalFormat::of(found.external.is_some());
        format::write_identity(&shared, Identity { directory, journal })?;
    }
    let boot = found.scan.boot + 1;
    // Assume that a lost checkpoint table was the newer one, so stray bytes may follow the last
    // entry of any log.
    let clean = found.table.clean && found.scan.commits.is_empty() && !found.table_lost;
    (report.clean, report.table_lost, report.ends_lost) = (clean, found.table_lost, ends_lost);
    let next_file = listing
        .max_id()
        .max(found.table.next_file.saturating_sub(1))
        + 1;
    // A power loss can resurrect a file whose removal was not durable, so its ID must not be
    // reused. IDs allocated since the checkpoint are known only from the remaining files.
    let of_this_boot = if clean { 0 } else { boot << BOOT_SHIFT };
    shared.set_next_file(next_file.max(of_this_boot));
    let mut replay = Replay::new(&shared, &found.table, clean, &listing);
    replay.table_is_later = found.rebuilt;
    for (commit, bytes) in &found.scan.commits {
        let is_proven = found.scan.is_proven(commit) || shared.has_bug(Bug::TrustGroupedSync);
        let mut replayed = Ok(());
        let whole = encoding::for_each_record(bytes, |record| {
            let made = match &record {
                Record::NewFile { header } => header.id.0,
                Record::Install { file, .. } => file.0,
                _ => 0,
            };
            shared.set_next_file(shared.next_file().max(made + 1));
            if replayed.is_ok() {
                replayed = replay.record(&match record {
                    Record::GroupedSync { file, upto, .. } if is_proven => {
                        Record::DirectSynced { file, upto }
                    }
                    other => other,
                });
            }
        });
        whole.map_err(|m| Error::corrupt("the journal", m.0))?;
        replayed?;
    }
    if ends_lost {
        lost::reconstruct_records(&shared, &listing, &found.table, &mut replay)?;
    }
    report.group_commits = found
        .scan
        .commits
        .iter()
        .filter(|(c, _)| !c.closing)
        .count() as u64;
    let mut cache_list = StoredList::read(&shared);
    if matches!(cache_list, StoredList::Unknown) {
        report.damage.push(
            "the file write-cache is damaged; any replica may have lost cached writes".into(),
        );
    }
    if !shared.has_bug(Bug::DiscardCached) {
        replay.keep_cached_frames(&mut cache_list)?;
    }
    let recovered = replay.finish(ends_lost, &mut report)?;
    let (dead, pending_deletion) = (recovered.dead, recovered.pending_deletion);
    let store = assemble(
        shared,
        scheduler,
        lock,
        found,
        boot,
        cache_list,
        recovered.logs,
    );
    // Keep these files in case the new checkpoint table is lost and replay starts from the previous
    // one.
    store.inner.checkpoints.lock().removed_segments = pending_deletion;
    report.files_deleted = conclude(&store, ends_lost, dead).inspect_err(|_| {
        if store.shared().poisoned().is_some() {
            store.distrust_page_cache();
        }
    })?;
    store.apply_cache_list();
    let logs = store.logs();
    for log in &logs {
        log.seal_closed();
    }
    Ok(Opened {
        store,
        logs,
        report,
    })
}

/// Rescans a log from its commit position after a repair.
pub(crate) fn verify_row(
    shared: &Arc<Shared>,
    row: &TableReplica,
    files: &[Arc<Segment>],
    report: &mut RecoveryReport,
) -> Result<walk::Outcome> {
    let links: Vec<walk::Link> = row.files.iter().map(walk::Link::of_table).collect();
    let durable = row.files.iter().map(|file| {
        let mut ranges = Ranges::default();
        ranges.add(FIRST_FRAME, file.end);
        (file.id, ranges)
    });
    walk::walk(
        shared,
        row,
        &links,
        files,
        &durable.collect(),
        false,
        report,
    )
}

fn read_directory_state(
    shared: &Shared,
    identity: Option<Identity>,
    listing: &Listing,
    report: &mut RecoveryReport,
) -> Result<DirectoryState> {
    let tables = Tables::read(shared, &mut report.damage)?;
    let (intact, table_lost) = (
        tables.intact,
        tables.intact < format::TABLES.len() && !report.created,
    );
    let journal = FoundJournal::find(
        shared,
        identity.filter(|identity| tables.may_belong_to(identity)),
    )?;
    let (slot, table) = tables.choose(shared, identity, listing, &journal, &mut report.damage)?;
    let is_journal_needed = !table.clean || table_lost;
    let ReadJournal {
        ring,
        scan,
        external,
        has_loss,
    } = journal.read(
        shared,
        &table,
        (intact, is_journal_needed),
        &mut report.damage,
    )?;
    let slots = [
        open_file(
            shared,
            &shared.dir.join(format::TABLES[0]),
            OpenMode::CreateOrOpen,
        )?,
        open_file(
            shared,
            &shared.dir.join(format::TABLES[1]),
            OpenMode::CreateOrOpen,
        )?,
    ];
    // A missing file may have been recreated.
    shared.dirs.changed(&shared.dir);
    Ok(DirectoryState {
        table,
        rebuilt: intact == 0,
        table_lost,
        ends_lost: intact == 0 || has_loss,
        slot,
        slots,
        ring,
        scan,
        external,
    })
}

fn open_file(shared: &Shared, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>> {
    shared
        .disk
        .open(path, mode)
        .map_err(Error::io(format!("opening {}", path.display())))
}

fn assemble(
    shared: Arc<Shared>,
    scheduler: Arc<Scheduler>,
    lock: DirLock,
    found: DirectoryState,
    boot: u64,
    cache_list: StoredList,
    recovered: Vec<(crate::ids::ReplicaSpec, crate::raft::LogParts)>,
) -> Store {
    let logs: BTreeMap<_, _> = recovered
        .into_iter()
        .map(|(spec, parts)| {
            let log = RaftLog::new(&shared, &scheduler, spec, LogConfig::default(), parts);
            (spec.replica, Arc::new(log))
        })
        .collect();
    let head = found.scan.head;
    Store {
        inner: Arc::new(Inner {
            scheduler,
            logs: RwLock::new(logs),
            undeleted: Mutex::default(),
            finishing: Mutex::default(),
            external: Mutex::new(found.external.map(Arc::new)),
            recovered_group_commit: found.scan.seq,
            counters: JournalCounters {
                head: head.into(),
                synced_seq: found.scan.seq.into(),
                ..JournalCounters::default()
            },
            journal: Mutex::new(Journal {
                ring: Ring::new(found.ring.file().clone(), found.ring.len(), head),
                head,
                tail: found.table.journal_from,
                seq: found.scan.seq,
                synced_seq: found.scan.seq,
                synced_head: head,
                mode: JournalMode::Compatible,
                removal_seq: 0,
                closed: true,
                direct_running: 0,
                direct_bytes: 0,
                prewriting: false,
                erasure: Erasure::at_startup(head),
                scratch: Vec::new(),
            }),
            checkpoints: Mutex::new(Checkpoints {
                generation: found.table.generation,
                slot: found.slot,
                slots: found.slots,
                incremental: [None, None],
                allows_incremental: false,
                last_syncs: 0,
                replay_from: found.table.journal_from,
                running: false,
                done: 0,
                last: (Instant::now(), Instant::now()),
                removed_segments: Vec::new(),
                pending_deletion: Vec::new(),
                last_rows: Vec::new(),
            }),
            cache_list: Mutex::new(cache_list),
            directory: found.table.directory,
            boot,
            lock,
            shared,
        }),
    }
}

/// Ends recovery with a checkpoint that persists the recovered state and boot number, then deletes
/// obsolete files and returns their number.
fn conclude(store: &Store, ends_lost: bool, dead: Vec<Arc<Segment>>) -> Result<u64> {
    let dead = match ends_lost {
        // A segment that appears obsolete may contain the lost data.
        true => store.set_aside(dead).map(|()| Vec::new())?,
        false => dead,
    };
    let Some(mut checkpoint) = store.capture(false) else {
        return Err(Error::Refused(
            "recovery found a checkpoint in progress".into(),
        ));
    };
    let syncs = checkpoint.take_syncs();
    if !store.shared().has_bug(Bug::CountUnsynced) {
        store.run_checkpoint_syncs(&syncs)?;
    }
    store.finish_checkpoint(checkpoint)?;
    if let Some(external) = store.external_journal() {
        // An accepted loss lowers the position, but only once the checkpoint has recorded it.
        external.record_synced(store.synced_group_commit())?;
        external.sync_position()?;
    }
    if ends_lost {
        let (file, len) = {
            let ring = &store.inner.journal.lock().ring;
            (ring.file().clone(), ring.len())
        };
        format::reserve_journal(store.shared(), &*file, len)?;
    }
    let count = dead.len() as u64;
    store.delete(dead).map(|()| count)
}
