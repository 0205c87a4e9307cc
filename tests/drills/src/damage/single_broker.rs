//! The single-broker damage drill: undamaged data must survive and remain available.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use timberline_client::{Client, ProducerRecord, Reason};
use timberline_workload::drill::GapSummary;
use timberline_workload::{Error, Result};

use super::inject::{DamageKind, InjectedDamage, Target, Trial};
use super::scan::{Scan, scan};
use super::{
    DamageDrillEvent, DamageDrillReport, Harness, PARTITIONS, RECORD_BYTES, START_TIMEOUT,
    STOP_TIMEOUT, TOPIC, producer,
};

/// Allowed data loss in bytes beyond the damage itself, because one changed byte destroys a whole
/// batch. This exceeds the size of two batches.
const LOSS_MARGIN_BYTES: u64 = 1 << 20;
/// Timeout for an undamaged partition to acknowledge a record.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);

impl Harness {
    pub(super) async fn run_single_broker(
        &mut self,
        times: u64,
        report: &mut DamageDrillReport,
        notify: &mut (impl FnMut(DamageDrillEvent) + Send),
    ) -> Result<()> {
        let ids: Vec<i32> = self.cluster.specs().map(|spec| spec.id).collect();
        let &[broker] = ids.as_slice() else {
            return Err(Error::Invalid("there is more than one broker".to_owned()));
        };
        report.acknowledged = self.layout.fill_ends.iter().sum::<i64>() as u64;
        let dir = self.data_dir(broker)?;
        // Save one copy of the data directory after a kill and another after a clean shutdown.
        self.cluster.kill(broker)?;
        let killed = save_copy(&dir, "killed")?;
        self.cluster.restart(broker)?;
        self.cluster
            .process(broker)?
            .wait_ready(START_TIMEOUT)
            .await?;
        self.cluster.terminate(broker, STOP_TIMEOUT).await?;
        let stopped = save_copy(&dir, "stopped")?;

        let targets = [
            Target::Segment,
            Target::Segment,
            Target::Footer,
            Target::Table,
            Target::Journal,
        ];
        let mut starts = Vec::new();
        for number in 1..=times {
            let trial = Trial::of(self.seed, number, 1, &targets);
            let from = if trial.clean { &stopped } else { &killed };
            remove(&dir)?;
            copy(from, &dir)?;
            let injected = trial.inject(&dir, self.topic)?;
            let begun = Instant::now();
            self.cluster.restart(broker)?;
            let started = self
                .cluster
                .process(broker)?
                .wait_ready(START_TIMEOUT)
                .await;
            let wrong = match started {
                Ok(_) => {
                    starts.push(begun.elapsed());
                    self.check_data(&trial, &injected, report).await.err()
                }
                Err(error) => {
                    report.not_started += 1;
                    Some(format!("the broker failed to start: {error}"))
                }
            };
            if let Some(problem) = &wrong {
                report.add_finding(number, &injected.description, problem);
            }
            self.cluster.kill(broker)?;
            report.trials += 1;
            notify(DamageDrillEvent::TrialFinished {
                trial: number,
                broker,
                description: injected.description,
                problem: wrong,
                repair_time: None,
            });
        }
        report.whole_after_ms = GapSummary::of(starts);
        remove(&killed)?;
        remove(&stopped)
    }

    /// Reads all records and writes to undamaged partitions.
    async fn check_data(
        &self,
        trial: &Trial,
        injected: &InjectedDamage,
        report: &mut DamageDrillReport,
    ) -> Result<(), String> {
        let failed =
            |report: &mut DamageDrillReport, doing: &str, error: &dyn std::fmt::Display| {
                report.errors += 1;
                format!("{doing}: {error}")
            };
        let client = Client::connect(self.cluster.client_options()).await;
        let client = client.map_err(|error| failed(report, "connecting", &error))?;
        // After a kill, only the segment itself may record the last entry. Without that entry, the
        // partition has no leader until the operator accepts the loss.
        if let Some(partition) = injected
            .partition
            .filter(|_| injected.is_last_segment && !trial.clean)
        {
            let admin = client.admin();
            let recovered = admin.force_recover_partition(TOPIC, partition, &[], None, false);
            if let Err(error) = recovered.await
                && error.reason() != Some(Reason::MajorityAlive)
            {
                return Err(failed(report, "recovering", &error));
            }
        }
        let seen = scan(&client, TOPIC, &self.layout).await;
        let mut seen = seen.map_err(|error| failed(report, "reading", &error))?;
        // Count records lost from the end of a truncated log.
        seen.count_ends(&self.layout.fill_ends);
        report.wrong += seen.wrong;
        let lost = unexpected_loss(trial, injected, &seen);
        report.lost += lost;
        for partition in (0..PARTITIONS as i32).filter(|one| injected.partition != Some(*one)) {
            let record = ProducerRecord::value(TOPIC, "on")
                .with_partition(partition)
                .with_delivery_timeout(WRITE_TIMEOUT);
            let sent = async {
                producer(&client)
                    .await?
                    .send(record)
                    .await?
                    .await
                    .map_err(Error::from)
            };
            let doing = format!("writing to partition {partition}");
            sent.await.map_err(|error| failed(report, &doing, &error))?;
        }
        match seen.wrong + lost {
            0 => Ok(()),
            _ => Err(format!(
                "{} records are wrong; missing records per partition: {:?}",
                seen.wrong, seen.missing
            )),
        }
    }
}

