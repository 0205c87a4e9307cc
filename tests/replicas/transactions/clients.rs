//! Transactional clients. New-protocol clients, like the Rust and Kafka 4 clients, bump the epoch
//! per transaction and add partitions implicitly. Old-protocol clients keep their epoch and add
//! partitions explicitly; their requests are never delayed or duplicated, since no coordinator
//! could detect that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use timberline_record::{Batch, BatchBuilder, BatchOptions, ProducerStamp};
use timberline_state::transactions::api::{
    Identity, Input, Participant, TransactionRejection, TransactionResponse,
};

use super::history::{Ending, WrittenTransaction};
use super::leaders::Sent;
use super::{Caller, IDS, Step};
use crate::checker::Check;
use crate::world::World;

/// Produce timeout in ms.
const PRODUCE_TIMEOUT_MS: u64 = 300;
/// Coordinator request timeout in ms. Some responses take a second.
const COORDINATOR_TIMEOUT_MS: u64 = 1_300;
/// The approximate number of records per transaction.
const RECORDS: u64 = 4;
/// One-in-N odds that a client abandons pending batches, crashes mid-transaction, or takes over
/// another client's transactional ID.
const ABANDON_ODDS: u64 = 150;
const CRASH_ODDS: u64 = 500;
const TAKEOVER_ODDS: u64 = 150;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The client has no producer ID.
    New,
    Idle,
    Open,
    /// The client has requested a commit (true) or an abort (false).
    Ending(bool),
}

#[derive(Debug)]
struct PendingBatch {
    group: usize,
    value: u64,
    batch: Batch,
    sent: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Client {
    name: Arc<str>,
    pub(super) is_old: bool,
    /// For an old-protocol client, the partitions added to the transaction so far.
    added: BTreeSet<usize>,
    adding: usize,
    phase: Phase,
    producer: Identity,
    /// The number of the current request. Responses to older requests are ignored.
    call: u64,
    requested_at: Option<u64>,
    /// The index of the open transaction in the list of recorded transactions.
    transaction: usize,
    sequences: BTreeMap<usize, i32>,
    batches: Vec<PendingBatch>,
}

impl Client {
    pub(super) fn new(id: usize) -> Client {
        Client {
            name: format!("id-{id}").into(),
            is_old: id % 2 == 1,
            added: BTreeSet::new(),
            adding: 0,
            phase: Phase::New,
            producer: Identity { id: 0, epoch: 0 },
            call: 0,
            requested_at: None,
            transaction: 0,
            sequences: BTreeMap::new(),
            batches: Vec::new(),
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Ending(_))
    }

    /// Whether it is time to send or retry the request.
    fn should_send(&mut self, now: u64) -> bool {
        let is_due = self
            .requested_at
            .is_none_or(|at| at + COORDINATOR_TIMEOUT_MS < now);
        if is_due {
            self.requested_at = Some(now);
            self.call += 1;
        }
        is_due
    }

