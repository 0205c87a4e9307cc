//! Measures a member's lag for its observer. Without an observer, it sends nothing.
//!
//! The leaders are asked, because a partition that is paused or prefetched in full receives no newer high watermark.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Driver;
use crate::consumer::Position;
use crate::ids::by_id;

const INTERVAL: Duration = Duration::from_secs(2);

impl Driver {
    /// Called with each heartbeat.
    pub(super) fn measure_lag(&mut self) {
        let now = Instant::now();
        let observers = &self.options.fetch.observer;
        if observers.0.is_empty() || now < self.next_lag_measurement {
            return;
        }
        self.next_lag_measurement = now + INTERVAL;
        let mut topics = BTreeMap::<_, Vec<_>>::new();
        for (tp, held) in &self.reading {
            let partitions = topics
                .entry((tp.topic, Arc::clone(&held.topic)))
                .or_default();
            partitions.push((tp.partition, Arc::clone(&held.progress)));
        }
        for ((id, topic), partitions) in topics {
            let (client, observers) = (self.client.clone(), observers.clone());
            self.tasks.spawn(async move {
                let items = Vec::from_iter(
                    partitions
                        .iter()
                        .map(|(number, _)| (*number, Position::Latest)),
                );
                let ends = client
                    .offsets_each(&topic, by_id(id.0), &items, INTERVAL)
                    .await;
                for ((number, progress), end) in partitions.iter().zip(ends.unwrap_or_default()) {
                    let finished = progress.committable();
                    let is_reading =
                        finished >= 0 && !progress.is_unassigned.load(Ordering::Acquire);
                    if let (Ok(end), true) = (end, is_reading) {
                        let lag = (end.offset - finished).max(0);
                        observers.notify(|observer| observer.lag_measured(&topic, *number, lag));
                    }
                }
            });
        }
    }
}
