//! Updates consumer lag in the background while metrics are being scraped.
//!
//! Each pass gets committed offsets from the local coordinators, then fetches end offsets and
//! record ages from the partition leaders, with one request per broker. A scrape shows the last
//! pass for coordinators that are still local and omits unknown values.
//!
//! **Bounds.** One pass at a time, at most every `metrics.group_interval`, limited by
//! `metrics.groups_max` and `metrics.group_partitions_max`. Groups with members come first, then
//! the most recently active. The rest are only counted.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use uuid::Uuid;

use crate::coordinators::Coordinators;
use crate::core::Core;
use crate::lifecycle::Phase;
use crate::positions::{PositionQuery, fetch_positions};
use timberline_state::groups::core::api::{GroupResponse, Input, Measured};

/// How long consumer lag updates continue after the last scrape.
const WANTED_FOR: Duration = Duration::from_secs(120);
/// Consumer lag results expire once they are older than both of these limits.
const STALE_INTERVALS: u32 = 3;
const STALE_AFTER: Duration = Duration::from_secs(15);

/// The lag of a committed offset.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Lag {
    pub(crate) records: i64,
    /// Age of the oldest uncommitted record, or 0.
    pub(crate) seconds: f64,
}

/// A group's committed offset for one partition.
#[derive(Clone, Debug)]
pub(crate) struct Pair {
    pub(crate) topic: Arc<str>,
    pub(crate) number: String,
    pub(crate) committed: i64,
    /// `None` if the leader did not respond.
    pub(crate) lag: Option<Lag>,
}

/// The metrics of one consumer group.
#[derive(Clone, Debug)]
pub(crate) struct GroupMetrics {
    pub(crate) id: Arc<str>,
    pub(crate) members: usize,
    pub(crate) rebalances: u64,
    pub(crate) pairs: Vec<Pair>,
}

impl GroupMetrics {
    /// Total lag over all partitions, or `None` if any partition's lag is unknown.
    pub(crate) fn lag_records(&self) -> Option<i64> {
        let records = self.pairs.iter().map(|pair| Some(pair.lag?.records));
        records.sum()
    }

    /// The largest time lag of any partition, or `None` if any partition's lag is unknown.
    pub(crate) fn lag_seconds(&self) -> Option<f64> {
        let mut seconds = self.pairs.iter().map(|pair| Some(pair.lag?.seconds));
        seconds.try_fold(0.0, |most: f64, seconds| Some(most.max(seconds?)))
    }
}

/// The group metrics collected from one coordinator in one update.
struct CoordinatorMetrics {
    term: u64,
    groups: Vec<GroupMetrics>,
    left_out: usize,
    /// The number of groups that have members but are omitted from the metrics.
    busy_left_out: usize,
}

struct LagSample {
    at: Instant,
    /// Each coordinator's metrics, keyed by partition of the consumer groups topic.
    coordinators: HashMap<i32, CoordinatorMetrics>,
}

impl LagSample {
    fn busy_left_out(&self) -> usize {
        let coordinators = self.coordinators.values();
        coordinators.map(|one| one.busy_left_out).sum()
    }
}

/// The collected metrics of the groups that this broker coordinates.
pub(crate) struct CurrentSample {
    round: Arc<LagSample>,
    /// Partitions of the consumer groups topic whose coordinator has not changed since collection.
    valid: Vec<i32>,
}

impl CurrentSample {
    fn coordinators(&self) -> impl Iterator<Item = &CoordinatorMetrics> {
        let valid = self.valid.iter();
        valid.filter_map(|number| self.round.coordinators.get(number))
    }

    /// The groups, sorted by name.
    pub(crate) fn groups(&self) -> Vec<&GroupMetrics> {
        let mut groups: Vec<_> = self.coordinators().flat_map(|one| &one.groups).collect();
        groups.sort_by(|a, b| a.id.cmp(&b.id));
        groups
    }

