//! Compares the records of a partition and its copy, in bounded memory.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;

use crate::Error;

/// Maximum number of keys in memory. A partition with more keys is read several times.
pub(super) const KEYS_MAX: usize = 900_000;

/// A record, reduced to hashes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fingerprint {
    pub(super) offset: i64,
    pub(super) timestamp: i64,
    key: u64,
    content: u64,
    is_tombstone: bool,
}

impl Fingerprint {
    pub(super) fn new<'a>(
        offset: i64,
        timestamp: i64,
        (key, value): (&Option<Bytes>, &Option<Bytes>),
        headers: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    ) -> Fingerprint {
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        let key_hash = hasher.finish();
        value.hash(&mut hasher);
        headers.for_each(|header| header.hash(&mut hasher));
        let content = hasher.finish();
        // Records without a key do not replace each other.
        Fingerprint {
            offset,
            timestamp,
            key: if key.is_some() { key_hash } else { content },
            content,
            is_tombstone: value.is_none(),
        }
    }

    /// A record that removes this one's key.
    pub(super) fn into_tombstone(self) -> Fingerprint {
        Fingerprint {
            is_tombstone: true,
            ..self
        }
    }

    fn matches(&self, copy: &Fingerprint, same_offsets: bool) -> bool {
        // A record without a timestamp may get one when it is copied.
        self.content == copy.content
            && (self.timestamp == copy.timestamp || self.timestamp < 0)
            && (self.offset == copy.offset || !same_offsets)
    }
}

/// A partition and its copy, each read in offset order.
pub(super) trait Logs {
    fn rewind(&mut self);
    async fn next_source(&mut self) -> Result<Option<Fingerprint>, Error>;
    async fn next_target(&mut self) -> Result<Option<Fingerprint>, Error>;
}

/// The count and the lowest offset of missing, changed and extra records.
#[derive(Default)]
struct Differences([Option<(u64, i64)>; 3]);

impl Differences {
    fn compare(
        &mut self,
        source: Option<Fingerprint>,
        target: Option<Fingerprint>,
        same_offsets: bool,
    ) {
        let (kind, offset) = match (source, target) {
            (Some(source), None) => (0, source.offset),
            (Some(source), Some(target)) if !source.matches(&target, same_offsets) => {
                (1, source.offset)
            }
            (None, Some(target)) => (2, target.offset),
            _ => return,
        };
        let (count, first) = self.0[kind].unwrap_or((0, offset));
        self.0[kind] = Some((count + 1, first.min(offset)));
    }

    fn describe(self, unit: &str) -> Vec<String> {
        let kinds = [
            ("missing from the target", "source"),
            ("that differ", "source"),
            ("only in the target", "target"),
        ];
        let lines = kinds
            .into_iter()
            .zip(self.0)
            .filter_map(|((kind, cluster), found)| {
                let (count, first) = found?;
                Some(format!(
                    "{unit} {kind}: {count}, the first at {cluster} offset {first}"
                ))
            });
        lines.collect()
    }
}

/// The offset of the source record that equals the target's first record.
pub(super) async fn find_first_copied(logs: &mut impl Logs) -> Result<Option<i64>, Error> {
    let Some(copy) = logs.next_target().await? else {
        return Ok(None);
    };
    while let Some(original) = logs.next_source().await? {
        if original.matches(&copy, false) {
            return Ok(Some(original.offset));
        }
    }
    Ok(None)
}

/// Compares all records, by offset or else in order. The target has deleted the copies of the source
/// offsets below `copy_start`.
pub(super) async fn compare_all(
    logs: &mut impl Logs,
    same_offsets: bool,
    copy_start: i64,
) -> Result<Vec<String>, Error> {
    let mut differences = Differences::default();
    let (mut source, mut target) = (logs.next_source().await?, logs.next_target().await?);
    let mut is_aligned = false;
    loop {
        let pair = match (source, target) {
            (None, None) => return Ok(differences.describe("records")),
            (Some(original), _) if original.offset < copy_start => (source, None),
            (Some(original), Some(copy)) if same_offsets && original.offset < copy.offset => {
                (source, None)
            }
            (Some(original), Some(copy)) if same_offsets && original.offset > copy.offset => {
                (None, target)
            }
            // A renumbered copy may begin with records that the source has deleted.
            (Some(original), Some(copy))
                if !same_offsets && !is_aligned && !original.matches(&copy, false) =>
            {
                (None, target)
            }
            pair => pair,
        };
        differences.compare(pair.0, pair.1, same_offsets);
        if pair.0.is_some() {
            (source, is_aligned) = (logs.next_source().await?, true);
        }
        if pair.1.is_some() {
            target = logs.next_target().await?;
        }
    }
}

