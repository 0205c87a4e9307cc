//! Selects and applies random damage to a stopped broker's files.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use timberline_client::TopicId;
use timberline_workload::{Error, Result};

/// Size of a disk page in bytes.
const PAGE_BYTES: u64 = 4096;
/// Chunk size when scanning for the end of the used data.
const CHUNK_BYTES: u64 = 1 << 20;
/// The topic ID of the metadata log.
const METADATA: TopicId = TopicId([0; 16]);

/// The kind of file to damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// A segment of the topic under load.
    Segment,
    /// The end of a segment, where a sealed segment stores its index.
    Footer,
    /// A segment of an internal log (metadata or groups).
    Internal,
    /// One of the two checkpoint tables.
    Table,
    Journal,
}

/// The kind of damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DamageKind {
    /// Flip one bit.
    Flip,
    /// Overwrite one 4 KiB page with zeros.
    Zero,
    /// Truncate the file.
    Truncate,
    /// Delete the file.
    Remove,
}

/// The parameters of one attempt to damage a broker's files.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Trial {
    /// Index of the target broker.
    pub(super) broker: usize,
    /// Whether the broker is stopped gracefully instead of killed.
    pub(super) clean: bool,
    pub(super) target: Target,
    pub(super) kind: DamageKind,
    /// Relative position of the damage within the used part of the file, from 0 to 1.
    at: f64,
    /// Random value that selects the file.
    pick: u64,
}

impl Trial {
    /// Derives a trial from the seed and its index, independently of earlier trials.
    pub(super) fn of(seed: u64, index: u64, brokers: usize, targets: &[Target]) -> Trial {
        let mixed = xxhash_rust::xxh3::xxh3_64(&index.to_be_bytes());
        let mut rng = SmallRng::seed_from_u64(seed ^ mixed);
        let harms = [
            DamageKind::Flip,
            DamageKind::Zero,
            DamageKind::Truncate,
            DamageKind::Remove,
        ];
        Trial {
            broker: rng.random_range(0..brokers.max(1)),
            clean: rng.random_bool(0.25),
            target: *targets.choose(&mut rng).unwrap_or(&Target::Segment),
            kind: *harms.choose(&mut rng).unwrap_or(&DamageKind::Flip),
            at: rng.random(),
            pick: rng.random(),
        }
    }

    /// Injects the damage into a stopped broker's data directory.
    ///
    /// # Errors
    /// [`Error::Io`], or [`Error::Invalid`] if there is no file of the target kind.
    pub(super) fn inject(&self, data_dir: &Path, topic: TopicId) -> Result<InjectedDamage> {
        let files = match self.target {
            Target::Segment | Target::Footer => segments(data_dir, |id| id == topic)?,
            Target::Internal => segments(data_dir, |id| id != topic)?,
            Target::Table => vec![data_dir.join("table.0"), data_dir.join("table.1")],
            Target::Journal => vec![data_dir.join("journal")],
        };
        let at = (self.pick % files.len().max(1) as u64) as usize;
        let Some(path) = files.get(at).cloned() else {
            let message = format!("{} has no file to be damaged", data_dir.display());
            return Err(Error::Invalid(message));
        };
        let io = || Error::io(format!("damaging {}", path.display()));
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(&path)
            .map_err(io())?;
        let used = used_bytes(&file).map_err(io())?;
        let from = match self.target {
            // Target the last frames of an open segment, or the footer of a closed one.
            Target::Footer => used.saturating_sub(PAGE_BYTES),
            _ => 0,
        };
        let position = from + ((used - from) as f64 * self.at) as u64;
        let position = position.min(used.saturating_sub(1));
        let (done, bytes) = match self.kind {
            DamageKind::Flip => {
                let mut byte = [0];
                file.read_exact_at(&mut byte, position).map_err(io())?;
                byte[0] ^= 1 << (self.pick >> 32 & 7);
                file.write_all_at(&byte, position).map_err(io())?;
                (format!("byte {position} changed"), 1)
            }
            DamageKind::Zero => {
                let page = position / PAGE_BYTES * PAGE_BYTES;
                let bytes = PAGE_BYTES.min(used - page);
                file.write_all_at(&vec![0; bytes as usize], page)
                    .map_err(io())?;
                (format!("{bytes} bytes zeroed at position {page}"), bytes)
            }
            DamageKind::Truncate => {
                file.set_len(position).map_err(io())?;
                (
                    format!("cut to {position} of {used} bytes"),
                    used - position,
                )
            }
            DamageKind::Remove => {
                std::fs::remove_file(&path).map_err(io())?;
                (format!("with {used} bytes removed"), used)
            }
        };
        let name = path.strip_prefix(data_dir).unwrap_or(&path);
        Ok(InjectedDamage {
            description: format!("{} {done}", name.display()),
            bytes,
            partition: partition_of(&path).filter(|_| self.target != Target::Internal),
            is_last_segment: files.get(at + 1).and_then(|next| partition_of(next))
                != partition_of(&path),
        })
    }
}

