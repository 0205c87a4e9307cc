//! A rolling restart under load: wait for `can-stop`, restart a broker, and wait until all replicas
//! are in sync.
//!
//! A broker's gaps are measured from before it stops until the next broker's restart or, for the
//! last one, until preferred leaders are restored.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::{CATCH_UP_TIMEOUT, DrillEvent, Harness, Round, RoundGaps, START_TIMEOUT, STOP_TIMEOUT};
use crate::error::{Error, Result};
use crate::observer::{POLL_INTERVAL, are_preferred};

/// Maximum wait for leadership to return to the preferred replicas. A timeout does not fail the
/// drill.
const PREFERRED_TIMEOUT: Duration = Duration::from_secs(15);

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
    /// The longest gap between consecutive acknowledgements in any one partition.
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

impl Harness<'_> {
    /// Runs one repetition, restarting each broker once in ID order.
    pub(super) async fn roll(
        &mut self,
        round: u64,
        notify: &mut (impl FnMut(DrillEvent) + Send),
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
            self.wait_can_stop(&mut rolled).await?;
            rolled.controller = self.observer.controller().await? == Some(broker);
            let stopped = self.cluster.terminate(broker, STOP_TIMEOUT).await?;
            rolled.stopped_ms = ms(stopped);
            let started = Instant::now();
            self.cluster.restart(broker)?;
            let process = self.cluster.process(broker)?;
            rolled.served_ms = ms(process.wait_ready(START_TIMEOUT).await?);
            self.wait_in_sync(CATCH_UP_TIMEOUT).await?;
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
            notify(DrillEvent::Rolled(rolled.clone()));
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
    async fn wait_can_stop(&mut self, rolled: &mut RolledBroker) -> Result<()> {
        let begun = Instant::now();
        loop {
            let response = self.client.admin().can_stop(rolled.broker).await;
            if response.as_ref().is_ok_and(|response| response.can_stop) {
                rolled.gate_waited_ms = ms(begun.elapsed());
                return Ok(());
            }
            rolled.gate_refusals += 1;
            self.cluster.check_alive()?;
            if begun.elapsed() > CATCH_UP_TIMEOUT {
                response?;
                return Err(Error::NotInSync {
                    after: CATCH_UP_TIMEOUT,
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the preferred replicas lead or the timeout expires.
    async fn wait_preferred(&self) {
        let until = Instant::now() + PREFERRED_TIMEOUT;
        while Instant::now() < until {
            if self
                .observer
                .fetch()
                .await
                .is_ok_and(|topic| are_preferred(&topic))
            {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
