//! Maps source offsets to target offsets. Unless offsets are preserved, they diverge after each
//! source gap: deleted records, transaction markers and compacted records.

use std::ops::RangeInclusive;

/// Maximum number of contiguous offset ranges to keep, chosen so that their text form fits in an
/// offset commit's metadata.
const RUNS_MAX: usize = 90;
/// The prefix of the topic ID in the text form. Older mirrors wrote no ID.
const TOPIC_ID_PREFIX: &str = "id:";
/// The marker for an offset-preserving copy in the text form.
const PRESERVES_OFFSETS_MARKER: &str = "keeps-offsets";

/// The start of a range of offsets that is contiguous in both clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run {
    source: i64,
    target: i64,
    /// False if the offset ranges that followed this range were discarded.
    is_exact: bool,
}

/// A partition's copy progress and offset mapping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Positions {
    runs: Vec<Run>,
    /// The next source offset, and the target offset that it will get.
    pub(crate) source: i64,
    pub(crate) target: i64,
    /// The source topic's ID; 0 if absent or unknown.
    pub(crate) topic_id: u128,
    /// Whether each record has the same offset in the source and the target.
    pub(crate) preserves_offsets: bool,
}

impl Positions {
    /// Creates an empty mapping whose first record gets the given target offset.
    pub(crate) fn begin(topic_id: u128, target: i64) -> Positions {
        Positions {
            runs: Vec::new(),
            source: 0,
            target,
            topic_id,
            preserves_offsets: false,
        }
    }

    /// Creates an offset-preserving mapping for an empty partition.
    pub(crate) fn preserving_offsets(topic_id: u128) -> Positions {
        Positions {
            preserves_offsets: true,
            ..Positions::begin(topic_id, 0)
        }
    }

    /// Returns the source and target offsets of two copied records, newest first.
    pub(crate) fn sample_offsets(&self) -> impl Iterator<Item = (i64, i64)> {
        let ends = [self.runs.last(), self.runs.first()];
        ends.into_iter()
            .flatten()
            .map(|run| (run.source, run.target))
    }

    /// Whether anything was copied.
    pub(crate) fn has_copied_records(&self) -> bool {
        !self.runs.is_empty()
    }

    /// Records that this source offset was copied to the next target offset.
    pub(crate) fn copied(&mut self, source: i64) {
        if self.preserves_offsets {
            // Keep the first and newest records, which are used to detect a recreated topic.
            self.runs.truncate(1);
            self.target = source;
        }
        let last = self.runs.last();
        if self.preserves_offsets
            || last
                .is_none_or(|run| source - run.source != self.target - run.target || !run.is_exact)
        {
            self.runs.push(Run {
                source,
                target: self.target,
                is_exact: true,
            });
            if self.runs.len() > RUNS_MAX {
                self.thin_old_runs();
            }
        }
        self.source = source + 1;
        self.target += 1;
    }

    /// Advances past source offsets that have nothing to copy.
    pub(crate) fn skip_to(&mut self, source: i64) {
        self.source = self.source.max(source);
    }

    /// Discards every second offset range in the older half of the mapping.
    fn thin_old_runs(&mut self) {
        let half = self.runs.len() / 2;
        let mut at = 0;
        self.runs.retain(|_| {
            at += 1;
            at > half || at % 2 == 1
        });
        let thinned = half.div_ceil(2);
        self.runs[..thinned]
            .iter_mut()
            .for_each(|run| run.is_exact = false);
    }

    /// Translates a consumer's source offset to a target offset. A consumer that resumes there may
    /// receive records again, but never skips a record.
    pub(crate) fn target_offset_of(&self, source: i64) -> i64 {
        if self.preserves_offsets {
            return source.min(self.target);
        }
        if source >= self.source {
            return self.target;
        }
        let next_run = self.runs.partition_point(|run| run.source <= source);
        let Some(run) = next_run.checked_sub(1).map(|at| self.runs[at]) else {
            return self.runs.first().map_or(self.target, |run| run.target);
        };
        let end = self
            .runs
            .get(next_run)
            .map_or(self.target, |next| next.target);
        match run.is_exact {
            true => (run.target + source - run.source).min(end),
            false => run.target,
        }
    }

