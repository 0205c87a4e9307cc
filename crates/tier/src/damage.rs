//! The missing and corrupt objects that a broker has found in a partition.

use std::ops::Range;

use crate::error::Error;

/// Maximum number of ranges per partition. More are joined, which only repairs too much.
const RANGES_MAX: usize = 256;

/// A missing or corrupt object that has not been repaired.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Damage {
    /// The offsets that cannot be read.
    pub offsets: Range<i64>,
    /// Whether the object is a root or page.
    pub is_manifest: bool,
    /// See [`Flaw::is_corrupt`](crate::Flaw::is_corrupt).
    pub is_corrupt: bool,
    /// The check that failed.
    pub what: String,
}

impl Damage {
    /// The damage that an error describes. A manifest's damage affects all `uploaded` offsets.
    pub(crate) fn of(error: &Error, uploaded: Range<i64>) -> Option<Damage> {
        let (offsets, is_manifest, flaw) = match error {
            Error::BadManifest(what) => (uploaded, true, what.clone()),
            Error::Damaged { from, to, what } => (*from..*to, false, what.clone()),
            _ => return None,
        };
        Some(Damage {
            offsets,
            is_manifest,
            is_corrupt: flaw.is_corrupt,
            what: flaw.what,
        })
    }
}

/// All known damage of one partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownDamage {
    pub(crate) manifest: Option<Damage>,
    /// Disjoint, in offset order.
    pub(crate) records: Vec<Damage>,
}

impl KnownDamage {
    /// Returns whether the damage is new.
    pub(crate) fn add(&mut self, damage: Damage) -> bool {
        if damage.is_manifest {
            return self.manifest.replace(damage).is_none();
        }
        let Range { start, end } = damage.offsets;
        let covers = |known: &Damage| known.offsets.start <= start && end <= known.offsets.end;
        if self.records.iter().any(covers) {
            return false;
        }
        self.remove(&damage.offsets, |_| true);
        let at = self.records.partition_point(|at| at.offsets.start < start);
        self.records.insert(at, damage);
        while self.records.len() > RANGES_MAX {
            let between =
                |at: &usize| self.records[*at].offsets.start - self.records[at - 1].offsets.end;
            let closest = (1..self.records.len()).min_by_key(between).unwrap_or(1);
            self.records[closest - 1].offsets.end = self.records.remove(closest).offsets.end;
        }
        true
    }

    /// Forgets the part within `offsets` of the selected damage to records.
    pub(crate) fn remove(&mut self, offsets: &Range<i64>, is_selected: impl Fn(&Damage) -> bool) {
        for known in std::mem::take(&mut self.records) {
            let Range { start, end } = known.offsets;
            let parts = match is_selected(&known) && start < offsets.end && offsets.start < end {
                true => [start..offsets.start, offsets.end..end],
                false => [start..end, 0..0],
            };
            let parts = parts.into_iter().filter(|part| !part.is_empty());
            self.records.extend(parts.map(|offsets| Damage {
                offsets,
                ..known.clone()
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(known: &mut KnownDamage, offsets: Range<i64>) -> bool {
        let error = Error::BadObject(String::new().into()).at_offsets(offsets.start, offsets.end);
        known.add(Damage::of(&error, 0..0).unwrap())
    }

    fn ranges(known: &KnownDamage) -> Vec<Range<i64>> {
        known.records.iter().map(|at| at.offsets.clone()).collect()
    }

    #[test]
    fn repairing_one_range_leaves_the_others() {
        let mut known = KnownDamage::default();
        let added = [20..30, 5..10, 22..30, 0..10].map(|offsets| add(&mut known, offsets));
        assert_eq!(added, [true, true, false, true]);
        known.remove(&(24..26), |_| true);
        assert_eq!(ranges(&known), [0..10, 20..24, 26..30]);
    }

    #[test]
    fn many_ranges_are_joined_instead_of_forgotten() {
        let mut known = KnownDamage::default();
        let offsets = (0..1000).map(|at| at * at);
        offsets
            .clone()
            .for_each(|at| _ = add(&mut known, at..at + 1));
        assert_eq!(known.records.len(), RANGES_MAX);
        let ranges = ranges(&known);
        assert!(
            offsets
                .into_iter()
                .all(|at| ranges.iter().any(|range| range.contains(&at)))
        );
    }
}
