//! Measures an idle cluster's resource use and the cost of startup and common operations.
//!
//! Cost is broker CPU time, taking the minimum of several attempts to reduce noise. Compared
//! clusters alternate in ABBA order.

use std::path::Path;
use std::time::Duration;

use timberline_workload::drill::{START_TIMEOUT, STOP_TIMEOUT};
use timberline_workload::{Error, Result};

use super::churn::{change_setting, consume_once};
use super::{Harness, JOBS_TOPIC, PERMANENT_TOPIC, SETTLE, SINGLE_BATCH_TOPIC, SoakFigures};
use crate::usage::{CpuTime, OnDisk, memory_bytes, on_disk, open_files};

/// The directory of the metadata log (docs/storage-format.md).
const METADATA_LOG: &str = "logs/00000000000000000000000000000000";
/// The directory that holds deleted segments for reuse.
const POOL: &str = "pool";
/// The reserve file. Its size is bounded, and grows some time after the coordinators' logs are created.
const RESERVE: &str = "spare";

/// Sample counts, which determine measurement precision.
struct SampleCounts {
    tries: u32,
    baseline_requests: usize,
    changes: usize,
    producers: usize,
    joins: usize,
    starts: u32,
}

const EXACT: SampleCounts = SampleCounts {
    tries: 6,
    baseline_requests: 5_000,
    changes: 300,
    producers: 500,
    joins: 20,
    starts: 6,
};
const BRIEF: SampleCounts = SampleCounts {
    tries: 1,
    baseline_requests: 500,
    changes: 20,
    producers: 50,
    joins: 2,
    starts: 1,
};

/// An operation whose cost is measured.
#[derive(Clone, Copy)]
enum Probe {
    BaselineRequest,
    TopicChange,
    FirstBatch,
    Join,
}

fn mb(bytes: u64) -> f64 {
    (bytes as f64 / 1e4).round() / 1e2
}

fn ms(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e7).round() / 1e4
}

/// The order in which clusters are measured.
fn measurement_order(clusters: usize, tries: u32) -> impl Iterator<Item = usize> {
    (0..tries).flat_map(move |round| {
        (0..clusters).map(move |at| match round % 2 {
            0 => at,
            _ => clusters - 1 - at,
        })
    })
}

/// Updates a running minimum, where 0 means unset.
fn update_min(minimum: &mut f64, value: f64) {
    *minimum = if *minimum > 0.0 {
        minimum.min(value)
    } else {
        value
    };
}

