//! The transaction coordinator's part of the coordinator task.

use std::collections::HashMap;
use std::sync::Arc;

use timberline_base::log_limiter::LogLimiter;
use timberline_cluster::controller::Controller;
use timberline_state::machine::{Now, Runner, StateMachine};
use timberline_state::transactions::Transactions as Machine;
use timberline_state::transactions::api::{Call, Effect, Input, TransactionResponse};
use tokio::sync::{Semaphore, oneshot};

use super::ending::end;
use super::{Envelope, Handle, TRANSACTIONS_TOPIC, Transactions};
use crate::coordinator::{Driver, Host, Replay, Running, Service, StateMachineTopic};

/// Maximum number of aborts whose markers are sent concurrently. Commits are already bounded
/// because each has a waiting request, but any number of transactions may time out together.
const ABORTS_MAX: usize = 32;
/// Transactional producer IDs lie above those of idempotent producers, which bump their own epochs.
/// The low bits identify the coordinator. JSON readers may round IDs above 2^53.
const FIRST_PRODUCER_ID: i64 = 1 << 52;
const COORDINATOR_BITS: u32 = 4;

/// The partition of the transaction topic whose coordinator allocated this producer ID.
pub(super) fn coordinator_of(producer: i64) -> Option<i32> {
    let last_bits = producer & ((1 << COORDINATOR_BITS) - 1);
    (producer >= FIRST_PRODUCER_ID).then_some(last_bits as i32)
}

/// Whether a producer ID belongs to a transactional ID.
pub fn is_transactional_producer(producer: i64) -> bool {
    coordinator_of(producer).is_some()
}

/// The value of the cluster's counter from which a producer ID was made.
pub fn serial_number(producer: i64) -> i64 {
    match producer >= FIRST_PRODUCER_ID {
        true => (producer - FIRST_PRODUCER_ID) >> COORDINATOR_BITS,
        false => producer,
    }
}

/// The lowest transactional producer ID that is made from this value of the counter.
pub fn lowest_producer_id(serial_number: i64) -> i64 {
    FIRST_PRODUCER_ID + (serial_number << COORDINATOR_BITS)
}

/// The transactional IDs of one partition while its log is being read.
pub(super) struct TransactionReplay {
    state: Machine,
    bytes: u64,
    inconsistencies: u64,
    first_cause: Option<&'static str>,
}

impl TransactionReplay {
    fn record_inconsistency(&mut self, cause: &'static str) {
        self.inconsistencies += 1;
        self.first_cause.get_or_insert(cause);
    }
}

impl Replay for TransactionReplay {
    fn apply(&mut self, record: &[u8]) {
        self.bytes += record.len() as u64;
        if let Err(cause) = self.state.replay(record) {
            self.record_inconsistency(cause);
        }
    }

    fn skip(&mut self, cause: &'static str) {
        self.state.replay_loss();
        self.record_inconsistency(cause);
    }
}

pub(super) struct TransactionService {
    shared: Arc<Transactions>,
    /// The handle through which background tasks report their results.
    handle: Handle,
    calls: HashMap<Call, oneshot::Sender<TransactionResponse>>,
    abort_permits: Arc<Semaphore>,
    timeout_log: LogLimiter<Arc<str>>,
}

impl Service for TransactionService {
    type Shared = Transactions;
    type Machine = Machine;
    type Replay = TransactionReplay;
    const TOPIC: StateMachineTopic = TRANSACTIONS_TOPIC;

    fn host(shared: &Transactions) -> &Arc<Host> {
        &shared.host
    }

    fn running(shared: &Transactions) -> &Running<Machine> {
        &shared.running
    }

    fn begin_replay(shared: &Transactions, _: i32) -> TransactionReplay {
        TransactionReplay {
            state: Machine::new(Arc::clone(&shared.settings)),
            bytes: 0,
            inconsistencies: 0,
            first_cause: None,
        }
    }

