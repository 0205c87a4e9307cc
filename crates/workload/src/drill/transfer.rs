//! Continuous leadership transfers under load.

use std::time::{Duration, Instant};

use timberline_client::Client;

use super::{CATCH_UP_TIMEOUT, DrillEvent, Harness, Round, START_TIMEOUT, TOPIC};
use crate::error::Result;

/// Duration of a repetition.
const DURATION: Duration = Duration::from_secs(10);
/// Interval between leadership transfers, which gives 30 per second.
const TRANSFER_INTERVAL: Duration = Duration::from_millis(33);
/// Delay before a broker is killed, if kills are enabled.
const KILL_AFTER: Duration = Duration::from_secs(3);
/// Maximum number of concurrent leadership transfers.
const IN_FLIGHT_MAX: usize = 16;

impl Harness<'_> {
    /// Runs one repetition. With `kills`, a different broker is killed during each repetition.
    pub(super) async fn transfer_round(
        &mut self,
        round: u64,
        kills: bool,
        notify: &mut (impl FnMut(DrillEvent) + Send),
    ) -> Result<Round> {
        let partitions = self.observer.fetch().await?.partitions.len() as i32;
        let ids: Vec<i32> = self.cluster.specs().map(|spec| spec.id).collect();
        self.load.gaps.begin();
        let begun = Instant::now();
        let moving = tokio::spawn(transfer_continuously(
            self.client.clone(),
            partitions,
            ids.clone(),
        ));
        let mut started = begun;
        if kills {
            let victim = ids[round as usize % ids.len()];
            tokio::time::sleep(KILL_AFTER).await;
            self.cluster.kill(victim)?;
            notify(DrillEvent::FaultInjected {
                round,
                brokers: vec![victim],
                controller: false,
            });
            self.wait_acknowledged(Instant::now()).await?;
            started = Instant::now();
            self.cluster.restart(victim)?;
            let process = self.cluster.process(victim)?;
            process.wait_ready(START_TIMEOUT).await?;
        }
        moving.await?;
        self.wait_in_sync(CATCH_UP_TIMEOUT).await?;
        let caught_up = started.elapsed();
        self.wait_acknowledged(Instant::now()).await?;
        Ok(Round {
            gaps: self.load.gaps.until(Instant::now()),
            last_leader: None,
            caught_up,
        })
    }
}

/// Requests leadership transfers continuously. Some fail because the target is down or out of sync.
async fn transfer_continuously(client: Client, partitions: i32, brokers: Vec<i32>) {
    let until = Instant::now() + DURATION;
    let mut in_flight = tokio::task::JoinSet::new();
    let mut every = tokio::time::interval(TRANSFER_INTERVAL);
    while Instant::now() < until {
        every.tick().await;
        while in_flight.len() >= IN_FLIGHT_MAX {
            in_flight.join_next().await;
        }
        let client = client.clone();
        let partition = rand::random_range(0..partitions);
        let to = brokers[rand::random_range(0..brokers.len())];
        in_flight.spawn(async move {
            let _ = client
                .admin()
                .transfer_leader(TOPIC, partition, Some(to))
                .await;
        });
    }
    while in_flight.join_next().await.is_some() {}
}
