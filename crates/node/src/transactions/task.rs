//! One coordinator: wait for the lead to be settled, read the log, serve, step down.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use prost::Message;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{InitProducerRequest, InitProducerResponse};
use timberline_record::{Batch, Limits};
use timberline_state::machine::{Machine, Runner};
use timberline_state::transactions::Transactions as Rules;
use timberline_state::transactions::api::{
    Answer, Call, Effect, EndOfTransaction, Input, Settings,
};
use timberline_storage::Log;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::ending::end;
use super::{Ask, Handle, Transactions};
use crate::core::Core;
use crate::lifecycle::Phase;
use crate::machines::{Driver, leads, now, settled};
use crate::partition::Partition;

/// Inputs that are applied between two batches.
const BURST_MAX: usize = 1024;
/// Aborts that are told for the first time, at once. A commit has a call that waits for it, but any number of transactions may time out together.
const ABORTS_MAX: usize = 32;
/// Before a coordinator begins again that leads and could not append, or read its log.
const BACK_OFF: Duration = Duration::from_millis(100);
const READ_AGAIN: Duration = Duration::from_secs(1);
/// One that wakes so much later than it wanted was stopped, or starved: no producer is to blame.
const STALL_MS: u64 = 1_000;
/// Bytes read from the log at a time.
const READ_BYTES: usize = 1 << 20;
/// Producer ids of transactions lie above those of others, whose epochs clients raise themselves. The last bits name the coordinator. They
/// exceed 2^53, so a reader of JSON may round them.
const PRODUCERS_FROM: i64 = 1 << 52;
const COORDINATOR_BITS: u32 = 4;

/// The partition of the transactions' topic whose coordinator gave out this producer id.
pub(super) fn coordinator_of(producer: i64) -> Option<i32> {
    let last_bits = producer & ((1 << COORDINATOR_BITS) - 1);
    (producer >= PRODUCERS_FROM).then_some(last_bits as i32)
}

/// Coordinates the transactional ids of a partition for as long as it is led here in this term.
pub(super) async fn run(transactions: Weak<Transactions>, partition: Arc<Partition>, term: u64) {
    let started = Instant::now();
    if !settled(&transactions, |one| &one.core, &partition, term).await {
        return;
    }
    let Some(transactions) = transactions.upgrade() else {
        return;
    };
    let core = Arc::clone(&transactions.core);
    let number = partition.number;
    let (log, settings) = (
        Arc::clone(&partition.log),
        Arc::clone(&transactions.settings),
    );
    let read = tokio::task::spawn_blocking(move || replay(&log, settings)).await;
    let (mut rules, bytes) = match read {
        Ok(Ok(read)) => read,
        Ok(Err(error)) => {
            let error = core.damage_first(&partition, error);
            tracing::error!(partition = number, %error, "the transactions' log can't be read");
            return tokio::time::sleep(READ_AGAIN).await;
        }
        Err(_) => return,
    };
    rules.activate(now(&core));
    tracing::info!(partition = number, term, ids = rules.count(), took = ?started.elapsed(), "coordinates transactions");
    let mut image_bytes = 0;
    rules.image(&mut |record| image_bytes += record.len() as u64);
    let (handle, asks) = Handle::new(term);
    let entered = transactions.running.enter(number, &handle);
    let runner = Runner::new(rules, bytes.saturating_sub(image_bytes), image_bytes);
    let task = Task {
        transactions: Arc::clone(&transactions),
        driver: Driver::new(&core, Arc::clone(&partition), term, runner),
        handle,
        calls: HashMap::new(),
        aborts: VecDeque::new(),
    };
    let why = task.serve(asks).await;
    drop(entered);
    tracing::info!(
        partition = number,
        term,
        why,
        "coordinates transactions no more"
    );
    if leads(&partition, term) {
        // It begins again, but what refused it is not gone at once.
        tokio::time::sleep(BACK_OFF).await;
    }
}

/// Reads all that is committed, and how many bytes that are. Blocking.
fn replay(log: &Arc<Log>, settings: Arc<Settings>) -> Result<(Rules, u64), ApiError> {
    let mut rules = Rules::new(settings);
    let mut cursor = log.cursor(log.log_start());
    let (end, mut bytes) = (log.high_watermark(), 0);
    while cursor.offset() < end {
        let at = cursor.offset();
        let batches = log.read_blocking(&mut cursor, READ_BYTES);
        let batches = batches.map_err(|error| crate::refusals::from_storage(&error))?;
        if batches.is_empty() {
            let why = format!("nothing at offset {at}, where something is committed");
            return Err(ApiError::new(Reason::Internal, why));
        }
        for batch in batches {
            let unreadable = |error| crate::refusals::from_record(&error);
            let batch = Batch::parse(batch).map_err(unreadable)?;
            for record in batch.records(&Limits::stored()).map_err(unreadable)? {
                let record = record.map_err(unreadable)?;
                let value = record.value.unwrap_or_default();
                // The first batch may begin below the log start.
                if record.offset < log.log_start() {
                    continue;
                }
                bytes += value.len() as u64;
                if let Err(what) = rules.replay(&value) {
                    tracing::warn!(
                        offset = record.offset,
                        what,
                        "the transactions' log is inconsistent"
                    );
                }
            }
        }
    }
    Ok((rules, bytes))
}

