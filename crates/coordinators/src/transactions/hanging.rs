//! Aborts hanging transactions: those open in a partition but unknown to every coordinator. They
//! would block `read_committed` consumers forever, so each leader checks for them.
//!
//! They occur only if coordinator records were lost, because a partition accepts transactional
//! records only after the coordinator has logged it as a participant.

use std::sync::{Arc, Weak};
use std::time::Duration;

use timberline_base::backoff::Backoff;
use timberline_base::lifecycle::Phase;
use timberline_base::tasks::Task;
use timberline_peer::calls;
use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_replication::partition::Partition;
use timberline_state::transactions::api::{Input, Participant, TransactionResponse};
use timberline_state::transactions::record::{participants_of, participants_to};
use timberline_storage::{Marker, ProducerView};
use tokio::sync::Notify;

use super::ending::end_in_partitions;
use super::task::coordinator_of;
use super::{Machine, TRANSACTIONS_TOPIC, Transactions, malformed};
use crate::coordinator::{Location, moving};

/// The maximum transaction timeout divided by this gives the check interval, and the grace period
/// beyond that timeout.
const TIMEOUT_DIVISOR: u32 = 10;
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The check interval is divided by this after a coordinator has lost records.
const RECHECK_DIVISOR: u32 = 128;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks for hanging transactions until the broker stops.
pub async fn run(transactions: Arc<Transactions>, task: Task) {
    let longest = Duration::from_millis(transactions.settings.timeout_max_ms.into());
    let every = (longest / TIMEOUT_DIVISOR).min(CHECK_INTERVAL_MAX);
    // One failed check is normal during an election.
    task.tolerates(every);
    let stopped = transactions
        .host
        .controller
        .lifecycle
        .reached(Phase::Stopped);
    let records_lost = Arc::clone(&transactions.records_lost);
    let transactions = Arc::downgrade(&transactions);
    tokio::select! {
        () = check_periodically(transactions, &records_lost, every, longest + longest / TIMEOUT_DIVISOR, &task) => {}
        () = stopped => {}
    }
}

async fn check_periodically(
    transactions: Weak<Transactions>,
    records_lost: &Notify,
    every: Duration,
    min_age: Duration,
    task: &Task,
) {
    let mut backoff = Backoff::doubling(every, every);
    let mut pause = backoff.next_delay();
    loop {
        // After a coordinator has lost records, check transactions of any age. Repeat the check at
        // growing intervals, because their partitions may have no leader yet.
        if tokio::time::timeout(pause, records_lost.notified())
            .await
            .is_ok()
        {
            backoff = Backoff::doubling(every / RECHECK_DIVISOR, every);
            pause = backoff.next_delay();
        }
        let after = if pause < every {
            Duration::ZERO
        } else {
            min_age
        };
        pause = backoff.next_delay();
        let Some(transactions) = transactions.upgrade() else {
            return;
        };
        if TRANSACTIONS_TOPIC
            .find(&transactions.host.controller.metadata)
            .is_none()
        {
            task.works();
            continue;
        }
        let mut failure = None;
        for topic in transactions.host.replicas.directory.topics() {
            for partition in topic.hosted() {
                if partition.leader_state().is_local && partition.leader_state().committed_in_term {
                    failure = transactions
                        .check_partition(&partition, after)
                        .await
                        .or(failure);
                }
            }
        }
        task.report(failure);
    }
}