/// A description of the injected damage.
#[derive(Clone, Debug)]
pub(super) struct InjectedDamage {
    /// A human-readable description.
    pub(super) description: String,
    /// Number of damaged bytes.
    pub(super) bytes: u64,
    /// The partition that owns the damaged segment, if it belongs to the drill topic.
    pub(super) partition: Option<i32>,
    /// Whether that partition has no later segment.
    pub(super) is_last_segment: bool,
}

/// Lists the segments of the topics selected by `wanted`, oldest first.
fn segments(data_dir: &Path, wanted: impl Fn(TopicId) -> bool) -> Result<Vec<PathBuf>> {
    let logs = data_dir.join("logs");
    let io = || Error::io(format!("reading {}", logs.display()));
    let mut found = Vec::new();
    for topic in std::fs::read_dir(&logs).map_err(io())? {
        let topic = topic.map_err(io())?.path();
        let name = topic.file_name().unwrap_or_default().to_string_lossy();
        if !wanted(topic_of(&name).unwrap_or(METADATA)) {
            continue;
        }
        for file in std::fs::read_dir(&topic).map_err(io())? {
            let path = file.map_err(io())?.path();
            if path.extension().is_some_and(|kind| kind == "seg") {
                found.push(path);
            }
        }
    }
    found.sort();
    Ok(found)
}

/// Parses a topic ID from 32 hex digits.
fn topic_of(name: &str) -> Option<TopicId> {
    let id = u128::from_str_radix(name, 16).ok()?;
    Some(TopicId(id.to_be_bytes()))
}

/// Parses the partition from a file name of the form `PPPPP-FFFFFFFFFFFFFFFF.seg`.
fn partition_of(segment: &Path) -> Option<i32> {
    let name = segment.file_name()?.to_str()?;
    name.split_once('-')?.0.parse().ok()
}

/// Returns the length excluding trailing preallocated zeros.
fn used_bytes(file: &File) -> std::io::Result<u64> {
    let mut end = file.metadata()?.len();
    while end > 0 {
        let from = end.saturating_sub(CHUNK_BYTES);
        let mut piece = vec![0; (end - from) as usize];
        file.read_exact_at(&mut piece, from)?;
        if let Some(last) = piece.iter().rposition(|byte| *byte != 0) {
            return Ok(from + last as u64 + 1);
        }
        end = from;
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: TopicId = TopicId([0x1f; 16]);

    fn trial(target: Target, kind: DamageKind) -> Trial {
        Trial {
            broker: 0,
            clean: false,
            target,
            kind,
            at: 0.5,
            pick: 0,
        }
    }

    #[test]
    fn each_damage_kind_changes_the_used_part_of_one_file() {
        let dir = tempfile::tempdir().unwrap();
        let logs = dir.path().join("logs").join("1f".repeat(16));
        std::fs::create_dir_all(&logs).unwrap();
        let segment = logs.join("00003-0000000000000001.seg");
        let mut bytes = vec![7; 10_000];
        bytes.resize(1 << 21, 0);
        let strike = |target, kind| {
            std::fs::write(&segment, &bytes).unwrap();
            trial(target, kind).inject(dir.path(), TOPIC).unwrap()
        };
        let injected = strike(Target::Segment, DamageKind::Flip);
        assert_eq!((injected.partition, injected.bytes), (Some(3), 1));
        let after = std::fs::read(&segment).unwrap();
        let changed: Vec<_> = (0..bytes.len())
            .filter(|at| after[*at] != bytes[*at])
            .collect();
        assert_eq!(changed, [5_000]);
        strike(Target::Segment, DamageKind::Zero);
        assert_eq!(std::fs::read(&segment).unwrap()[4096..8192], [0; 4096]);
        strike(Target::Footer, DamageKind::Truncate);
        assert_eq!(segment.metadata().unwrap().len(), 10_000 - 2_048);
        strike(Target::Segment, DamageKind::Remove);
        assert!(!segment.exists());
        assert!(
            trial(Target::Internal, DamageKind::Flip)
                .inject(dir.path(), TOPIC)
                .is_err()
        );
    }

    #[test]
    fn a_seed_repeats_its_trials() {
        let targets = [Target::Segment, Target::Table];
        let trials = |seed| -> Vec<_> {
            (0..50)
                .map(|index| Trial::of(seed, index, 3, &targets))
                .collect()
        };
        assert_eq!(trials(1), trials(1));
        assert_ne!(trials(1), trials(2));
        for broker in 0..3 {
            assert!(trials(1).iter().any(|trial| trial.broker == broker));
        }
    }
}
