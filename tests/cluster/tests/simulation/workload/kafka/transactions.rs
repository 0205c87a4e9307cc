//! Producers with both versions of Kafka's transaction protocol, whose transactions overlap in two partitions.
//!
//! Each transaction also commits its number as a group's offset. Some are aborted or abandoned, and some continue after
//! their timeout. A `read_committed` consumer must see exactly the committed ones.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use timberline_kafka::messages::{
    add_offsets_to_txn, add_partitions_to_txn, end_txn, init_producer_id, produce,
    txn_offset_commit,
};
use timberline_kafka::{Code, Request};
use timberline_record::ProducerStamp;
use timberline_runtime::RarePath;
use timberline_test_cluster::simulation::elapsed;

use super::consumer::{Consumer, Fetched, LATEST};
use super::router::{Router, Target};
use super::{
    COORDINATOR_ERRORS, LEADER_ERRORS, PARTITIONS, batch, check, committed_offset, produce_request,
};
use crate::workload::context::{Attempt, Context, Feature, ensure, pause, pick, retry};
use crate::workload::history::read;

const TOPIC: &str = "ledger";
const TIMEOUT_MS: u64 = 3000;
/// The errors that tell a producer that its transaction was aborted.
const ABORTED: [Code; 4] = [
    Code::InvalidProducerEpoch,
    Code::ProducerFenced,
    Code::InvalidTxnState,
    Code::TransactionAbortable,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The transaction is open or aborted.
    Uncommitted,
    /// Its commit was requested, but not confirmed.
    Unknown,
    Committed,
}

#[derive(Debug)]
struct Transaction {
    outcome: Outcome,
    /// The partitions and offsets of its acknowledged records.
    records: Vec<(i32, i64)>,
}

#[derive(Default)]
struct Ledger {
    transactions: RefCell<Vec<Transaction>>,
    /// The transaction of each visible record, by partition and offset.
    visible: RefCell<BTreeMap<(i32, i64), usize>>,
    is_complete: Cell<bool>,
}

impl Ledger {
    fn set_outcome(&self, number: usize, outcome: Outcome) {
        let known = &mut self.transactions.borrow_mut()[number].outcome;
        assert!(
            *known != Outcome::Committed || outcome != Outcome::Uncommitted,
            "transaction {number} was visible, but is reported as aborted"
        );
        if *known != Outcome::Committed {
            *known = outcome;
        }
    }

    /// Records evidence that a transaction has committed.
    fn confirm(&self, number: usize) {
        let transaction = &mut self.transactions.borrow_mut()[number];
        assert_ne!(
            transaction.outcome,
            Outcome::Uncommitted,
            "transaction {number} is visible: {transaction:?}"
        );
        transaction.outcome = Outcome::Committed;
    }

    fn observe(&self, record: &Fetched) {
        let number = str::from_utf8(record.value.as_ref().unwrap())
            .unwrap()
            .parse()
            .unwrap();
        self.confirm(number);
        self.visible
            .borrow_mut()
            .insert((record.partition, record.offset), number);
    }

    /// The records of the committed transactions.
    fn expected(&self) -> BTreeMap<(i32, i64), usize> {
        let transactions = self.transactions.borrow();
        let committed = transactions
            .iter()
            .enumerate()
            .filter(|(_, one)| one.outcome == Outcome::Committed);
        committed
            .flat_map(|(number, one)| one.records.iter().map(move |place| (*place, number)))
            .collect()
    }
}

pub(in crate::workload) async fn run(context: &Context) {
    context.create(TOPIC, 2, &[]).await;
    let ledger = Ledger::default();
    let write = async {
        join_all(
            ["ledger-1", "ledger-2", "ledger-3"].map(|id| Producer::new(context, id).run(&ledger)),
        )
        .await;
        ledger.is_complete.set(true);
    };
    tokio::join!(write, consume(context, &ledger));
    let mut native = Vec::new();
    for partition in PARTITIONS {
        let records = read(&context.client, TOPIC, partition).await;
        native.extend(records.iter().map(|record| (partition, record.offset)));
    }
    assert_eq!(
        native,
        Vec::from_iter(ledger.expected().into_keys()),
        "the protocols disagree"
    );
}