    fn go_to(&mut self, phase: Phase) {
        self.phase = phase;
        self.requested_at = None;
        if phase != Phase::Open {
            self.batches.clear();
        }
    }
}

impl World {
    /// Runs the next step of one client.
    pub(super) fn act(&mut self) -> Check {
        let (now, calm) = (self.now, self.calm);
        let transactions = &mut self.transactions;
        let at = transactions.rng.below(transactions.clients.len() as u64) as usize;
        let client = &mut transactions.clients[at];
        let name = Arc::clone(&client.name);
        let (producer, is_old) = (client.producer, client.is_old);
        let phase = client.phase;
        match phase {
            Phase::New if at >= IDS && transactions.rng.below(TAKEOVER_ODDS) > 0 => {}
            Phase::New if !calm && client.should_send(now) => {
                let timeout_ms = transactions.rng.pick(&[1_000, 3_000, 8_000]);
                let caller = Caller::Client(at, client.call);
                self.transmit(true, || {
                    let input = Input::Init {
                        call: 0,
                        name: Arc::clone(&name),
                        timeout_ms,
                        returning: None,
                        is_admitted: false,
                        lowest_id: 0,
                    };
                    Step::Request(caller, input)
                });
            }
            Phase::Idle if !calm => {
                // Restart as a new process, or begin the next transaction.
                if transactions.rng.chance(3) {
                    client.go_to(Phase::New);
                    return Ok(());
                }
                client.transaction = transactions.history.transactions.len();
                transactions.history.transactions.push(WrittenTransaction {
                    producer: at as u32,
                    // The transaction counts as aborted until a commit is requested.
                    ending: Ending::Aborted,
                    ..WrittenTransaction::default()
                });
                if !is_old {
                    client.sequences.clear();
                }
                client.added.clear();
                client.go_to(Phase::Open);
                self.add_record(at);
                self.send_batches(at);
            }
            Phase::Open => self.write_or_end(at),
            Phase::Ending(commits) if client.should_send(now) => {
                let caller = Caller::Client(at, client.call);
                self.transmit(!is_old, || {
                    let input = Input::End {
                        call: 0,
                        name: Arc::clone(&name),
                        producer,
                        commits,
                        bumps_epoch: !is_old,
                        // One old-protocol client and one new-protocol client do not wait for
                        // transaction markers.
                        waits: !matches!(at, 2 | 3),
                    };
                    Step::Request(caller, input)
                });
                // A client may crash, leaving its transaction open until it times out or the next
                // producer instance aborts it.
                if self.transactions.rng.chance(2) {
                    self.transactions.clients[at].go_to(Phase::New);
                }
            }
            Phase::New | Phase::Idle | Phase::Ending(_) => {}
        }
        Ok(())
    }

    /// Writes more records or ends the transaction.
    fn write_or_end(&mut self, at: usize) {
        let (now, calm) = (self.now, self.calm);
        let transactions = &mut self.transactions;
        let client = &mut transactions.clients[at];
        let ends = calm || transactions.rng.below(RECORDS) == 0;
        match (ends, client.batches.is_empty()) {
            (true, true) => {
                let commits = !transactions.rng.chance(20);
                let noted = &mut transactions.history.transactions[client.transaction];
                if commits {
                    noted.commit_began = Some(now);
                    noted.ending = Ending::Unknown;
                }
                client.go_to(Phase::Ending(commits));
            }
            // Abandon the transaction with batches in flight. An old-protocol client cannot do
            // this, because it would not know the next sequence number.
            (true, false) if transactions.rng.below(ABANDON_ODDS) == 0 => {
                client.go_to(match client.is_old {
                    true => Phase::New,
                    false => Phase::Ending(false),
                });
            }
            (false, _) if transactions.rng.below(CRASH_ODDS) == 0 => client.go_to(Phase::New),
            (false, _) => self.add_record(at),
            _ => {}
        }
        self.send_batches(at);
    }

    /// Adds a record for a partition that has no batch in flight.
    fn add_record(&mut self, at: usize) {
        let (groups, now) = (self.groups.len() as u64, self.now);
        let now_ms = self.clock(0);
        let value = self.transactions.key();
        let transactions = &mut self.transactions;
        let client = &mut transactions.clients[at];
        // Use few partitions per transaction, to reduce the chance that one of them has no leader.
        let first = client.transaction as u64;
        let group = ((first + transactions.rng.below(2)) % groups) as usize;
        if client.batches.iter().any(|pending| pending.group == group) {
            return;
        }
        if client.is_old && !client.added.contains(&group) {
            if client.should_send(now) {
                client.adding = group;
                let (caller, producer) = (Caller::Client(at, client.call), client.producer);
                let name = Arc::clone(&client.name);
                let (topic, partition) = self.groups[group].spec;
                self.transmit(false, || {
                    let input = Input::Add {
                        call: 0,
                        name: Arc::clone(&name),
                        producer,
                        participants: vec![Participant::Records(topic, partition as i32)],
                    };
                    Step::Request(caller, input)
                });
            }
            return;
        }
        let sequence = client.sequences.entry(group).or_insert(0);
        let stamp = ProducerStamp {
            id: client.producer.id,
            epoch: client.producer.epoch,
            base_sequence: *sequence,
        };
        *sequence += 1;
        let mut builder = BatchBuilder::with_options(BatchOptions {
            transactional: true,
            ..BatchOptions::default()
        });
        builder
            .append(now_ms, None, Some(&value.to_be_bytes()), &[])
            .expect("a small record fits an empty batch");
        let batch = builder.build(Some(stamp)).expect("it holds a record");
        let noted = &mut transactions.history.transactions[client.transaction];
        noted.records.push((group as u32, value));
        client.batches.push(PendingBatch {
            group,
            value,
            batch,
            sent: None,
        });
    }

