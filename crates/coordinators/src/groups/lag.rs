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

use timberline_base::lifecycle::Phase;
use timberline_base::tasks::Task;
use timberline_base::warnings::WarningSubject;
use timberline_config::BrokerConfig;
use timberline_record::TotalLag;
use timberline_replication::positions::{PositionQuery, fetch_positions};
use timberline_replication::replicas::LocalReplicas;
use timberline_runtime::sync::Mutex;
use timberline_state::groups::core::api::{GroupResponse, Input, Measured};
use tokio::sync::Notify;
use uuid::Uuid;

use crate::groups::GroupCoordinators;

/// How long consumer lag updates continue after the last scrape.
const ACTIVE_AFTER_SCRAPE: Duration = Duration::from_mins(2);
/// Consumer lag results expire once they are older than both of these limits.
const STALE_INTERVALS: u32 = 3;
const STALE_AFTER: Duration = Duration::from_secs(15);

/// The lag of a committed offset.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Lag {
    pub records: i64,
    /// Age of the oldest uncommitted record, or 0. `None` if the store does not provide it.
    pub seconds: Option<f64>,
}

/// A group's committed offset for one partition.
#[derive(Clone, Debug)]
pub struct PartitionOffset {
    pub topic: Arc<str>,
    pub number: String,
    pub committed: i64,
    /// `None` if the leader did not respond, or the offset is beyond the end.
    pub lag: Option<Lag>,
    is_beyond_end: bool,
}

/// The metrics of one consumer group.
#[derive(Clone, Debug)]
pub struct GroupMetrics {
    pub id: Arc<str>,
    pub members: usize,
    pub rebalances: u64,
    pub offsets: Vec<PartitionOffset>,
}

impl GroupMetrics {
    /// The partitions of the totals. An offset beyond the end must not hide the lag of the others.
    fn counted(&self) -> impl Iterator<Item = &PartitionOffset> {
        let mut known = self.offsets.iter().filter_map(|pair| pair.lag);
        let has_lag = known.any(|lag| lag.records > 0);
        (self.offsets.iter()).filter(move |pair| !(has_lag && pair.is_beyond_end))
    }

    /// Total lag, or `None` if any partition's lag is unknown or no offset is committed.
    pub fn lag_records(&self) -> Option<i64> {
        let records = self.counted().map(|pair| Some(pair.lag?.records));
        TotalLag::of(records, false).exact()
    }

    /// The largest time lag of any partition, or `None` if any is unknown or no offset is committed.
    pub fn lag_seconds(&self) -> Option<f64> {
        let seconds = self.counted().map(|pair| pair.lag?.seconds);
        seconds.reduce(|a, b| Some(a?.max(b?)))?
    }
}

/// The group metrics collected from one coordinator in one update.
struct CoordinatorMetrics {
    term: u64,
    groups: Vec<GroupMetrics>,
    omitted: usize,
    /// The number of groups that have members but are omitted from the metrics.
    active_omitted: usize,
}

struct LagSample {
    at: Instant,
    /// Each coordinator's metrics, keyed by partition of the consumer groups topic.
    coordinators: HashMap<i32, CoordinatorMetrics>,
}

impl LagSample {
    fn active_omitted(&self) -> usize {
        let coordinators = self.coordinators.values();
        coordinators
            .map(|coordinator| coordinator.active_omitted)
            .sum()
    }
}

/// The collected metrics of the groups that this broker coordinates.
pub struct CurrentSample {
    sample: Arc<LagSample>,
    /// Partitions of the consumer groups topic whose coordinator has not changed since collection.
    valid: Vec<i32>,
}

impl CurrentSample {
    fn coordinators(&self) -> impl Iterator<Item = &CoordinatorMetrics> {
        let valid = self.valid.iter();
        valid.filter_map(|number| self.sample.coordinators.get(number))
    }

    /// The groups, sorted by name.
    pub fn groups(&self) -> Vec<&GroupMetrics> {
        let mut groups: Vec<_> = self
            .coordinators()
            .flat_map(|coordinator| &coordinator.groups)
            .collect();
        groups.sort_by(|a, b| a.id.cmp(&b.id));
        groups
    }

    /// Returns the number of groups omitted from the metrics, and how many of them have members.
    pub fn omitted(&self) -> (usize, usize) {
        let all = self
            .coordinators()
            .map(|coordinator| coordinator.omitted)
            .sum();
        let busy = self
            .coordinators()
            .map(|coordinator| coordinator.active_omitted)
            .sum();
        (all, busy)
    }
}

