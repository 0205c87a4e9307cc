//! What a leader decides, how far a replica is with it, and the bytes of both.

use bytes::Bytes;

use crate::codec::{Malformed, Put, Reader};

/// Of the rule by which records go. A rule never changes: another one gets another number, and a feature level.
const RULE: u32 = 1;

/// Which records go. All three are offsets, and never fall.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Goal {
    /// Digests cover the records from here on: the leader's log start.
    pub start: i64,
    /// A record goes if its key comes again below this. Aborted records below it go, too.
    pub seen: i64,
    /// Tombstones and markers below this go.
    pub forget: i64,
}

impl Goal {
    /// Whether all goes that goes by `other`.
    pub fn covers(&self, other: &Goal) -> bool {
        self.seen >= other.seen && self.forget >= other.forget
    }
}

/// An offset up to which all replicas have compacted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cleaned {
    /// The lowest [`Goal::seen`] that they reported.
    pub offset: i64,
    /// When the leader knew it, ms since the epoch.
    pub since_ms: i64,
}

/// A leader's decision. It includes all earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// What each replica is to reach.
    pub goal: Goal,
    /// The newest that all have reached.
    pub cleaned: Cleaned,
    /// An earlier `cleaned`, held until it is `delete.retention.ms` old: the newest one may never become so old.
    pub aging: Cleaned,
}

impl Decision {
    /// Bytes of an entry's payload.
    pub const LEN: usize = 60;

    /// The payload of its entry.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(Decision::LEN);
        out.u32(RULE);
        put_goal(&self.goal, &mut out);
        for cleaned in [self.cleaned, self.aging] {
            out.i64(cleaned.offset);
            out.i64(cleaned.since_ms);
        }
        out.into()
    }

    /// Reads a payload; `None` unless a leader of this version could have written it.
    pub fn decode(payload: &[u8]) -> Option<Decision> {
        whole(payload, Decision::read)
    }

    fn read(reader: &mut Reader<'_>) -> Result<Decision, Malformed> {
        if reader.u32()? != RULE {
            return Err(Malformed("unknown compaction rule"));
        }
        let goal = read_goal(reader)?;
        let mut next = || {
            Ok(Cleaned {
                offset: reader.i64()?,
                since_ms: reader.i64()?,
            })
        };
        let (cleaned, aging) = (next()?, next()?);
        match [0, goal.forget, cleaned.offset, goal.seen].is_sorted()
            && aging.offset <= cleaned.offset
        {
            true => Ok(Decision {
                goal,
                cleaned,
                aging,
            }),
            false => Err(Malformed("offsets of a decision out of order")),
        }
    }
}

/// What a replica's last pass has reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reached {
    /// The decision's, or less where the keys did not fit into memory.
    pub goal: Goal,
    /// Of the records from `goal.start` to `goal.seen`, before compression. `None`: some were trimmed or repaired meanwhile, or
    /// the pass fell short of its decision.
    pub digest: Option<u128>,
    /// No tombstone or marker is left below this offset.
    pub first_tombstone: i64,
}

/// Compaction in one replica. Checkpoints and snapshots carry it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionState {
    /// Index of the last committed decision; 0 before any.
    pub index: u64,
    /// That decision.
    pub decision: Decision,
    /// How far the files are.
    pub reached: Reached,
    /// By how much all passes have made the log smaller.
    pub saved_bytes: u64,
}

impl CompactionState {
    /// Whether a pass is to be made.
    pub fn is_due(&self) -> bool {
        !self.reached.goal.covers(&self.decision.goal)
    }

    /// Readers get nothing below this offset: it may hold values whose tombstones other replicas have dropped (INV-13).
    pub(crate) fn withheld_below(&self) -> i64 {
        let cleaned = self.decision.cleaned.offset;
        if self.reached.goal.seen < cleaned {
            cleaned
        } else {
            0
        }
    }

    /// A decision is committed. One of a leader that has lost its tables takes nothing back.
    pub(crate) fn commit(&mut self, index: u64, new: &Decision) {
        let old = self.decision;
        self.index = index;
        self.decision = Decision {
            goal: Goal {
                start: new.goal.start.max(old.goal.start),
                seen: new.goal.seen.max(old.goal.seen),
                forget: new.goal.forget.max(old.goal.forget),
            },
            cleaned: if new.cleaned.offset < old.cleaned.offset {
                old.cleaned
            } else {
                new.cleaned
            },
            aging: new.aging,
        };
    }

    /// Its bytes; none for a log that was never compacted.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        if *self != CompactionState::default() {
            out.u64(self.index);
            out.raw(&self.decision.encode());
            put_goal(&self.reached.goal, &mut out);
            let digest = self.reached.digest.unwrap_or(0);
            out.u8(self.reached.digest.is_some().into());
            out.raw(&digest.to_le_bytes());
            out.i64(self.reached.first_tombstone);
            out.u64(self.saved_bytes);
        }
        out.into()
    }

    /// Reads what [`CompactionState::encode`] made.
    pub fn decode(bytes: &[u8]) -> Option<CompactionState> {
        if bytes.is_empty() {
            return Some(CompactionState::default());
        }
        whole(bytes, |reader| {
            let (index, decision, goal) =
                (reader.u64()?, Decision::read(reader)?, read_goal(reader)?);
            let has_digest = reader.u8()? != 0;
            let digest = u128::from(reader.u64()?) | u128::from(reader.u64()?) << 64;
            let reached = Reached {
                goal,
                digest: has_digest.then_some(digest),
                first_tombstone: reader.i64()?,
            };
            Ok(CompactionState {
                index,
                decision,
                reached,
                saved_bytes: reader.u64()?,
            })
        })
    }
}

/// What a replica tells the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionReport {
    /// Where it stands.
    pub state: CompactionState,
    /// It has compacted up to this offset, and a crash does not undo that.
    pub cleaned: i64,
    /// Its commit index.
    pub commit_index: u64,
    /// Its log start.
    pub log_start: i64,
}

impl CompactionReport {
    /// Whether both have the same records; `None` where their digests are not of the same goal.
    pub fn agrees_with(&self, other: &CompactionReport) -> Option<bool> {
        let (mine, theirs) = (self.state.reached, other.state.reached);
        (mine.goal == theirs.goal).then_some(mine.digest? == theirs.digest?)
    }
}

fn put_goal(goal: &Goal, out: &mut Vec<u8>) {
    out.i64(goal.start);
    out.i64(goal.seen);
    out.i64(goal.forget);
}

fn read_goal(reader: &mut Reader<'_>) -> Result<Goal, Malformed> {
    Ok(Goal {
        start: reader.i64()?,
        seen: reader.i64()?,
        forget: reader.i64()?,
    })
}

fn whole<T>(bytes: &[u8], read: impl FnOnce(&mut Reader<'_>) -> Result<T, Malformed>) -> Option<T> {
    let mut reader = Reader::new(bytes);
    read(&mut reader).ok().filter(|_| reader.is_empty())
}
