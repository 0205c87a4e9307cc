//! When a leader decides, and what. Only the leader runs this, so any release may change it.

use std::sync::Arc;

use super::{Cleaned, CompactionReport, CompactionState, Decision};
use crate::Ages;
use crate::bugs::Bug;
use crate::log::Log;

/// How long entries wait for a replica that lives and lacks them, ms. After that it gets a snapshot…
const LAGGING_MS_MAX: u64 = 600_000;
/// …once so many times more is dirty than clean: the snapshot of a large log takes long, and must not be outdated when it has arrived.
const LAGGING_DIRTY_TIMES: u64 = 3;
/// A time that is further ahead than this was read off a wrong clock, ms.
const AHEAD_MS_MAX: i64 = 3_600_000;

/// A topic's settings, with Kafka's meaning.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CompactionPolicy {
    /// `min.cleanable.dirty.ratio`
    pub dirty_ratio_min: f64,
    /// `min.compaction.lag.ms`
    pub lag_ms_min: u64,
    /// `max.compaction.lag.ms`
    pub lag_ms_max: Option<u64>,
    /// `delete.retention.ms`
    pub tombstone_ms: u64,
}

/// Another member of the partition's group, as its leader knows it.
#[derive(Clone, Copy, Debug, Default)]
pub struct OtherReplica {
    /// It has the entries up to this one; `None` while it is away.
    pub matched: Option<u64>,
    /// What it said just now.
    pub report: Option<CompactionReport>,
}

impl Log {
    /// The decision that is due, if any. `others`: all other members. Blocking: for `max.compaction.lag.ms` it closes the active file, and looks a
    /// record's age up.
    ///
    /// Times in a decision are `now_ms`, the cluster's time. `ages` lags after an outage of this
    /// broker, so the next leader would consider a time taken from it older than it is.
    pub fn plan_compaction(
        self: &Arc<Self>,
        policy: &CompactionPolicy,
        now_ms: i64,
        ages: &Ages,
        others: &[OtherReplica],
    ) -> Option<Decision> {
        if let Some(Err(error)) = policy
            .lag_ms_max
            .map(|lag_ms| self.roll_within(ages, lag_ms))
        {
            tracing::debug!(%error, "could not roll the active segment for compaction");
        }
        let own = self.compaction_report();
        let (state, last) = (own.state, own.state.decision);
        if state.is_due() || self.has_uncommitted_decision() {
            return None;
        }
        let mut next = last;
        let heard = others
            .iter()
            .filter(|_| !self.shared.has_bug(Bug::ForgetAlone));
        let cleaned = heard.map(|one| one.report.map_or(0, |report| report.cleaned));
        let offset = cleaned.fold(own.cleaned, i64::min);
        if offset > last.cleaned.offset {
            next.cleaned = Cleaned {
                offset,
                since_ms: now_ms,
            };
        }
        for cleaned in [&mut next.cleaned, &mut next.aging] {
            if cleaned.since_ms > now_ms.saturating_add(AHEAD_MS_MAX) {
                cleaned.since_ms = now_ms;
            }
        }
        self.age_tombstones(&mut next, &state, policy, ages);
        next.goal.seen = self
            .compactable_end(last.goal.seen, policy, ages, others)
            .unwrap_or(last.goal.seen);
        if next.goal != last.goal {
            next.goal.start = own.log_start.max(last.goal.start);
        }
        // Damage may have taken a decision from a replica that has its entry.
        let mut reports = others.iter().filter_map(|one| one.report);
        let is_lost =
            reports.any(|one| one.commit_index >= state.index && one.state.index < state.index);
        (next != last || is_lost).then_some(next)
    }

    /// Lets tombstones go that lie below what all replicas had cleaned `delete.retention.ms` ago.
    fn age_tombstones(
        &self,
        next: &mut Decision,
        state: &CompactionState,
        policy: &CompactionPolicy,
        ages: &Ages,
    ) {
        let is_old = |one: &Cleaned| {
            one.offset == 0
                || ages.is_over(one.since_ms, policy.tombstone_ms)
                || self.shared.has_bug(Bug::ForgetEarly)
        };
        if let Some(old) = [next.cleaned, next.aging].into_iter().find(is_old) {
            // No pass is made for nothing.
            if old.offset > state.reached.first_tombstone {
                next.goal.forget = next.goal.forget.max(old.offset);
            }
            next.aging = next.cleaned;
        }
    }

    /// The end of the last closed file that may be compacted, if enough is dirty up to there, or for long enough.
    fn compactable_end(
        self: &Arc<Self>,
        seen: i64,
        policy: &CompactionPolicy,
        ages: &Ages,
        others: &[OtherReplica],
    ) -> Option<i64> {
        let stable = match self.shared.has_bug(Bug::SeeOpenTransaction) {
            true => self.high_watermark(),
            false => self.stable_offset(),
        };
        let all_have = others
            .iter()
            .filter_map(|one| one.matched)
            .min()
            .unwrap_or(u64::MAX);
        let dirty_in_all = self.dirty_bytes();
        let can_wait =
            dirty_in_all < LAGGING_DIRTY_TIMES * self.size_bytes().saturating_sub(dirty_in_all);
        let (mut clean, mut dirty, mut end) = (0, 0, None);
        for file in self.closed_files() {
            let last = file.last;
            if last.next_offset <= seen {
                clean += file.segment.end();
                continue;
            }
            let is_young = policy.lag_ms_min > 0 && !ages.is_over(last.time_ms, policy.lag_ms_min);
            let is_lacked =
                last.index > all_have && (can_wait || !ages.is_over(last.time_ms, LAGGING_MS_MAX));
            if last.next_offset > stable || is_young || is_lacked {
                break;
            }
            dirty += file.bytes_from(seen);
            clean += file.segment.end() - file.bytes_from(seen);
            end = Some(last.next_offset);
        }
        let end = end.filter(|end| *end > self.log_start())?;
        let is_overdue = |lag_ms| {
            let oldest = self.append_time_of(seen).ok().flatten();
            oldest.is_some_and(|oldest| ages.is_over(oldest, lag_ms))
        };
        let is_dirty = dirty as f64 > policy.dirty_ratio_min * (clean + dirty) as f64;
        (is_dirty || policy.lag_ms_max.is_some_and(is_overdue)).then_some(end)
    }
}