    fn send_batches(&mut self, at: usize) {
        let now = self.now;
        let client = &mut self.transactions.clients[at];
        let name = Arc::clone(&client.name);
        let mut due = Vec::new();
        for pending in &mut client.batches {
            if pending
                .sent
                .is_none_or(|sent| sent + PRODUCE_TIMEOUT_MS < now)
            {
                due.push((pending.group, pending.value, pending.batch.clone()));
            }
        }
        for (group, value, batch) in due {
            let Some((broker, node)) = self.leader(group) else {
                continue;
            };
            let sent = Sent {
                client: at,
                name: Arc::clone(&name),
                group,
                value,
                batch,
                broker,
                incarnation: self.brokers[broker].incarnation,
                node,
            };
            let mut batches = self.transactions.clients[at].batches.iter_mut();
            if let Some(pending) = batches.find(|pending| pending.value == value) {
                pending.sent = Some(now);
            }
            self.transmit(true, || Step::Batch(sent.clone()));
        }
    }

    /// Marks a batch as written, or schedules a retry.
    pub(crate) fn handle_transactional_batch_response(
        &mut self,
        at: usize,
        value: u64,
        is_written: bool,
    ) {
        let batches = &mut self.transactions.clients[at].batches;
        match is_written {
            true => batches.retain(|pending| pending.value != value),
            false => {
                let mut batches = batches.iter_mut();
                if let Some(pending) = batches.find(|pending| pending.value == value) {
                    pending.sent = None;
                }
            }
        }
    }

    /// Handles a permanently rejected batch, which ends its transaction.
    pub(super) fn transaction_is_over(&mut self, sent: &Sent) {
        let client = &mut self.transactions.clients[sent.client];
        let is_open = client
            .batches
            .iter()
            .any(|pending| pending.value == sent.value);
        if client.phase == Phase::Open && is_open {
            client.go_to(Phase::New);
        }
    }

    /// Delivers a coordinator response to a client.
    pub(super) fn receive_client_response(
        &mut self,
        at: usize,
        call: u64,
        response: TransactionResponse,
    ) -> Check {
        let transactions = &mut self.transactions;
        let client = &mut transactions.clients[at];
        if client.call != call || client.requested_at.is_none() {
            return Ok(());
        }
        match (client.phase, response) {
            (Phase::New, TransactionResponse::Producer(producer)) => {
                client.producer = producer;
                client.sequences.clear();
                client.go_to(Phase::Idle);
            }
            (Phase::Open, TransactionResponse::Number(_)) => {
                client.added.insert(client.adding);
                client.requested_at = None;
            }
            (Phase::Open, TransactionResponse::Rejected(rejection))
                if rejection != TransactionRejection::Concurrent =>
            {
                client.go_to(Phase::New);
            }
            (Phase::Ending(commits), TransactionResponse::Producer(producer)) => {
                if commits {
                    let noted = &mut transactions.history.transactions[client.transaction];
                    noted.ending = Ending::Committed;
                }
                let (committed, aborted) = &mut transactions.ended;
                *if commits { committed } else { aborted } += 1;
                client.producer = producer;
                client.go_to(Phase::Idle);
            }
            (
                _,
                TransactionResponse::Rejected(
                    TransactionRejection::Concurrent | TransactionRejection::NoIds,
                ),
            ) => client.requested_at = None,
            (Phase::Ending(commits), TransactionResponse::Rejected(rejection)) => {
                // Another producer may have started after a commit whose response was lost.
                if commits
                    && rejection != TransactionRejection::Fenced
                    && rejection != TransactionRejection::OtherProducer
                {
                    let noted = &mut transactions.history.transactions[client.transaction];
                    noted.ending = Ending::Aborted;
                }
                client.go_to(Phase::New);
            }
            (phase, response) => return Err(format!("a client in {phase:?} is told {response:?}")),
        }
        Ok(())
    }
}
