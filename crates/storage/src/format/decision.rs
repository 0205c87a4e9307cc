//! Compaction decisions, replica progress, and their encodings.

use bytes::Bytes;

use crate::format::codec::{Malformed, Put, Reader};

/// The version of the compaction rule. Changing the rule requires a new version and a feature
/// level.
const RULE_VERSION: u32 = 1;

/// Defines which records compaction removes. All fields are offsets and never decrease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Goal {
    /// The leader's log start offset. Digests cover the records from this offset.
    pub start: i64,
    /// Records that are superseded or aborted below this offset are removed.
    pub compact_below: i64,
    /// Tombstones and markers below this offset are removed.
    pub purge_below: i64,
}

impl Goal {
    /// Whether this goal removes everything that `other` removes.
    pub fn covers(&self, other: &Goal) -> bool {
        self.compact_below >= other.compact_below && self.purge_below >= other.purge_below
    }
}

/// An offset up to which all replicas have compacted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cleaned {
    /// The lowest [`Goal::compact_below`] that the replicas reported.
    pub offset: i64,
    /// When the leader learned the offset, in Unix milliseconds.
    pub since_ms: i64,
}

/// A leader's compaction decision. Each decision includes all earlier decisions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// The goal for every replica.
    pub goal: Goal,
    /// The latest offset that all replicas have reached.
    pub cleaned: Cleaned,
    /// An earlier value of `cleaned`, held until it is `delete.retention.ms` old. The latest value
    /// may change too often to reach that age.
    pub aging: Cleaned,
}

impl Decision {
    /// The size of an encoded decision, in bytes.
    pub const LEN: usize = 60;

    /// Encodes the decision as a log entry payload.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(Decision::LEN);
        out.u32(RULE_VERSION);
        put_goal(&self.goal, &mut out);
        for cleaned in [self.cleaned, self.aging] {
            out.i64(cleaned.offset);
            out.i64(cleaned.since_ms);
        }
        out.into()
    }

    /// Decodes a decision from a log entry payload. Returns `None` if the payload is not valid for
    /// this version.
    pub fn decode(payload: &[u8]) -> Option<Decision> {
        decode_exact(payload, Decision::read)
    }

    fn read(reader: &mut Reader<'_>) -> Result<Decision, Malformed> {
        if reader.u32()? != RULE_VERSION {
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
        match [0, goal.purge_below, cleaned.offset, goal.compact_below].is_sorted()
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

/// The result of a replica's last compaction pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PassResult {
    /// The goal that the pass reached. It is lower than the decision's goal if the keys did not fit
    /// in memory.
    pub goal: Goal,
    /// A digest of the uncompressed records from `goal.start` to `goal.compact_below`. `None` if
    /// records were trimmed or repaired, or the pass stopped short of the decision.
    pub digest: Option<u128>,
    /// No tombstone or marker is left below this offset.
    pub first_tombstone: i64,
}

/// The compaction state of one replica, stored in checkpoints and snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionState {
    /// The log index of the last committed compaction decision, or 0 if there is none.
    pub index: u64,
    /// The last committed decision.
    pub decision: Decision,
    /// How far the segments are compacted.
    pub reached: PassResult,
    /// Total bytes removed by all passes.
    pub saved_bytes: u64,
}

impl CompactionState {
    /// Whether a compaction pass is due.
    pub fn is_due(&self) -> bool {
        !self.reached.goal.covers(&self.decision.goal)
    }

    /// Records below this offset are withheld from readers, because they may include values whose
    /// tombstones other replicas have dropped (INV-13).
    pub(crate) fn withheld_below(&self) -> i64 {
        let cleaned = self.decision.cleaned.offset;
        if self.reached.goal.compact_below < cleaned {
            cleaned
        } else {
            0
        }
    }

    /// Applies a committed decision. Offsets never regress, even if the leader has lost its
    /// checkpoint tables.
    pub(crate) fn commit(&mut self, index: u64, new: &Decision) {
        let old = self.decision;
        self.index = index;
        self.decision = Decision {
            goal: Goal {
                start: new.goal.start.max(old.goal.start),
                compact_below: new.goal.compact_below.max(old.goal.compact_below),
                purge_below: new.goal.purge_below.max(old.goal.purge_below),
            },
            cleaned: if new.cleaned.offset < old.cleaned.offset {
                old.cleaned
            } else {
                new.cleaned
            },
            aging: new.aging,
        };
    }

    /// Encodes the state. The result is empty for a log that was never compacted.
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

    /// Decodes the output of [`CompactionState::encode`].
    pub fn decode(bytes: &[u8]) -> Option<CompactionState> {
        if bytes.is_empty() {
            return Some(CompactionState::default());
        }
        decode_exact(bytes, |reader| {
            let (index, decision, goal) =
                (reader.u64()?, Decision::read(reader)?, read_goal(reader)?);
            let has_digest = reader.u8()? != 0;
            let digest = u128::from(reader.u64()?) | u128::from(reader.u64()?) << 64;
            let reached = PassResult {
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

/// The compaction status that a replica reports to its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionReport {
    /// The replica's compaction state.
    pub state: CompactionState,
    /// The offset up to which compaction is durable.
    pub cleaned: i64,
    /// The replica's commit index.
    pub commit_index: u64,
    /// The replica's log start offset.
    pub log_start: i64,
}

impl CompactionReport {
    /// Whether both replicas have the same records, or `None` if their digests are not comparable.
    pub fn agrees_with(&self, other: &CompactionReport) -> Option<bool> {
        let (local, remote) = (self.state.reached, other.state.reached);
        (local.goal == remote.goal).then_some(local.digest? == remote.digest?)
    }
}

fn put_goal(goal: &Goal, out: &mut Vec<u8>) {
    out.i64(goal.start);
    out.i64(goal.compact_below);
    out.i64(goal.purge_below);
}

fn read_goal(reader: &mut Reader<'_>) -> Result<Goal, Malformed> {
    Ok(Goal {
        start: reader.i64()?,
        compact_below: reader.i64()?,
        purge_below: reader.i64()?,
    })
}

fn decode_exact<T>(
    bytes: &[u8],
    read: impl FnOnce(&mut Reader<'_>) -> Result<T, Malformed>,
) -> Option<T> {
    let mut reader = Reader::new(bytes);
    read(&mut reader).ok().filter(|_| reader.is_empty())
}