/// Measures each cluster.
pub(super) async fn measure<const N: usize>(
    mut stages: [&mut Harness<'_>; N],
    exactly: bool,
) -> Result<[SoakFigures; N]> {
    let effort = if exactly { EXACT } else { BRIEF };
    let mut all = [SoakFigures::default(); N];
    for (harness, figures) in stages.iter_mut().zip(&mut all) {
        *figures = harness.measure_idle().await?;
        harness.mirror.pause()?;
    }
    for (probe, count) in [
        (Probe::BaselineRequest, effort.baseline_requests),
        (Probe::TopicChange, effort.changes),
        (Probe::FirstBatch, effort.producers),
        (Probe::Join, effort.joins),
    ] {
        for at in measurement_order(N, effort.tries) {
            let minimum = match probe {
                Probe::BaselineRequest => &mut all[at].question_ms,
                Probe::TopicChange => &mut all[at].topic_change_ms,
                Probe::FirstBatch => &mut all[at].first_batch_ms,
                Probe::Join => &mut all[at].join_ms,
            };
            update_min(minimum, stages[at].cost(probe, count).await?);
        }
    }
    for at in measurement_order(N, effort.starts) {
        let (time, memory) = stages[at].measure_restart().await?;
        update_min(&mut all[at].start_ms, time);
        // Memory retained by the allocator varies by about 10% between starts.
        update_min(&mut all[at].restarted_memory_mb, memory);
    }
    for harness in stages {
        harness.mirror.resume()?;
    }
    Ok(all)
}

impl Harness<'_> {
    async fn measure_idle(&mut self) -> Result<SoakFigures> {
        let mut excluded = vec![Path::new(POOL).to_owned(), Path::new(RESERVE).to_owned()];
        for topic in [PERMANENT_TOPIC, SINGLE_BATCH_TOPIC, JOBS_TOPIC] {
            let id = self.observer.fetch_topic(topic).await?.id().0;
            let id: String = id.iter().map(|byte| format!("{byte:02x}")).collect();
            excluded.push(Path::new("logs").join(id));
        }
        let is_excluded = |path: &Path| excluded.iter().any(|suffix| path.ends_with(suffix));
        let (mut disk, mut metadata) = (OnDisk::default(), OnDisk::default());
        let mut pool = 0;
        for spec in self.cluster.specs() {
            pool = pool.max(on_disk(&spec.data_dir.join(POOL), &|_| false)?.bytes);
            let all = on_disk(&spec.data_dir, &is_excluded)?;
            disk.bytes = disk.bytes.max(all.bytes);
            disk.files = disk.files.max(all.files);
            let log = on_disk(&spec.data_dir.join(METADATA_LOG), &|_| false)?;
            metadata.bytes = metadata.bytes.max(log.bytes);
        }
        let mirror = self.mirror.memory_bytes(&self.client).await?;
        let first = self.cluster.running().next();
        let (_, first) = first.ok_or_else(|| Error::Invalid("no broker is running".to_owned()))?;
        Ok(SoakFigures {
            memory_mb: mb(memory_bytes(first.pid)?),
            open_files: open_files(first.pid)? as f64,
            disk_mb: mb(disk.bytes),
            disk_files: disk.files as f64,
            metadata_log_mb: mb(metadata.bytes),
            pool_mb: mb(pool),
            mirror_memory_mb: mb(mirror),
            ..SoakFigures::default()
        })
    }

    /// CPU time of all brokers per operation, in milliseconds.
    async fn cost(&mut self, probe: Probe, count: usize) -> Result<f64> {
        let names: Vec<_> = (0..count).map(|_| self.name("probe")).collect();
        let batches = match probe {
            Probe::FirstBatch => self.new_producers(count).await?,
            _ => Vec::new(),
        };
        let mut connection = self.single_batch_leader().await?;
        let before = self.cpu_time()?;
        match probe {
            Probe::BaselineRequest => connection.request_api_versions(count).await?,
            Probe::TopicChange => {
                for _ in 0..count {
                    change_setting(&self.client, self.counts.settings).await?;
                    self.counts.settings += 1;
                }
            }
            Probe::FirstBatch => drop(self.write(&batches).await?),
            Probe::Join => {
                for name in &names {
                    consume_once(&self.client, name).await?;
                }
            }
        }
        let after = self.cpu_time()?;
        let spent = after
            .iter()
            .zip(&before)
            .map(|(after, before)| after.since(before));
        Ok(ms(spent.sum::<Duration>() / count as u32))
    }

    /// CPU time of each broker, in broker order.
    fn cpu_time(&self) -> Result<Vec<CpuTime>> {
        let running = self.cluster.running();
        running
            .map(|(_, process)| CpuTime::of(process.pid))
            .collect()
    }

    /// Restarts a broker. Returns its startup CPU time in milliseconds and its idle memory in MB.
    async fn measure_restart(&mut self) -> Result<(f64, f64)> {
        let others = self.others();
        let id = *others
            .first()
            .ok_or_else(|| Error::Invalid("the cluster has only one broker".to_owned()))?;
        self.cluster.terminate(id, STOP_TIMEOUT).await?;
        self.cluster.restart(id)?;
        let process = self.cluster.process(id)?;
        process.wait_ready(START_TIMEOUT).await?;
        let pid = process.pid();
        let spent = CpuTime::of(pid)?.since(&CpuTime::default());
        self.wait_in_sync().await?;
        tokio::time::sleep(SETTLE).await;
        Ok((ms(spent), mb(memory_bytes(pid)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_cluster_is_always_first() {
        assert_eq!(
            measurement_order(2, 3).collect::<Vec<_>>(),
            [0, 1, 1, 0, 0, 1]
        );
        assert_eq!(measurement_order(1, 2).collect::<Vec<_>>(), [0, 0]);
    }
}
