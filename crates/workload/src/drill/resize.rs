//! Resizes a cluster under load: two brokers join, replicas move onto them, and two brokers are
//! removed.

use std::time::{Duration, Instant};

use super::{
    CATCH_UP_TIMEOUT, DrillEvent, Harness, Round, START_TIMEOUT, STOP_TIMEOUT, TOPIC, wait_done,
};
use crate::error::{Error, Result};
use crate::observer::POLL_INTERVAL;

/// Number of brokers added and removed.
const BROKERS: usize = 2;
/// Timeout for the result of a completed operation to reach all brokers.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(10);

impl Harness<'_> {
    /// Runs one repetition. Odd repetitions remove the controller and the oldest other broker,
    /// eventually replacing all initial brokers; even ones remove the newest brokers.
    pub(super) async fn resize(
        &mut self,
        round: u64,
        notify: &mut (impl FnMut(DrillEvent) + Send),
    ) -> Result<Round> {
        self.load.gaps.begin();
        let leaving = match round % 2 {
            1 => Some(self.leaving().await?),
            _ => None,
        };
        let racks = match &leaving {
            Some(leaving) => self.racks_of(leaving),
            None => self.cluster.racks().into_iter().map(Some).collect(),
        };
        let grown = Instant::now();
        let joined = self.grow(&racks).await?;
        let plan = self.client.admin().balance(false).await?;
        wait_done(&self.client, "the balancing", plan.operation).await?;
        notify(DrillEvent::Grown {
            round,
            brokers: joined.clone(),
            moves: plan.moves.len(),
            elapsed: grown.elapsed(),
        });
        let initial_brokers_leave = leaving.is_some();
        let leaving = leaving.unwrap_or_else(|| joined.clone());
        let controller = self.observer.controller().await?;
        let shrunk = Instant::now();
        for &id in &leaving {
            self.decommission(id).await?;
        }
        notify(DrillEvent::Shrunk {
            round,
            controller: controller.is_some_and(|id| leaving.contains(&id)),
            brokers: leaving,
            elapsed: shrunk.elapsed(),
        });
        let left = Instant::now();
        if initial_brokers_leave {
            // The seed brokers have been removed, so a restarted broker must use the addresses that
            // it has learned.
            for &id in &joined {
                self.cluster.terminate(id, STOP_TIMEOUT).await?;
                self.cluster.restart(id)?;
                self.cluster.process(id)?.wait_ready(START_TIMEOUT).await?;
                self.wait_in_sync(CATCH_UP_TIMEOUT).await?;
            }
        }
        self.wait_in_sync(CATCH_UP_TIMEOUT).await?;
        let caught_up = left.elapsed();
        self.wait_acknowledged(Instant::now()).await?;
        Ok(Round {
            gaps: self.load.gaps.until(Instant::now()),
            last_leader: None,
            caught_up,
        })
    }

    /// Selects the brokers to remove: the controller and the oldest other broker.
    async fn leaving(&mut self) -> Result<Vec<i32>> {
        let controller = self.observer.controller().await?;
        let mut ids: Vec<_> = self.cluster.specs().map(|spec| spec.id).collect();
        ids.sort_by_key(|id| (Some(*id) != controller, *id));
        ids.truncate(BROKERS);
        Ok(ids)
    }

    fn racks_of(&self, ids: &[i32]) -> Vec<Option<String>> {
        let of = |id: &i32| self.cluster.specs().find(|spec| spec.id == *id);
        let racks = ids.iter().filter_map(of);
        racks.map(|spec| spec.rack.clone()).collect()
    }

    /// Adds brokers and waits until the whole cluster has discovered them.
    async fn grow(&mut self, racks: &[Option<String>]) -> Result<Vec<i32>> {
        let mut joined = Vec::new();
        for at in 0..BROKERS {
            let rack = racks.get(at).cloned().flatten();
            joined.push(self.cluster.join(rack.as_deref())?);
        }
        self.cluster.wait_ready(START_TIMEOUT).await?;
        let begun = Instant::now();
        loop {
            let known = self.client.cluster().await?;
            let live = known.brokers.iter().filter(|broker| broker.live).count();
            if live == self.cluster.specs().count() {
                return Ok(joined);
            }
            if begun.elapsed() > START_TIMEOUT {
                return Err(Error::Invalid(format!(
                    "{live} brokers are live after {START_TIMEOUT:?}, not {}",
                    self.cluster.specs().count()
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Decommissions, stops and removes a broker.
    async fn decommission(&mut self, id: i32) -> Result<()> {
        let admin = self.client.admin();
        let operation = admin.decommission_broker(id, false).await?;
        wait_done(
            &self.client,
            &format!("the decommissioning of broker {id}"),
            operation,
        )
        .await?;
        self.wait_unassigned(id).await?;
        self.cluster.terminate(id, STOP_TIMEOUT).await?;
        admin.remove_broker(id).await?;
        self.cluster.remove(id)
    }

    /// Waits until the metadata lists no replica on the broker.
    async fn wait_unassigned(&self, id: i32) -> Result<()> {
        let begun = Instant::now();
        loop {
            let topic = self.observer.fetch().await?;
            let mut partitions = topic.partitions.iter();
            if !partitions.any(|info| info.replicas.contains(&id) || info.leader_id == Some(id)) {
                return Ok(());
            }
            if begun.elapsed() > PROPAGATION_TIMEOUT {
                return Err(Error::Invalid(format!(
                    "broker {id} is decommissioned but is still assigned to {TOPIC}"
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