/// Records that are missing though they were not damaged.
fn unexpected_loss(trial: &Trial, injected: &InjectedDamage, seen: &Scan) -> u64 {
    let due_bytes = match (trial.target, trial.kind) {
        (Target::Segment | Target::Footer, DamageKind::Flip | DamageKind::Zero) => {
            LOSS_MARGIN_BYTES
        }
        (Target::Segment | Target::Footer, _) => injected.bytes + LOSS_MARGIN_BYTES,
        // The journal holds the only copy of recent records, except after a clean shutdown.
        (Target::Journal, _) if !trial.clean => u64::MAX,
        _ => 0,
    };
    let due = due_bytes / RECORD_BYTES as u64;
    let missing = seen.missing.iter().zip(0..);
    missing
        .map(|(missing, partition)| match injected.partition {
            Some(injected) if injected != partition => *missing as u64,
            _ => (*missing as u64).saturating_sub(due),
        })
        .sum()
}

/// Copies the directory to a sibling named `name`.
fn save_copy(dir: &Path, name: &str) -> Result<PathBuf> {
    let saved = dir.with_file_name(name);
    copy(dir, &saved)?;
    Ok(saved)
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    let io = || Error::io(format!("copying {}", from.display()));
    std::fs::create_dir_all(to).map_err(io())?;
    for entry in std::fs::read_dir(from).map_err(io())? {
        let entry = entry.map_err(io())?;
        let to = to.join(entry.file_name());
        match entry.file_type().map_err(io())?.is_dir() {
            true => copy(&entry.path(), &to)?,
            false => {
                std::fs::copy(entry.path(), to).map_err(io())?;
            }
        }
    }
    Ok(())
}

fn remove(dir: &Path) -> Result<()> {
    std::fs::remove_dir_all(dir).map_err(Error::io(format!("removing {}", dir.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unexpected_loss_for(
        clean: bool,
        target: Target,
        harm: DamageKind,
        missing: [i64; 3],
    ) -> u64 {
        let mut trial = Trial::of(1, 1, 1, &[target]);
        (trial.clean, trial.kind) = (clean, harm);
        let injected = InjectedDamage {
            description: String::new(),
            bytes: 2 << 20,
            partition: (target == Target::Segment).then_some(1),
            is_last_segment: false,
        };
        let mut seen = Scan::default();
        seen.missing = missing.to_vec();
        unexpected_loss(&trial, &injected, &seen)
    }

    #[test]
    fn only_damaged_records_may_be_missing() {
        let flipped =
            |missing| unexpected_loss_for(false, Target::Segment, DamageKind::Flip, missing);
        assert_eq!(flipped([0, 300, 0]), 0);
        assert_eq!(flipped([0, 1_025, 0]), 1);
        assert_eq!(flipped([2, 300, 0]), 2);
        assert_eq!(
            unexpected_loss_for(true, Target::Segment, DamageKind::Remove, [0, 3_000, 0]),
            0
        );
        assert_eq!(
            unexpected_loss_for(true, Target::Table, DamageKind::Remove, [0, 1, 0]),
            1
        );
        assert_eq!(
            unexpected_loss_for(true, Target::Journal, DamageKind::Remove, [1, 1, 1]),
            3
        );
        assert_eq!(
            unexpected_loss_for(false, Target::Journal, DamageKind::Remove, [1, 9_000, 1]),
            0
        );
    }
}