impl Transactions {
    async fn check_partition(&self, partition: &Arc<Partition>, after: Duration) -> Option<String> {
        let ends = partition.ends();
        if ends.stable >= ends.high_watermark || partition.is_loading() {
            return None;
        }
        let before_ms = self.host.replicas.clock.now_ms() - after.as_millis() as i64;
        let log = Arc::clone(&partition.log);
        let old = timberline_runtime::spawn_blocking(move || {
            let started_at =
                |one: &ProducerView| log.records().append_time_of(one.open_since?).ok().flatten();
            let mut open = log.producers();
            open.retain(|one| started_at(one).is_some_and(|at| at < before_ms));
            open
        });
        let mut failure = None;
        for producer in old.await.unwrap_or_default() {
            let part = Participant::Records(partition.topic, partition.number);
            match self.owner(producer.id, part).await {
                Ok(Some(_)) => {}
                Ok(None) => {
                    if let Err(error) = self.abort_hanging(partition, &producer).await {
                        failure = Some(format!("cannot abort a hanging transaction: {error}"));
                    }
                }
                Err(error) => {
                    failure = Some(format!(
                        "cannot find out whether an old transaction hangs: {error}"
                    ))
                }
            }
        }
        failure
    }

    /// Aborts a hanging transaction in one partition.
    ///
    /// # Errors
    /// Any error from writing the marker.
    pub async fn abort_hanging(
        &self,
        partition: &Partition,
        producer: &ProducerView,
    ) -> Result<(), ApiError> {
        let marker = Marker {
            producer_id: producer.id,
            epoch: producer.epoch,
            number: producer.ended.saturating_add(1),
            commits: false,
        };
        let (topic, number) = (partition.topic, partition.number);
        let ended = end_in_partitions(
            &self.host.replicas.shards,
            &self.host.controller.topology,
            &[(topic, number)],
            marker,
        )
        .await;
        ended.into_iter().collect::<Result<(), _>>()?;
        self.host.replicas.metrics.transactions_hanging.inc();
        tracing::warn!(
            topic = self.host.controller.topology.topic_name(topic),
            partition = number,
            producer_id = producer.id,
            "aborted a transaction that no coordinator knows of"
        );
        Ok(())
    }

    /// The transactional ID whose transaction includes this producer and participant.
    ///
    /// # Errors
    /// `NO_COORDINATOR` or a transport error.
    pub async fn owner(
        &self,
        producer: i64,
        part: Participant,
    ) -> Result<Option<String>, ApiError> {
        let topic = TRANSACTIONS_TOPIC.find(&self.host.controller.metadata);
        let (topic, count) = topic.ok_or_else(moving::<Machine>)?;
        let Some(number) = coordinator_of(producer).filter(|number| *number < count) else {
            return Ok(None);
        };
        let request = pb::OwnerOfTransactionRequest {
            producer_id: producer,
            part: participants_to([part].iter()).parts.pop(),
        };
        let response = match self.running.locate(
            &self.host.replicas.store,
            &self.host.controller.topology,
            topic,
            number,
        )? {
            Location::Local(_) => self.find_owner_locally(request).await?,
            Location::Remote(broker) => {
                let peers = self
                    .host
                    .controller
                    .topology
                    .peers()
                    .ok_or_else(moving::<Machine>)?;
                peers
                    .call(broker.id, &calls::OWNER, &request, RESPONSE_TIMEOUT)
                    .await?
            }
        };
        Ok(response.transactional_id)
    }

    /// Like [`Transactions::owner`], for a local coordinator.
    ///
    /// # Errors
    /// `NO_COORDINATOR`, `OVERLOADED`, `MALFORMED_MESSAGE`.
    pub async fn find_owner_locally(
        &self,
        request: pb::OwnerOfTransactionRequest,
    ) -> Result<pb::OwnerOfTransactionResponse, ApiError> {
        let producer = request.producer_id;
        let parts = pb::TransactionParts {
            parts: request.part.into_iter().collect(),
        };
        let part = participants_of(&parts).map_err(malformed)?.pop();
        let part = part.ok_or_else(|| malformed("the request names no partition"))?;
        let handle = coordinator_of(producer).and_then(|number| self.running.at(number));
        let handle = handle.ok_or_else(moving::<Machine>)?;
        let input = |call| Input::Owner {
            call,
            producer,
            participant: part,
        };
        match handle.call(input).await? {
            TransactionResponse::Owner(id) => Ok(pb::OwnerOfTransactionResponse {
                transactional_id: id.map(|id| id.to_string()),
            }),
            _ => Err(malformed("the response has no owner")),
        }
    }
}