    /// The source offsets at one of which the copy of `target` and later offsets begins. There are
    /// several if the mapping is not exact there.
    pub(crate) fn source_offsets_of(&self, target: i64) -> RangeInclusive<i64> {
        let next_run = self.runs.partition_point(|run| run.target < target);
        let Some(run) = next_run.checked_sub(1).map(|at| self.runs[at]) else {
            return 0..=0;
        };
        let last = (self.runs.get(next_run)).map_or(self.source, |next| next.source);
        let first = (run.source + target - run.target).min(last);
        first..=if run.is_exact { first } else { last }
    }

    /// Serializes the mapping for a checkpoint.
    pub(crate) fn to_text(&self) -> String {
        let run = |run: &Run| {
            let mark = if run.is_exact { '=' } else { '~' };
            format!("{}{mark}{}", run.source, run.target)
        };
        let mut parts = vec![format!("{}={}", self.source, self.target)];
        if self.topic_id != 0 {
            parts.push(format!("{TOPIC_ID_PREFIX}{:x}", self.topic_id));
        }
        parts.extend(
            self.preserves_offsets
                .then(|| PRESERVES_OFFSETS_MARKER.to_owned()),
        );
        parts.extend(self.runs.iter().map(run));
        parts.join(" ")
    }

    /// Parses the output of [`Positions::to_text`].
    pub(crate) fn from_text(text: &str) -> Option<Positions> {
        let mut parts = text.split(' ').peekable();
        let next = parts.next();
        let id = parts.next_if(|part| part.starts_with(TOPIC_ID_PREFIX));
        let topic_id = id.map_or(Some(0), |id| {
            u128::from_str_radix(&id[TOPIC_ID_PREFIX.len()..], 16).ok()
        })?;
        let keeps_offsets = parts.next_if_eq(&PRESERVES_OFFSETS_MARKER).is_some();
        let mut runs = next.into_iter().chain(parts).map(|part| {
            let at = part.find(['=', '~'])?;
            Some(Run {
                source: part[..at].parse().ok()?,
                target: part[at + 1..].parse().ok()?,
                is_exact: part.as_bytes()[at] == b'=',
            })
        });
        let next = runs.next()??;
        Some(Positions {
            runs: runs.collect::<Option<_>>()?,
            source: next.source,
            target: next.target,
            preserves_offsets: keeps_offsets,
            topic_id,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Copies records at these offsets and verifies every position in their range against a record
    /// count.
    fn check(offsets: &[i64], exactly_from: i64) {
        let mut positions = Positions::begin(u128::MAX, 0);
        offsets.iter().for_each(|&offset| positions.copied(offset));
        positions.skip_to(offsets[offsets.len() - 1] + 3);
        assert_eq!(
            Positions::from_text(&positions.to_text()).as_ref(),
            Some(&positions)
        );
        assert!(positions.to_text().len() <= 4096);
        for source in offsets[0] - 2..offsets[offsets.len() - 1] + 5 {
            let expected = offsets.partition_point(|&offset| offset < source) as i64;
            let found = positions.target_offset_of(source);
            match source >= exactly_from {
                true => assert_eq!(found, expected, "{source}"),
                false => assert!((0..=expected).contains(&found), "{source}"),
            }
        }
        for (target, &source) in (0..).zip(offsets) {
            let candidates = positions.source_offsets_of(target);
            let first_at = |from: i64| offsets.partition_point(|&offset| offset < from) as i64;
            match candidates.start() == candidates.end() {
                true => assert_eq!(first_at(*candidates.start()), target),
                false => assert!(source <= exactly_from && candidates.contains(&source)),
            }
        }
    }

    #[test]
    fn a_position_is_found_with_and_without_gaps() {
        check(&(1_000..2_000).collect::<Vec<_>>(), 0);
        check(&[5, 6, 7, 9, 10, 20, 21, 22, 30], 0);
    }

    #[test]
    fn translation_never_skips_records_despite_many_gaps() {
        // A transaction marker follows every third record.
        let offsets: Vec<i64> = (0..20_000).filter(|offset| offset % 4 != 3).collect();
        check(&offsets, 19_900);
    }

    #[test]
    fn text_without_an_id_is_read() {
        let positions = Positions::from_text("7=5 0=0 4=3").unwrap();
        assert_eq!((positions.topic_id, positions.target_offset_of(5)), (0, 4));
    }

    #[test]
    fn invalid_text_is_rejected() {
        for text in [
            "",
            "1",
            "1=",
            "=1",
            "1=2 3",
            "1=2 3=x",
            "1=2 id:x 1=2",
            "id:1",
            "somebody's note",
        ] {
            assert_eq!(Positions::from_text(text), None, "{text}");
        }
    }
}