async fn consume(context: &Context, ledger: &Ledger) {
    let mut consumer = Consumer::new(context, TOPIC, true);
    while !ledger.is_complete.get() {
        let poll = async || consumer.poll(|record| ledger.observe(&record)).await;
        retry("a Kafka consumer fetches", poll).await;
        let partition = pick(&PARTITIONS);
        if consumer.list_offset(partition, LATEST).await.is_ok() && rand::random_ratio(1, 3) {
            consumer.rewind(partition);
        }
        pause(0..=1000).await;
    }
    // One pass must deliver everything, whatever the earlier ones have seen.
    ledger.visible.take();
    let mut consumer = Consumer::new(context, TOPIC, true);
    let mut uncommitted = Consumer::new(context, TOPIC, false);
    for partition in PARTITIONS {
        let end = retry("the end is found", async || {
            uncommitted.list_offset(partition, LATEST).await
        })
        .await;
        retry("every transaction ends", async || {
            while consumer.position(partition) < end {
                let before = PARTITIONS.map(|partition| consumer.position(partition));
                consumer.poll(|record| ledger.observe(&record)).await?;
                ensure(
                    before[partition as usize] < consumer.position(partition),
                    (before, end),
                )?;
            }
            Attempt::Ok(())
        })
        .await;
    }
    assert_eq!(
        *ledger.visible.borrow(),
        ledger.expected(),
        "a transaction is torn"
    );
}

/// The broker has aborted the transaction, or fenced its producer.
struct Aborted;

struct Producer<'a> {
    router: Router<'a>,
    /// The transactional ID, which is also the name of its group.
    id: &'static str,
    /// Version 2 adds partitions implicitly, and raises the epoch with each transaction.
    has_version_2: bool,
    producer_id: i64,
    epoch: i16,
    sequences: [i32; 2],
    /// Whether an earlier request to initialize may still arrive, and fence this producer.
    has_stray_init: bool,
}

impl<'a> Producer<'a> {
    fn new(context: &'a Context, id: &'static str) -> Self {
        Producer {
            router: Router::new(context),
            id,
            has_version_2: rand::random(),
            producer_id: -1,
            epoch: -1,
            sequences: [0; 2],
            has_stray_init: false,
        }
    }

    async fn run(mut self, ledger: &Ledger) {
        let context = self.router.context;
        // The last committed transaction, and the later ones whose outcome is unknown.
        let mut offsets = vec![-1];
        self.init().await;
        loop {
            let is_last = !context.continues_after(0..=800).await;
            let number = ledger.transactions.borrow().len();
            ledger.transactions.borrow_mut().push(Transaction {
                outcome: Outcome::Uncommitted,
                records: Vec::new(),
            });
            let (began, failures) = (elapsed(), self.router.failures);
            let ended = self.transact(ledger, number, is_last).await;
            let may_have_expired = elapsed() - began >= Duration::from_millis(TIMEOUT_MS)
                || context.has(Feature::WrongClock);
            assert!(
                ended.is_ok() || may_have_expired || self.has_stray_init,
                "transaction {number} of {} is aborted without a reason",
                self.id
            );
            // In version 1, a request that is still on its way could end or join the next transaction.
            let has_stray_requests = !self.has_version_2 && self.router.failures > failures;
            if !matches!(ended, Ok(true)) || has_stray_requests {
                self.init().await;
            }
            let outcome = ledger.transactions.borrow()[number].outcome;
            match outcome {
                Outcome::Committed => offsets = vec![number as i64],
                Outcome::Unknown => offsets.push(number as i64),
                Outcome::Uncommitted => {}
            }
            context.confirmed(100);
            let found = committed_offset(&mut self.router, self.id, TOPIC).await;
            assert!(
                offsets.contains(&found),
                "INV-9: {} has offset {found}, not one of {offsets:?}",
                self.id
            );
            if outcome == Outcome::Unknown {
                let has_committed = found == number as i64;
                ledger.set_outcome(
                    number,
                    if has_committed {
                        Outcome::Committed
                    } else {
                        Outcome::Uncommitted
                    },
                );
            }
            offsets = vec![found];
            if is_last && outcome == Outcome::Committed {
                return;
            }
        }
    }