struct Task {
    transactions: Arc<Transactions>,
    driver: Driver<Rules>,
    /// For what it has done elsewhere.
    handle: Handle,
    /// Calls that wait.
    calls: HashMap<Call, oneshot::Sender<Answer>>,
    /// Those that wait for their turn: one for each id at most.
    aborts: VecDeque<EndOfTransaction>,
}

impl Task {
    /// Until it steps down. What was held back is dropped then: callers find out by that.
    async fn serve(mut self, mut asks: mpsc::Receiver<Ask>) -> &'static str {
        let mut changes = self.driver.core.cluster.changes();
        let stopped = self.driver.core.lifecycle.reached(Phase::Stopped);
        tokio::pin!(stopped);
        let mut burst = Vec::new();
        let turns = Arc::new(Semaphore::new(ABORTS_MAX));
        let mut wake_ms = u64::MAX;
        loop {
            let now = self.driver.now();
            if now.mono_ms.saturating_sub(wake_ms) > STALL_MS {
                self.driver.runner.forgive(now);
            }
            match self.driver.advance() {
                Ok(effects) => effects.into_iter().for_each(|effect| self.perform(effect)),
                Err(why) => return why,
            }
            self.tell_busy();
            let deadline = self.driver.runner.deadline_ms();
            let now_ms = self.driver.now().mono_ms;
            let wait = Duration::from_millis(deadline.saturating_sub(now_ms).max(1));
            let full = self.driver.runner.is_full();
            wake_ms = if full { u64::MAX } else { deadline.max(now_ms) };
            tokio::select! {
                outcome = self.driver.committed() => {
                    if let Err(why) = self.driver.batch_ended(outcome) {
                        return why;
                    }
                }
                changed = changes.changed() => if changed.is_err() { return "the broker is gone" },
                () = &mut stopped => return "the broker stops",
                count = asks.recv_many(&mut burst, BURST_MAX), if !full => {
                    if count == 0 {
                        return "nobody can ask any more";
                    }
                    for Ask { input, reply } in burst.drain(..) {
                        self.calls.extend(reply.map(|reply| (input.call(), reply)));
                        self.driver.input(input);
                    }
                }
                turn = Arc::clone(&turns).acquire_owned(), if !self.aborts.is_empty() => {
                    if let Some(ending) = self.aborts.pop_front() {
                        self.tell_parts(ending, turn.ok());
                    }
                }
                () = tokio::time::sleep(wait), if !full => {}
            }
        }
    }

    fn tell_busy(&mut self) {
        let busy = self.driver.runner.machine().busy();
        let number = self.driver.partition.number;
        self.transactions.busy.lock().insert(number, busy);
    }

    fn tell_parts(&self, ending: EndOfTransaction, turn: Option<OwnedSemaphorePermit>) {
        let core = Arc::clone(&self.driver.core);
        let groups = Arc::clone(&self.transactions.groups);
        tokio::spawn(end(core, groups, self.handle.clone(), ending, turn));
    }

    fn perform(&mut self, effect: Effect) {
        let core = Arc::clone(&self.driver.core);
        let handle = self.handle.clone();
        match effect {
            Effect::Answer { call, answer } => {
                // Whoever asked may have gone.
                self.calls.remove(&call).map(|call| call.send(answer));
            }
            Effect::End(ending) if ending.commits => self.tell_parts(ending, None),
            Effect::End(ending) => self.aborts.push_back(ending),
            Effect::Decided { commits } => core.metrics.transaction_ended(commits),
            Effect::WantIds(count) => {
                let partition = self.driver.partition.number;
                tokio::spawn(async move {
                    let ids = producer_ids(&core, partition, count).await;
                    handle.tell(Input::Ids(ids)).await;
                });
            }
        }
    }
}

/// New producer ids; fewer or none, if the controller can't be asked.
async fn producer_ids(core: &Core, partition: i32, count: usize) -> Vec<i64> {
    let mut ids = Vec::with_capacity(count);
    for _ in 0..count {
        let id = match core.metadata.is_controller() {
            true => core.metadata.next_producer_id().await,
            false => {
                let request = InitProducerRequest::default().encode_to_vec().into();
                let answer = core.to_controller("InitProducer", request).await;
                answer.and_then(|answer| {
                    let answer = InitProducerResponse::decode(answer);
                    let answer = answer.map_err(|error| super::malformed(&error.to_string()))?;
                    Ok(answer.producer_id)
                })
            }
        };
        match id {
            Ok(id) => {
                let coordinator = i64::from(partition) & ((1 << COORDINATOR_BITS) - 1);
                ids.push(PRODUCERS_FROM | id << COORDINATOR_BITS | coordinator);
            }
            Err(error) => {
                tracing::debug!(%error, "no producer id for a transaction");
                break;
            }
        }
    }
    ids
}