/// The background task that updates consumer lag, and its latest result.
pub struct GroupLagMonitor {
    config: Arc<BrokerConfig>,
    coordinators: Arc<GroupCoordinators>,
    last: Mutex<Option<Arc<LagSample>>>,
    /// The time of the last scrape.
    scraped_at: Mutex<Option<Instant>>,
    scraped: Notify,
}

impl GroupLagMonitor {
    pub fn new(
        config: &Arc<BrokerConfig>,
        coordinators: &Arc<GroupCoordinators>,
    ) -> Arc<GroupLagMonitor> {
        Arc::new(GroupLagMonitor {
            config: Arc::clone(config),
            coordinators: Arc::clone(coordinators),
            last: Mutex::default(),
            scraped_at: Mutex::default(),
            scraped: Notify::new(),
        })
    }

    /// Returns the latest consumer lag result, unless it has expired. Each call keeps the
    /// background updates running.
    pub fn latest(&self) -> Option<CurrentSample> {
        *self.scraped_at.lock() = Some(Instant::now());
        self.scraped.notify_one();
        let sample = self.last.lock().clone()?;
        let interval = self.config.metrics.group_interval.duration();
        if sample.at.elapsed() > STALE_AFTER.max(interval * STALE_INTERVALS) {
            return None;
        }
        let handles = self.coordinators.running.all();
        let valid = handles.into_iter().filter(|(number, handle)| {
            let known = sample.coordinators.get(number);
            known.is_some_and(|known| known.term == handle.term)
        });
        Some(CurrentSample {
            valid: valid.map(|(number, _)| number).collect(),
            sample,
        })
    }

    fn is_being_scraped(&self) -> bool {
        let at = *self.scraped_at.lock();
        at.is_some_and(|at| at.elapsed() < ACTIVE_AFTER_SCRAPE)
    }

    /// Runs consumer lag updates until the broker stops.
    pub async fn run(self: Arc<Self>, task: Task) {
        let host = &self.coordinators.host;
        let stopped = host.controller.lifecycle.reached(Phase::Stopped);
        let updates = async {
            let interval = self.config.metrics.group_interval.duration();
            let is_enabled = self.config.metrics.groups_max > 0;
            loop {
                while !self.is_being_scraped() {
                    // Without new samples, the warning would outlast its cause.
                    (host.controller.lifecycle.warnings).set(WarningSubject::GroupMetrics, None);
                    self.scraped.notified().await;
                }
                let sample = sample_lag(&self.coordinators, &self.config).await;
                task.works();
                let left_out = sample.active_omitted();
                *self.last.lock() = Some(Arc::new(sample));
                let warning = (is_enabled && left_out > 0).then(|| {
                    format!("{left_out} group(s) with members have no metrics, so their lag raises no alert; raise metrics.groups_max or metrics.group_partitions_max")
                });
                (host.controller.lifecycle.warnings).set(WarningSubject::GroupMetrics, warning);
                tokio::time::sleep(interval).await;
            }
        };
        tokio::select! {
            () = updates => {}
            () = stopped => {}
        }
    }
}

/// Computes the lag of the locally coordinated groups once.
async fn sample_lag(served: &GroupCoordinators, config: &BrokerConfig) -> LagSample {
    let host = &served.host;
    let config = &config.metrics;
    let mut coordinators = HashMap::new();
    let mut selected = Vec::new();
    for (number, handle) in served.running.all() {
        let input = |call| Input::Measure {
            call,
            groups_max: config.groups_max,
            offsets_max: config.group_partitions_max,
        };
        if let Ok(GroupResponse::Measured {
            groups,
            omitted: left_out,
            active_omitted: busy_left_out,
        }) = handle.call(input).await
        {
            selected.extend(groups.into_iter().map(|group| (number, group)));
            let known = CoordinatorMetrics {
                term: handle.term,
                groups: Vec::new(),
                omitted: left_out,
                active_omitted: busy_left_out,
            };
            coordinators.insert(number, known);
        }
    }
    // Each coordinator's result is within the limits, but the combined results may exceed them.
    selected.sort_by(|a, b| a.1.rank().cmp(&b.1.rank()));
    let mut remaining = (config.groups_max, config.group_partitions_max);
    selected.retain(|(number, group)| {
        let fits = remaining.0 > 0 && group.offsets.len() <= remaining.1;
        match fits {
            true => remaining = (remaining.0 - 1, remaining.1 - group.offsets.len()),
            false => {
                if let Some(known) = coordinators.get_mut(number) {
                    known.omitted += 1;
                    known.active_omitted += usize::from(group.members > 0);
                }
            }
        }
        fits
    });
    let figures = collect_group_metrics(&host.replicas, &selected).await;
    for ((number, _), figure) in selected.iter().zip(figures) {
        if let Some(known) = coordinators.get_mut(number) {
            known.groups.push(figure);
        }
    }
    LagSample {
        at: Instant::now(),
        coordinators,
    }
}

