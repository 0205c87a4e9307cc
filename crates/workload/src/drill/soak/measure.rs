//! Measures an idle cluster's resource use and the cost of startup and common operations.
//!
//! Cost is broker CPU time, taking the minimum of several attempts to reduce noise. Compared
//! clusters alternate in ABBA order.

use std::path::Path;
use std::time::Duration;

use super::churn::{change_setting, visit};
use super::{Harness, ONCE, SETTLE, STAYS, SoakFigures};
use crate::drill::{START_TIMEOUT, STOP_TIMEOUT};
use crate::error::{Error, Result};
use crate::usage::{CpuTime, OnDisk, memory_bytes, on_disk, open_files};

/// The directory of the metadata log (docs/storage-format.md).
const METADATA_LOG: &str = "logs/00000000000000000000000000000000";
/// The directory that holds deleted segments for reuse.
const POOL: &str = "pool";

/// Sample counts, which determine measurement precision.
struct Effort {
    tries: u32,
    questions: usize,
    changes: usize,
    producers: usize,
    joins: usize,
    starts: u32,
}

const EXACT: Effort = Effort {
    tries: 6,
    questions: 5_000,
    changes: 300,
    producers: 500,
    joins: 20,
    starts: 6,
};
const BRIEF: Effort = Effort {
    tries: 1,
    questions: 500,
    changes: 20,
    producers: 50,
    joins: 2,
    starts: 1,
};

/// An operation whose cost is measured.
#[derive(Clone, Copy)]
enum Probe {
    Question,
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
fn turns(clusters: usize, tries: u32) -> impl Iterator<Item = usize> {
    (0..tries).flat_map(move |round| {
        (0..clusters).map(move |at| match round % 2 {
            0 => at,
            _ => clusters - 1 - at,
        })
    })
}

/// Updates a running minimum, where 0 means unset.
fn lower(least: &mut f64, value: f64) {
    *least = if *least > 0.0 {
        least.min(value)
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
        *figures = harness.at_rest().await?;
        harness.mirror.pause()?;
    }
    for (probe, count) in [
        (Probe::Question, effort.questions),
        (Probe::TopicChange, effort.changes),
        (Probe::FirstBatch, effort.producers),
        (Probe::Join, effort.joins),
    ] {
        for at in turns(N, effort.tries) {
            let least = match probe {
                Probe::Question => &mut all[at].question_ms,
                Probe::TopicChange => &mut all[at].topic_change_ms,
                Probe::FirstBatch => &mut all[at].first_batch_ms,
                Probe::Join => &mut all[at].join_ms,
            };
            lower(least, stages[at].cost(probe, count).await?);
        }
    }
    for at in turns(N, effort.starts) {
        let (time, memory) = stages[at].start_again().await?;
        lower(&mut all[at].start_ms, time);
        // Memory retained by the allocator varies by about 10% between starts.
        lower(&mut all[at].restarted_memory_mb, memory);
    }
    for harness in stages {
        harness.mirror.resume()?;
    }
    Ok(all)
}

impl Harness<'_> {
    async fn at_rest(&mut self) -> Result<SoakFigures> {
        let mut kept = vec![Path::new(POOL).to_owned()];
        for topic in [STAYS, ONCE] {
            let id = self.observer.fetch_topic(topic).await?.topic_id.0;
            let id: String = id.iter().map(|byte| format!("{byte:02x}")).collect();
            kept.push(Path::new("logs").join(id));
        }
        let is_kept = |path: &Path| kept.iter().any(|one| path.ends_with(one));
        let (mut disk, mut metadata) = (OnDisk::default(), OnDisk::default());
        let mut pool = 0;
        for spec in self.cluster.specs() {
            pool = pool.max(on_disk(&spec.data_dir.join(POOL), &|_| false)?.bytes);
            let all = on_disk(&spec.data_dir, &is_kept)?;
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
        let mut connection = self.leader_of_once().await?;
        let before = self.cpu_time()?;
        match probe {
            Probe::Question => connection.ask_versions(count).await?,
            Probe::TopicChange => {
                for _ in 0..count {
                    change_setting(&self.client, self.counts.settings).await?;
                    self.counts.settings += 1;
                }
            }
            Probe::FirstBatch => drop(self.write(&batches).await?),
            Probe::Join => {
                for name in &names {
                    visit(&self.client, name).await?;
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
    async fn start_again(&mut self) -> Result<(f64, f64)> {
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
        assert_eq!(turns(2, 3).collect::<Vec<_>>(), [0, 1, 1, 0, 0, 1]);
        assert_eq!(turns(1, 2).collect::<Vec<_>>(), [0, 0]);
    }
}