    fn start(
        shared: &Arc<Transactions>,
        partition: i32,
        replay: TransactionReplay,
        handle: Handle,
        now: Now,
    ) -> (TransactionService, Runner<Machine>) {
        let mut state = replay.state;
        state.activate(now);
        let mut snapshot_bytes = 0;
        state.snapshot(&mut |record| snapshot_bytes += record.len() as u64);
        let mut runner = Runner::new(
            state,
            replay.bytes.saturating_sub(snapshot_bytes),
            snapshot_bytes,
        );
        if let Some(cause) = replay.first_cause {
            let count = replay.inconsistencies;
            tracing::warn!(
                partition,
                count,
                cause,
                "skipped records of the transaction log"
            );
            let metrics = &shared.host.replicas.metrics;
            metrics.transaction_log_inconsistencies.inc_by(count);
            shared.records_lost.notify_one();
            runner.force_snapshot();
        }
        let service = TransactionService {
            shared: Arc::clone(shared),
            handle,
            calls: HashMap::new(),
            abort_permits: Arc::new(Semaphore::new(ABORTS_MAX)),
            timeout_log: LogLimiter::default(),
        };
        (service, runner)
    }

    fn has_timeouts(state: &Machine) -> bool {
        state.busy().0 > 0
    }

    fn handle(&mut self, driver: &mut Driver<Machine>, Envelope { input, reply }: Envelope) {
        self.calls.extend(reply.map(|reply| (input.call(), reply)));
        driver.input(input);
    }

    fn perform(&mut self, driver: &mut Driver<Machine>, effects: Vec<Effect>) {
        let partition = driver.partition.number;
        for effect in effects {
            self.perform_one(partition, effect);
        }
        let busy = driver.runner.machine().busy();
        self.shared.unfinished.lock().insert(partition, busy);
    }
}

impl TransactionService {
    fn perform_one(&mut self, partition: i32, effect: Effect) {
        let (host, handle) = (Arc::clone(&self.shared.host), self.handle.clone());
        match effect {
            Effect::Respond { call, response } => {
                // The caller may have disconnected.
                self.calls.remove(&call).map(|call| call.send(response));
            }
            Effect::End(ending) => {
                let groups = Arc::clone(&self.shared.groups);
                let permits = Arc::clone(&self.abort_permits);
                tokio::spawn(async move {
                    let permit = match ending.commits {
                        true => None,
                        false => permits.acquire_owned().await.ok(),
                    };
                    if !handle.is_closed() {
                        // Boxed, so that a task that waits for a permit stays small.
                        Box::pin(end(host, groups, handle, ending, permit)).await;
                    }
                });
            }
            Effect::Decided { commits } => host.replicas.metrics.transaction_ended(commits),
            Effect::TimedOut(id) => {
                if let Some(suppressed) = self.timeout_log.due(Arc::clone(&id)) {
                    tracing::warn!(
                        transactional_id = &*id,
                        suppressed,
                        "aborting a transaction that exceeded its timeout"
                    );
                }
            }
            Effect::RequestIds(count) => {
                tokio::spawn(async move {
                    let ids = producer_ids(&host.controller, partition, count).await;
                    handle.notify(Input::Ids(ids)).await;
                });
            }
        }
    }
}

/// Allocates producer IDs. Returns fewer if the controller is unreachable.
async fn producer_ids(controller: &Controller, partition: i32, count: usize) -> Vec<i64> {
    let mut ids = Vec::with_capacity(count);
    for _ in 0..count {
        match controller.allocate_producer_id().await {
            Ok(id) => {
                let coordinator = i64::from(partition) & ((1 << COORDINATOR_BITS) - 1);
                ids.push(FIRST_PRODUCER_ID | id << COORDINATOR_BITS | coordinator);
            }
            Err(error) => {
                tracing::debug!(%error, "cannot allocate a producer ID for a transaction");
                break;
            }
        }
    }
    ids
}