    /// Returns the number of groups omitted from the metrics, and how many of them have members.
    pub(crate) fn left_out(&self) -> (usize, usize) {
        let all = self.coordinators().map(|one| one.left_out).sum();
        let busy = self.coordinators().map(|one| one.busy_left_out).sum();
        (all, busy)
    }
}

/// The background task that updates consumer lag, and its latest result.
pub(crate) struct GroupLagMonitor {
    coordinators: Arc<Coordinators>,
    last: Mutex<Option<Arc<LagSample>>>,
    /// The time of the last scrape.
    wanted_at: Mutex<Option<Instant>>,
    wanted: Notify,
}

impl GroupLagMonitor {
    pub(crate) fn new(coordinators: &Arc<Coordinators>) -> Arc<GroupLagMonitor> {
        Arc::new(GroupLagMonitor {
            coordinators: Arc::clone(coordinators),
            last: Mutex::default(),
            wanted_at: Mutex::default(),
            wanted: Notify::new(),
        })
    }

    /// Returns the latest consumer lag result, unless it has expired. Each call keeps the
    /// background updates running.
    pub(crate) fn latest(&self) -> Option<CurrentSample> {
        *self.wanted_at.lock() = Some(Instant::now());
        self.wanted.notify_one();
        let round = self.last.lock().clone()?;
        let interval = self
            .coordinators
            .core
            .config
            .metrics
            .group_interval
            .duration();
        if round.at.elapsed() > STALE_AFTER.max(interval * STALE_INTERVALS) {
            return None;
        }
        let handles = self.coordinators.running.all();
        let valid = handles.into_iter().filter(|(number, handle)| {
            let known = round.coordinators.get(number);
            known.is_some_and(|known| known.term == handle.term)
        });
        Some(CurrentSample {
            valid: valid.map(|(number, _)| number).collect(),
            round,
        })
    }

    fn is_wanted(&self) -> bool {
        let at = *self.wanted_at.lock();
        at.is_some_and(|at| at.elapsed() < WANTED_FOR)
    }

    /// Runs consumer lag updates until the broker stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let core = &self.coordinators.core;
        let stopped = core.lifecycle.reached(Phase::Stopped);
        let rounds = async {
            let interval = core.config.metrics.group_interval.duration();
            let wants_some = core.config.metrics.groups_max > 0;
            loop {
                while !self.is_wanted() {
                    self.wanted.notified().await;
                }
                let round = sample_lag(&self.coordinators).await;
                let left_out = round.busy_left_out();
                let before = self.last.lock().replace(Arc::new(round));
                if wants_some
                    && left_out > 0
                    && before.is_none_or(|before| before.busy_left_out() == 0)
                {
                    tracing::warn!(
                        groups = left_out,
                        "groups with members have no metrics: see metrics.groups_max and metrics.group_partitions_max"
                    );
                }
                tokio::time::sleep(interval).await;
            }
        };
        tokio::select! {
            () = rounds => {}
            () = stopped => {}
        }
    }
}

/// Computes the lag of the locally coordinated groups once.
async fn sample_lag(served: &Coordinators) -> LagSample {
    let core = &served.core;
    let config = &core.config.metrics;
    let mut coordinators = HashMap::new();
    let mut asked = Vec::new();
    for (number, handle) in served.running.all() {
        let input = |call| Input::Measure {
            call,
            groups_max: config.groups_max,
            offsets_max: config.group_partitions_max,
        };
        if let Ok(GroupResponse::Measured {
            groups,
            left_out,
            busy_left_out,
        }) = handle.call(input).await
        {
            asked.extend(groups.into_iter().map(|group| (number, group)));
            let known = CoordinatorMetrics {
                term: handle.term,
                groups: Vec::new(),
                left_out,
                busy_left_out,
            };
            coordinators.insert(number, known);
        }
    }
    // Each coordinator's result is within the limits, but the combined results may exceed them.
    asked.sort_by(|a, b| a.1.rank().cmp(&b.1.rank()));
    let mut room = (config.groups_max, config.group_partitions_max);
    asked.retain(|(number, group)| {
        let fits = room.0 > 0 && group.offsets.len() <= room.1;
        match fits {
            true => room = (room.0 - 1, room.1 - group.offsets.len()),
            false => {
                if let Some(known) = coordinators.get_mut(number) {
                    known.left_out += 1;
                    known.busy_left_out += usize::from(group.members > 0);
                }
            }
        }
        fits
    });
    let figures = figures(core, &asked).await;
    for ((number, _), figure) in asked.iter().zip(figures) {
        if let Some(known) = coordinators.get_mut(number) {
            known.groups.push(figure);
        }
    }
    LagSample {
        at: Instant::now(),
        coordinators,
    }
}