    /// Returns false if the application has abandoned the transaction.
    async fn transact(
        &mut self,
        ledger: &Ledger,
        number: usize,
        must_commit: bool,
    ) -> Result<bool, Aborted> {
        let write = async |producer: &mut Self| {
            let partition = pick(&PARTITIONS);
            let offset = producer.write(partition, number).await?;
            ledger.transactions.borrow_mut()[number]
                .records
                .push((partition, offset));
            Ok(())
        };
        for _ in 0..rand::random_range(1..=4) {
            write(self).await?;
        }
        self.commit_offset(number).await?;
        if !must_commit && rand::random_ratio(1, 12) {
            pause(TIMEOUT_MS - 200..=TIMEOUT_MS + 500).await;
            write(self)
                .await
                .inspect_err(|_| RarePath::WriteAfterTimeout.reach())?;
        }
        if !must_commit && rand::random_ratio(1, 12) {
            return Ok(false);
        }
        let commits = must_commit || rand::random();
        if commits {
            ledger.set_outcome(number, Outcome::Unknown);
        }
        let late = self.next_batch(pick(&PARTITIONS), number);
        let failures = self.router.failures;
        let ended = self.end(commits).await;
        match ended {
            Ok(()) if commits => ledger.confirm(number),
            // After a retry, the error may be due to a later fencing.
            Err(Aborted) if self.router.failures == failures => {
                ledger.set_outcome(number, Outcome::Uncommitted)
            }
            _ => {}
        }
        if ended.is_ok() && !commits && rand::random_ratio(1, 3) {
            self.send_late(&late).await;
        }
        ended.map(|()| true)
    }

    /// Sends a batch that its transaction's abort has overtaken, as in a slow network.
    async fn send_late(&mut self, (request, version): &(produce::Request, i16)) {
        let target = Target::Leader(TOPIC, request.topic_data[0].partition_data[0].index);
        let read = |response: produce::Response| {
            let written = &response.responses[0].partition_responses[0];
            if ABORTED.map(Code::number).contains(&written.error_code) {
                RarePath::WriteAfterEnd.reach();
                return Ok(());
            }
            // If the abort's marker is not written yet, the batch may still precede it. The error starts a new epoch.
            check(
                written.error_code,
                &[LEADER_ERRORS, &[Code::ConcurrentTransactions]].concat(),
            )?;
            Err("the batch is written".into())
        };
        let _ = self.router.call(target, request, *version, read).await;
    }

    /// A request with the next record for a partition, and its version.
    fn next_batch(&self, partition: i32, number: usize) -> (produce::Request, i16) {
        let stamp = ProducerStamp {
            id: self.producer_id,
            epoch: self.epoch,
            base_sequence: self.sequences[partition as usize],
        };
        let request = produce::Request {
            transactional_id: Some(self.id.to_owned()),
            ..produce_request(
                TOPIC,
                [(partition, batch([number.to_string()], stamp, true))],
            )
        };
        (
            request,
            if self.has_version_2 {
                12
            } else {
                pick(&[7, 11])
            },
        )
    }

    /// Repeats a request until its result is final.
    async fn call<R: Request>(
        &mut self,
        target: Target<'_>,
        request: &R,
        version: i16,
        code_of: impl Fn(&R::Response) -> i16,
    ) -> Result<R::Response, Aborted> {
        let retriable = match target {
            Target::Leader(..) => [LEADER_ERRORS, &[Code::ConcurrentTransactions]].concat(),
            _ => COORDINATOR_ERRORS.to_vec(),
        };
        let read = |response: R::Response| match code_of(&response) {
            number if ABORTED.map(Code::number).contains(&number) => Ok(Err(Aborted)),
            number => check(number, &retriable).map(|()| Ok(response)),
        };
        retry(std::any::type_name::<R>(), async || {
            self.router.call(target, request, version, &read).await
        })
        .await
    }