/// Compares the latest record of each key, because the clusters compact at different times.
pub(super) async fn compare_latest(
    logs: &mut impl Logs,
    same_offsets: bool,
    keys_max: usize,
) -> Result<Vec<String>, Error> {
    let (mut differences, mut low) = (Differences::default(), 0);
    // Each pass covers the key hashes from `low` to `high`, and lowers `high` when memory is full.
    loop {
        let (mut latest, mut high) = (HashMap::<u64, [Option<Fingerprint>; 2]>::new(), u64::MAX);
        let mut add = |side: usize, record: Fingerprint| {
            if (low..=high).contains(&record.key) {
                latest.entry(record.key).or_default()[side] =
                    Some(record).filter(|record| !record.is_tombstone);
            }
            while latest.len() > keys_max {
                high = low + (high - low) / 2;
                latest.retain(|key, _| *key <= high);
            }
        };
        // Both logs are read together, so that retention overtakes neither.
        loop {
            let (source, target) = (logs.next_source().await?, logs.next_target().await?);
            if source.is_none() && target.is_none() {
                break;
            }
            source.into_iter().for_each(|record| add(0, record));
            target.into_iter().for_each(|record| add(1, record));
        }
        for [source, target] in latest.into_values() {
            differences.compare(source, target, same_offsets);
        }
        if high == u64::MAX {
            return Ok(differences.describe("keys"));
        }
        low = high + 1;
        logs.rewind();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// Two logs with their read positions.
    struct Pair([(Vec<Fingerprint>, usize); 2]);

    impl Pair {
        /// Each word is one offset: `key=value`, a tombstone's `key`, or `-` for a gap.
        fn of(source: &str, target: &str) -> Pair {
            let record = |(offset, word): (i64, &str)| {
                let mut parts = word.split('=').map(|part| Bytes::from(part.to_owned()));
                (word != "-").then(|| {
                    Fingerprint::new(offset, 0, (&parts.next(), &parts.next()), [].into_iter())
                })
            };
            Pair(
                [source, target]
                    .map(|log| ((0..).zip(log.split(' ')).filter_map(record).collect(), 0)),
            )
        }

        fn read(&mut self, side: usize) -> Option<Fingerprint> {
            let (log, position) = &mut self.0[side];
            *position += 1;
            log.get(*position - 1).copied()
        }
    }

    impl Logs for Pair {
        fn rewind(&mut self) {
            (self.0[0].1, self.0[1].1) = (0, 0);
        }

        async fn next_source(&mut self) -> Result<Option<Fingerprint>, Error> {
            Ok(self.read(0))
        }

        async fn next_target(&mut self) -> Result<Option<Fingerprint>, Error> {
            Ok(self.read(1))
        }
    }

    #[test]
    fn records_are_compared_by_offset_or_in_order() {
        let compare = |source, target, same_offsets| {
            compare_all(&mut Pair::of(source, target), same_offsets, 0)
                .now_or_never()
                .unwrap()
                .unwrap()
        };
        assert_eq!(
            compare("- b=1 c=1 d= e=1", "a=1 b=1 - d", true),
            [
                "records missing from the target: 2, the first at source offset 2",
                "records that differ: 1, the first at source offset 3",
                "records only in the target: 1, the first at target offset 0",
            ]
        );
        assert_eq!(
            compare("- - b=1 - c=1", "a=1 b=1 c=1", false),
            ["records only in the target: 1, the first at target offset 0"]
        );
    }

    #[test]
    fn a_renumbered_copy_is_compared_from_its_first_record() {
        let logs = || Pair::of("a=1 - b=1 - c=1 d=1", "- - c=1 d=1");
        let start = find_first_copied(&mut logs()).now_or_never().unwrap();
        let found = compare_all(&mut logs(), false, start.unwrap().unwrap()).now_or_never();
        assert_eq!(
            found.unwrap().unwrap(),
            ["records missing from the target: 2, the first at source offset 0"]
        );
    }

    #[test]
    fn only_the_latest_values_count_whatever_the_memory_limit() {
        for keys_max in [1, 2, 100] {
            let mut logs = Pair::of("- a=2 b=1 b - - d=1 d=2 e=1", "a=1 a=2 - - c=1 - d=1 - e=1");
            assert_eq!(
                compare_latest(&mut logs, true, keys_max)
                    .now_or_never()
                    .unwrap()
                    .unwrap(),
                [
                    "keys that differ: 1, the first at source offset 7",
                    "keys only in the target: 1, the first at target offset 4",
                ]
            );
        }
    }
}