async fn figures(core: &Arc<Core>, asked: &[(i32, Measured)]) -> Vec<GroupMetrics> {
    let offsets = asked.iter().flat_map(|(_, group)| &group.offsets);
    let questions: Vec<PositionQuery> = offsets
        .map(|(tp, committed)| PositionQuery {
            topic: Uuid::from_u128(tp.topic.0),
            partition: tp.partition as i32,
            age_of: Some(*committed),
            time_ms: None,
        })
        .collect();
    let mut answers = fetch_positions(core, &questions).await.into_iter();
    let mut names: HashMap<Uuid, Option<Arc<str>>> = HashMap::new();
    let mut name_of = |topic: Uuid| {
        let known = names.entry(topic).or_insert_with(|| {
            let topic = core.directory.by_id(topic)?;
            Some(topic.name.as_str().into())
        });
        known.clone()
    };
    let mut figure = |group: &Measured| {
        let mut pairs = Vec::with_capacity(group.offsets.len());
        for (tp, committed) in &group.offsets {
            let answer = answers.next();
            // Offsets of a deleted topic are about to expire.
            let Some(topic) = name_of(Uuid::from_u128(tp.topic.0)) else {
                continue;
            };
            let position = answer.and_then(Result::ok);
            pairs.push(Pair {
                topic,
                number: tp.partition.to_string(),
                committed: *committed,
                lag: position.and_then(|position| {
                    let from = (*committed).max(position.log_start);
                    let records = (position.end - from).max(0);
                    let seconds = match records {
                        0 => 0.0,
                        _ => position.age_ms? as f64 / 1000.0,
                    };
                    Some(Lag { records, seconds })
                }),
            });
        }
        GroupMetrics {
            id: Arc::clone(&group.group),
            members: group.members,
            rebalances: group.rebalances,
            pairs,
        }
    };
    asked.iter().map(|(_, group)| figure(group)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figure(lags: &[Option<(i64, f64)>]) -> GroupMetrics {
        let pair = |lag: &Option<(i64, f64)>| Pair {
            topic: "t".into(),
            number: "0".to_owned(),
            committed: 3,
            lag: lag.map(|(records, seconds)| Lag { records, seconds }),
        };
        GroupMetrics {
            id: "g".into(),
            members: 1,
            rebalances: 0,
            pairs: lags.iter().map(pair).collect(),
        }
    }

    #[test]
    fn a_group_is_as_late_as_its_latest_partition_and_unknown_if_one_is() {
        let known = figure(&[Some((3, 1.5)), Some((0, 0.0)), Some((4, 0.5))]);
        assert_eq!(
            (known.lag_records(), known.lag_seconds()),
            (Some(7), Some(1.5))
        );
        let unknown = figure(&[Some((3, 1.5)), None]);
        assert_eq!((unknown.lag_records(), unknown.lag_seconds()), (None, None));
        let nothing = figure(&[]);
        assert_eq!(
            (nothing.lag_records(), nothing.lag_seconds()),
            (Some(0), Some(0.0))
        );
    }
}