    /// Starts a new epoch, which ends the open transaction. Sometimes the fenced instance then tries to resume.
    async fn init(&mut self) {
        let request = init_producer_id::Request {
            transactional_id: Some(self.id.to_owned()),
            transaction_timeout_ms: TIMEOUT_MS as i32,
            ..Default::default()
        };
        let failures = self.router.failures;
        let Ok(response) = self
            .call(Target::Transaction(self.id), &request, 4, |response| {
                response.error_code
            })
            .await
        else {
            panic!("a new producer of {} is fenced", self.id);
        };
        self.has_stray_init |=
            self.router.failures > failures && self.router.context.has_failovers();
        let predecessor = init_producer_id::Request {
            producer_id: self.producer_id,
            producer_epoch: self.epoch,
            ..request
        };
        (self.producer_id, self.epoch) = (response.producer_id, response.producer_epoch);
        self.sequences = [0; 2];
        if predecessor.producer_id >= 0 && rand::random() {
            let resumed = self
                .call(Target::Transaction(self.id), &predecessor, 4, |response| {
                    response.error_code
                })
                .await;
            assert!(
                resumed.is_err(),
                "a fenced producer of {} has resumed",
                self.id
            );
        }
    }

    async fn write(&mut self, partition: i32, number: usize) -> Result<i64, Aborted> {
        if !self.has_version_2 {
            let request = add_partitions_to_txn::Request {
                transactional_id: self.id.to_owned(),
                producer_id: self.producer_id,
                producer_epoch: self.epoch,
                topics: vec![add_partitions_to_txn::AddPartitionsToTxnTopic {
                    name: TOPIC.to_owned(),
                    partitions: vec![partition],
                }],
            };
            self.call(Target::Transaction(self.id), &request, 3, |response| {
                response.results_by_topic[0].results_by_partition[0].partition_error_code
            })
            .await?;
        }
        let (request, version) = self.next_batch(partition, number);
        let response = self
            .call(
                Target::Leader(TOPIC, partition),
                &request,
                version,
                |response| response.responses[0].partition_responses[0].error_code,
            )
            .await?;
        self.sequences[partition as usize] += 1;
        Ok(response.responses[0].partition_responses[0].base_offset)
    }

    async fn commit_offset(&mut self, number: usize) -> Result<(), Aborted> {
        if !self.has_version_2 {
            let request = add_offsets_to_txn::Request {
                transactional_id: self.id.to_owned(),
                producer_id: self.producer_id,
                producer_epoch: self.epoch,
                group_id: self.id.to_owned(),
            };
            self.call(Target::Transaction(self.id), &request, 3, |response| {
                response.error_code
            })
            .await?;
        }
        let request = txn_offset_commit::Request {
            transactional_id: self.id.to_owned(),
            group_id: self.id.to_owned(),
            producer_id: self.producer_id,
            producer_epoch: self.epoch,
            topics: vec![txn_offset_commit::TxnOffsetCommitRequestTopic {
                name: TOPIC.to_owned(),
                partitions: vec![txn_offset_commit::TxnOffsetCommitRequestPartition {
                    committed_offset: number as i64,
                    ..Default::default()
                }],
            }],
            ..Default::default()
        };
        let version = if self.has_version_2 { 5 } else { 3 };
        self.call(Target::Group(self.id), &request, version, |response| {
            response.topics[0].partitions[0].error_code
        })
        .await
        .map(drop)
    }

    async fn end(&mut self, committed: bool) -> Result<(), Aborted> {
        let request = end_txn::Request {
            transactional_id: self.id.to_owned(),
            producer_id: self.producer_id,
            producer_epoch: self.epoch,
            committed,
        };
        let version = if self.has_version_2 { 5 } else { 3 };
        let response = self
            .call(
                Target::Transaction(self.id),
                &request,
                version,
                |response| response.error_code,
            )
            .await?;
        if self.has_version_2 {
            (self.producer_id, self.epoch) = (response.producer_id, response.producer_epoch);
            self.sequences = [0; 2];
        }
        Ok(())
    }
}
