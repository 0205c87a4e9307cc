//! The data directory, its logs and their compaction.

use std::path::PathBuf;

use super::{CENTURY, DAY, GIB, KIB, MIB, SECOND, TIB};
use crate::schema::section;
use crate::setting::Maybe;
use crate::units::{ByteSize, Span};

section! {
    /// The data directory and its journal.
    StorageSection {
        /// The directory for all broker data. Created if missing. Only one process may use it at a
        /// time.
        data_dir: PathBuf = PathBuf::from("./timberline-data");
        /// Size of the prewritten journal that small appends of all partitions share. Allow 512 KiB
        /// for each replica that is written to. A restart applies a new size.
        journal_bytes: ByteSize = ByteSize(128 * MIB), ByteSize(MIB) => ByteSize(16 * GIB);
        /// A segment with at least this much new data in one group commit is synced directly
        /// instead of through the journal.
        direct_sync_bytes: ByteSize = ByteSize(256 * KIB), ByteSize(4 * KIB) => ByteSize(GIB);
        /// Bytes written between checkpoints. Crash recovery reads at most about this much.
        checkpoint_bytes: ByteSize = ByteSize(256 * MIB), ByteSize(MIB) => ByteSize(TIB);
        /// Maximum number of open, memory-mapped segments. Linux allows about 65,000 mappings per
        /// process.
        open_files_max: usize = 8000, 16 => 60_000;
        /// Minimum interval between journal syncs under concurrent writes. Adds up to this much
        /// latency and saves CPU time. A record that arrives alone does not wait. 0ms: sync as
        /// soon as the last sync has ended. Syncs overlap instead if they take over half of the
        /// interval, and over 0.5 ms.
        sync_interval: Span = Span(0), Span(0) => Span(SECOND);
        /// Number of threads that sync segments directly, in parallel.
        sync_threads: usize = 8, 1 => 256;
        /// How much of the newest data a follower keeps in the page cache for a segment without
        /// local readers. A low value saves CPU time and leaves the cache to leaders. A value above
        /// segment.bytes keeps everything.
        follower_cache_bytes: ByteSize = ByteSize(MIB), ByteSize(64 * KIB) => ByteSize(TIB);
        /// Maximum total size of deleted segments kept, for up to five minutes, for reuse by their
        /// topic. None are kept while the disk has less than this free. Unused segments are freed
        /// gradually. 0: delete segments immediately.
        pool_bytes: ByteSize = ByteSize(4 * GIB), ByteSize(0) => ByteSize(TIB);
    }
}

section! {
    /// Topic defaults and log maintenance. For each default, the cluster adopts the value that deletes
    /// least of all that a broker has had. `timberline cluster defaults` shows and overrides it.
    LogSection {
        /// Default for retention.ms: a segment is deleted this long after the append of its last
        /// record. "none" retains segments indefinitely.
        retention_time: Maybe<Span> = Maybe(Some(Span(7 * DAY))), Maybe(Some(Span(1))) => Maybe(Some(Span(CENTURY)));
        /// Default for retention.bytes, per partition. "none" means unlimited.
        retention_bytes: Maybe<ByteSize> = Maybe(None), Maybe(Some(ByteSize(1))) => Maybe(Some(ByteSize(1 << 60)));
        /// Default for segment.bytes: a new segment starts when the active one would exceed this
        /// size.
        segment_bytes: ByteSize = ByteSize(256 * MIB), ByteSize(MIB) => ByteSize(2 * GIB - 1);
        /// Default for segment.ms: a segment older than this is closed even if it is not full.
        segment_time: Span = Span(7 * DAY), Span(1) => Span(CENTURY);
        /// Default for max.message.bytes: the maximum size of a batch as sent by the producer.
        max_message_bytes: ByteSize = ByteSize(1_048_588), ByteSize(64) => ByteSize(256 * MIB);
        /// A producer's state expires after this long without a write.
        producer_expiry: Span = Span(DAY), Span(SECOND) => Span(CENTURY);
        /// Interval between checks of retention and segment age.
        housekeeping_interval: Span = Span(30 * SECOND), Span(100) => Span(DAY);
        /// Number of commands in the metadata log after which a snapshot replaces them.
        metadata_image_commands: u64 = 20_000, 16 => 10_000_000;
    }
}

section! {
    /// Compaction of topics whose `cleanup.policy` includes `compact`.
    CompactionSection {
        /// Memory for keys, shared by all compaction threads. Each key takes 25 bytes. Keys that do
        /// not fit require additional passes.
        memory: ByteSize = ByteSize(128 * MIB), ByteSize(KIB) => ByteSize(64 * GIB);
        /// Maximum bytes per second that compaction reads and writes while clients write.
        rate: ByteSize = ByteSize(64 * MIB), ByteSize(MIB) => ByteSize(TIB);
        /// Number of partitions compacted concurrently.
        threads: usize = 1, 1 => 64;
    }
}
