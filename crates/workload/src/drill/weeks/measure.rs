//! What a cluster keeps while nobody uses it, and what a start and a few ordinary things cost.
//!
//! Costs are processor time of the brokers, of which the least of some tries counts: others use the machine, too.

use std::path::Path;
use std::time::Duration;

use super::churn::{change_setting, visit};
use super::{ONCE, SETTLE, STAYS, Stage, WeeksFigures};
use crate::drill::{START_PATIENCE, STOP_PATIENCE};
use crate::error::{Error, Result};
use crate::usage::{OnDisk, ProcessorTime, memory_bytes, on_disk, open_files};

/// The directory of the metadata log (docs/storage-format.md).
const METADATA_LOG: &str = "logs/00000000000000000000000000000000";
/// Where deleted segments wait.
const POOL: &str = "pool";

/// How exactly costs are measured.
struct Effort {
    tries: u32,
    questions: usize,
    changes: usize,
    producers: usize,
    joins: usize,
    starts: u32,
}

const EXACT: Effort = Effort {
    tries: 5,
    questions: 5_000,
    changes: 300,
    producers: 500,
    joins: 20,
    starts: 5,
};
const BRIEF: Effort = Effort {
    tries: 1,
    questions: 500,
    changes: 20,
    producers: 50,
    joins: 2,
    starts: 1,
};

/// What is done to learn its cost.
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

impl Stage<'_> {
    pub(super) async fn measure(&mut self, exactly: bool) -> Result<WeeksFigures> {
        let effort = if exactly { EXACT } else { BRIEF };
        let mut figures = self.at_rest().await?;
        self.mirror.pause()?;
        let tries = effort.tries;
        figures.question_ms = self.cost(Probe::Question, effort.questions, tries).await?;
        let changes = self.cost(Probe::TopicChange, effort.changes, tries).await?;
        figures.topic_change_ms = changes;
        let batches = self
            .cost(Probe::FirstBatch, effort.producers, tries)
            .await?;
        figures.first_batch_ms = batches;
        figures.join_ms = self.cost(Probe::Join, effort.joins, tries).await?;
        (figures.start_ms, figures.restarted_memory_mb) = self.start_again(effort.starts).await?;
        self.mirror.resume()?;
        Ok(figures)
    }

    async fn at_rest(&mut self) -> Result<WeeksFigures> {
        let mut kept = vec![Path::new(POOL).to_owned()];
        for topic in [STAYS, ONCE] {
            let id = self.observer.look_at(topic).await?.topic_id.0;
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
        let (_, first) = first.ok_or_else(|| Error::Invalid("no broker runs".to_owned()))?;
        Ok(WeeksFigures {
            memory_mb: mb(memory_bytes(first.pid)?),
            open_files: open_files(first.pid)? as f64,
            disk_mb: mb(disk.bytes),
            disk_files: disk.files as f64,
            metadata_log_mb: mb(metadata.bytes),
            pool_mb: mb(pool),
            mirror_memory_mb: mb(mirror),
            ..WeeksFigures::default()
        })
    }

    /// Processor time of all brokers for one of so many, ms.
    async fn cost(&mut self, probe: Probe, count: usize, tries: u32) -> Result<f64> {
        let mut least = f64::INFINITY;
        for _ in 0..tries {
            let names: Vec<_> = (0..count).map(|_| self.name("probe")).collect();
            let batches = match probe {
                Probe::FirstBatch => self.new_producers(count).await?,
                _ => Vec::new(),
            };
            let mut connection = self.leader_of_once().await?;
            let before = self.processor_time()?;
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
            let after = self.processor_time()?;
            let spent = after
                .iter()
                .zip(&before)
                .map(|(after, before)| after.since(before));
            let spent: Duration = spent.sum();
            least = least.min(ms(spent / count as u32));
        }
        Ok(least)
    }

    /// Of all brokers, in their order.
    fn processor_time(&self) -> Result<Vec<ProcessorTime>> {
        let running = self.cluster.running();
        running
            .map(|(_, process)| ProcessorTime::of(process.pid))
            .collect()
    }

    /// Processor time of a start until the broker serves, ms, and its memory once it is at rest, 10⁶ bytes. The least of each counts: what
    /// the allocator keeps differs by a tenth between two starts.
    async fn start_again(&mut self, starts: u32) -> Result<(f64, f64)> {
        let others = self.others();
        let id = *others
            .first()
            .ok_or_else(|| Error::Invalid("there is one broker".to_owned()))?;
        let (mut least, mut memory) = (f64::INFINITY, u64::MAX);
        for _ in 0..starts {
            self.cluster.terminate(id, STOP_PATIENCE).await?;
            self.cluster.restart(id)?;
            let process = self.cluster.process(id)?;
            process.wait_ready(START_PATIENCE).await?;
            let pid = process.pid();
            let spent = ProcessorTime::of(pid)?.since(&ProcessorTime::default());
            least = least.min(ms(spent));
            self.wait_whole().await?;
            tokio::time::sleep(SETTLE).await;
            memory = memory.min(memory_bytes(pid)?);
        }
        Ok((least, mb(memory)))
    }
}
