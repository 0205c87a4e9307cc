//! A rolling restart under load: wait for `can-stop`, restart a broker, and wait until all replicas
//! are in sync.
//!
//! A broker's gaps are measured from before it stops until the next broker's restart or, for the
//! last one, until preferred leaders are restored.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::{
    CATCH_UP_PATIENCE, DrillEvent, Round, RoundGaps, START_PATIENCE, STOP_PATIENCE, Stage,
};
use crate::error::{Error, Result};
use crate::observer::{LOOK_EVERY, are_preferred};

/// Best-effort wait for preferred leaders, which this drill does not verify.
const PREFERRED_PATIENCE: Duration = Duration::from_secs(15);

/// Measurements from one broker's restart.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RolledBroker {
    /// The 1-based repetition number.
    pub round: u64,
    /// The broker ID.
    pub broker: i32,
    /// Whether the broker was the controller.
    pub controller: bool,
    /// Time spent waiting for `can-stop`.
    pub gate_waited_ms: f64,
    /// Number of negative `can-stop` responses.
    pub gate_refusals: u64,
    /// Time from SIGTERM until the process exited.
    pub stopped_ms: f64,
    /// Time from restart until the broker was ready.
    pub served_ms: f64,
    /// Time from restart until all replicas were in sync.
    pub in_sync_ms: f64,
    /// The longest time between two acknowledgements that one partition saw.
    pub worst_partition_gap_ms: f64,
    /// The partition with the longest gap.
    pub partition: i32,
    /// The longest time without any acknowledgement.
    pub any_ack_gap_ms: f64,
    /// Records that the producer failed to deliver.
    pub failed: u64,
}

fn ms(span: Duration) -> f64 {
    (span.as_secs_f64() * 1e6).round() / 1e3
}

impl Stage<'_> {
    /// Runs one repetition, restarting each broker once in ID order.
    pub(super) async fn roll(
        &mut self,
        round: u64,
        tell: &mut (impl FnMut(DrillEvent) + Send),
    ) -> Result<Round> {
        let ids: Vec<_> = self.cluster.specs().map(|spec| spec.id).collect();
        let mut whole: Option<RoundGaps> = None;
        let mut caught_up = Duration::ZERO;
        for (at, &broker) in ids.iter().enumerate() {
            self.load.gaps.begin();
            let failed_before = self.load.gaps.failed();
            let mut rolled = RolledBroker {
                round,
                broker,
                ..RolledBroker::default()
            };
            self.pass_the_gate(&mut rolled).await?;
            rolled.controller = self.observer.controller().await? == Some(broker);
            let stopped = self.cluster.terminate(broker, STOP_PATIENCE).await?;
            rolled.stopped_ms = ms(stopped);
            let started = Instant::now();
            self.cluster.restart(broker)?;
            let process = self.cluster.process(broker)?;
            rolled.served_ms = ms(process.wait_ready(START_PATIENCE).await?);
            self.wait_whole(CATCH_UP_PATIENCE).await?;
            let in_sync = started.elapsed();
            rolled.in_sync_ms = ms(in_sync);
            caught_up = caught_up.max(in_sync);
            self.wait_acknowledged(Instant::now()).await?;
            if at + 1 == ids.len() {
                self.wait_preferred().await;
            }
            let gaps = self.load.gaps.until(Instant::now());
            rolled.worst_partition_gap_ms = ms(gaps.worst);
            rolled.partition = gaps.partition;
            rolled.any_ack_gap_ms = ms(gaps.any);
            rolled.failed = self.load.gaps.failed() - failed_before;
            whole = Some(whole.map_or(gaps, |so_far| so_far.worse(gaps)));
            tell(DrillEvent::Rolled(rolled.clone()));
            self.rolled.push(rolled);
        }
        let gaps = whole.ok_or_else(|| Error::Invalid("there is no broker".to_owned()))?;
        Ok(Round {
            gaps,
            last_leader: None,
            caught_up,
        })
    }

    /// Polls until the broker is safe to stop.
    async fn pass_the_gate(&mut self, rolled: &mut RolledBroker) -> Result<()> {
        let begun = Instant::now();
        loop {
            let answer = self.client.admin().can_stop(rolled.broker).await;
            if answer.as_ref().is_ok_and(|answer| answer.can_stop) {
                rolled.gate_waited_ms = ms(begun.elapsed());
                return Ok(());
            }
            rolled.gate_refusals += 1;
            self.cluster.check_alive()?;
            if begun.elapsed() > CATCH_UP_PATIENCE {
                answer?;
                return Err(Error::NotInSync {
                    after: CATCH_UP_PATIENCE,
                });
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Waits for preferred leaders, or until the timeout.
    async fn wait_preferred(&self) {
        let until = Instant::now() + PREFERRED_PATIENCE;
        while Instant::now() < until {
            if self
                .observer
                .look()
                .await
                .is_ok_and(|topic| are_preferred(&topic))
            {
                return;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}