async fn collect_group_metrics(
    replicas: &LocalReplicas,
    selected: &[(i32, Measured)],
) -> Vec<GroupMetrics> {
    let offsets = selected.iter().flat_map(|(_, group)| &group.offsets);
    let queries: Vec<PositionQuery> = offsets
        .map(|(tp, committed)| PositionQuery {
            topic: Uuid::from_u128(tp.topic.0),
            partition: tp.partition as i32,
            age_of: Some(*committed),
            time_ms: None,
            counts_aborted: false,
        })
        .collect();
    let mut responses = fetch_positions(replicas, &queries).await.into_iter();
    let mut names: HashMap<Uuid, Option<Arc<str>>> = HashMap::new();
    let mut name_of = |topic: Uuid| {
        let known = names.entry(topic).or_insert_with(|| {
            let topic = replicas.directory.by_id(topic)?;
            Some(topic.name.as_str().into())
        });
        known.clone()
    };
    let mut figure = |group: &Measured| {
        let mut pairs = Vec::with_capacity(group.offsets.len());
        for (tp, committed) in &group.offsets {
            let response = responses.next();
            // Offsets of a deleted topic are about to expire.
            let Some(topic) = name_of(Uuid::from_u128(tp.topic.0)) else {
                continue;
            };
            // An offset beyond the end says nothing about what was read.
            let position = response.and_then(Result::ok);
            let is_beyond_end = position.is_some_and(|position| *committed > position.end);
            pairs.push(PartitionOffset {
                topic,
                number: tp.partition.to_string(),
                committed: *committed,
                lag: position.filter(|_| !is_beyond_end).map(|position| Lag {
                    records: position.unread,
                    seconds: (position.age_of_backlog(position.unread))
                        .map(|ms| ms as f64 / 1000.0),
                }),
                is_beyond_end,
            });
        }
        GroupMetrics {
            id: Arc::clone(&group.group),
            members: group.members,
            rebalances: group.rebalances,
            offsets: pairs,
        }
    };
    selected.iter().map(|(_, group)| figure(group)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group_metrics(lags: &[Option<(i64, f64)>]) -> GroupMetrics {
        let pair = |lag: &Option<(i64, f64)>| PartitionOffset {
            topic: "t".into(),
            number: "0".to_owned(),
            committed: 3,
            lag: lag.map(|(records, seconds)| Lag {
                records,
                seconds: Some(seconds),
            }),
            is_beyond_end: false,
        };
        GroupMetrics {
            id: "g".into(),
            members: 1,
            rebalances: 0,
            offsets: lags.iter().map(pair).collect(),
        }
    }

    #[test]
    fn an_offset_beyond_the_end_hides_no_lag_and_proves_none() {
        for (records, total) in [(3, Some(3)), (0, None)] {
            let mut group = group_metrics(&[Some((records, 1.0)), None]);
            group.offsets[1].is_beyond_end = true;
            assert_eq!(group.lag_records(), total);
        }
    }

    #[test]
    fn group_time_lag_is_the_maximum_and_unknown_if_any_partition_is_unknown() {
        let known = group_metrics(&[Some((3, 1.5)), Some((0, 0.0)), Some((4, 0.5))]);
        assert_eq!(
            (known.lag_records(), known.lag_seconds()),
            (Some(7), Some(1.5))
        );
        let unknown = group_metrics(&[Some((3, 1.5)), None]);
        assert_eq!((unknown.lag_records(), unknown.lag_seconds()), (None, None));
        let nothing = group_metrics(&[]);
        assert_eq!((nothing.lag_records(), nothing.lag_seconds()), (None, None));
    }
}
