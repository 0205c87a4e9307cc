//! Transactions: their coordinators on partitions that are led here, and what leaders do for them.
//!
//! ```text
//!  client ── InitProducerId, AddPartitions, EndTxn ──► coordinator ── ends ──► leaders of the transaction's partitions
//!     └───── batches ──► leader ── register, once for each transaction ──┘
//! ```
//!
//! - here: which coordinators run on this broker, and where the others are. `task`: one of them. `ending`: every part of a transaction hears
//!   how it ended. `hanging`: what no coordinator ends.
//!
//! The rules are in `timberline_state::transactions`, those of a partition in `timberline_replica`.

pub(crate) mod ending;
pub(crate) mod hanging;
mod task;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_proto::v1::SetFeatureLevelRequest;
use timberline_state::groups::topic::config;
use timberline_state::metadata::plan::TRANSACTIONS_LEVEL;
use timberline_state::transactions::api::{Answer, Call, Input, Listed, Refusal, Settings, View};
use timberline_state::transactions::{PARTITIONS, PARTS_MAX, TOPIC, Transactions as Rules, record};
use tokio::sync::{Notify, oneshot};

use crate::coordinators::Coordinators;
use crate::core::Core;
use crate::machines::{self, Coordinator, Location, MachineTopic, Running, keep, moving};
use crate::peer::question;

/// Where transactions are written.
pub(crate) const TRANSACTIONS_TOPIC: MachineTopic = MachineTopic {
    name: TOPIC,
    partitions: PARTITIONS,
    config,
    create: "internal.CreateTransactions",
};
/// Asks a coordinator for the number of a transaction.
pub(crate) const REGISTER: &str = "internal.RegisterTransaction";

/// How long a leader waits for the coordinator's answer. Batches wait meanwhile.
const REGISTERED_WITHIN: Duration = Duration::from_secs(5);
/// How long the metadata may take to be confirmed before a topic counts as not there.
const CERTAIN_WITHIN: Duration = Duration::from_secs(5);
/// Between two warnings of a time-out that was refused: engines start again and again.
const WARN_EVERY: Duration = Duration::from_secs(10);

impl Coordinator for Rules {
    type Answer = Answer;
    type Reply = Option<oneshot::Sender<Answer>>;
    const OF: &'static str = "the transactional ID";
}

type Ask = machines::Ask<Rules>;
type Handle = machines::Handle<Rules>;

/// All coordinators of this broker.
pub(crate) struct Transactions {
    core: Arc<Core>,
    /// Groups commit in transactions, too.
    groups: Arc<Coordinators>,
    settings: Arc<Settings>,
    running: Running<Rules>,
    /// By partition of the transactions' topic: transactions that are open or ending, and when the oldest began.
    busy: Mutex<BTreeMap<i32, (usize, Option<i64>)>>,
    creating: tokio::sync::Mutex<()>,
    warned_at: Mutex<Option<Instant>>,
    /// A coordinator skipped part of its log, so partitions may have hanging transactions.
    records_lost: Arc<Notify>,
}

impl Transactions {
    pub(crate) fn new(core: &Arc<Core>, groups: &Arc<Coordinators>) -> Arc<Transactions> {
        Arc::new(Transactions {
            core: Arc::clone(core),
            groups: Arc::clone(groups),
            settings: Arc::new(core.config.transaction_settings()),
            running: Running::default(),
            busy: Mutex::default(),
            creating: tokio::sync::Mutex::default(),
            warned_at: Mutex::default(),
            records_lost: Arc::default(),
        })
    }

    /// How many transactions that are coordinated here are open or ending, and for how many seconds the oldest has been.
    pub(crate) fn busy(&self) -> (usize, f64) {
        let busy = self.busy.lock();
        let here = busy
            .iter()
            .filter(|(number, _)| self.running.at(**number).is_some());
        let (counts, began): (Vec<usize>, Vec<Option<i64>>) = here.map(|(_, one)| *one).unzip();
        let oldest = began.into_iter().flatten().min();
        let age_ms = oldest.map_or(0, |at| (self.core.clock.now_ms() - at).max(0));
        (counts.iter().sum(), age_ms as f64 / 1000.0)
    }

    /// A health warning for each coordinator on this broker that cannot read its log.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let warning = |(partition, error)| format!("{TOPIC}/{partition}: {error}");
        self.running.unreadable().into_iter().map(warning).collect()
    }

    /// Makes the topic, and keeps brokers out that can't read what transactions write.
    async fn begin(&self) -> Result<(), ApiError> {
        let core = &self.core;
        let is_raised = || core.metadata.table().feature_level() >= TRANSACTIONS_LEVEL;
        if is_raised() && TRANSACTIONS_TOPIC.find(core).is_some() {
            return Ok(());
        }
        let _one = self.creating.lock().await;
        if !is_raised() {
            let request = SetFeatureLevelRequest {
                level: TRANSACTIONS_LEVEL,
                ..SetFeatureLevelRequest::default()
            };
            let raised = match core.metadata.is_controller() {
                true => core.raise_level(TRANSACTIONS_LEVEL).await,
                false => {
                    let payload = request.encode_to_vec().into();
                    let raised = core.to_controller("SetFeatureLevel", payload);
                    raised.await.map(drop)
                }
            };
            match raised {
                // Another broker was faster, and this one may not have heard yet.
                Err(error) if error.reason != Some(Reason::InvalidArgument) => return Err(error),
                _ => {}
            }
        }
        TRANSACTIONS_TOPIC.ensure(core).await.map(drop)
    }

    fn find(&self, name: &str) -> Result<Location<Rules>, ApiError> {
        let topic = TRANSACTIONS_TOPIC.find(&self.core);
        let topic = topic.ok_or_else(moving::<Rules>)?;
        self.running.locate_key(&self.core, topic, name)
    }

    /// The broker that coordinates a transactional id. Makes the topic, if it is not there.
    ///
    /// # Errors
    /// `NO_COORDINATOR`; `UNSUPPORTED_VERSION` while a broker is of an older version.
    pub(crate) async fn coordinator(&self, name: &str) -> Result<i32, ApiError> {
        self.begin().await?;
        Ok(match self.find(name)? {
            Location::Here(_) => self.core.cluster.me(),
            Location::Elsewhere(broker) => broker.id,
        })
    }

    /// Asks the coordinator, if it is here.
    ///
    /// # Errors
    /// `NOT_COORDINATOR`, `NO_COORDINATOR`, and what it refuses.
    pub(crate) async fn ask(
        &self,
        name: &str,
        input: impl FnOnce(Call) -> Input,
    ) -> Result<Answer, ApiError> {
        match self.find(name)?.here()?.call(input).await? {
            Answer::Refused(why) => {
                if why == Refusal::Timeout {
                    self.warn_of_timeout(name);
                }
                Err(refused(why, &self.settings))
            }
            answer => Ok(answer),
        }
    }

    /// Kafka's answer has no room for a message, and its clients name a key that does not exist here.
    fn warn_of_timeout(&self, name: &str) {
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            *warned_at = Some(Instant::now());
            tracing::warn!(
                transactional_id = name,
                max_ms = self.settings.timeout_max_ms,
                "rejected a producer's transaction timeout: it must be from 1 ms to transactions.max_timeout (Kafka's transaction.max.timeout.ms)"
            );
        }
    }

    /// As [`Transactions::ask`], about an id that somebody has used.
    ///
    /// # Errors
    /// As [`Transactions::ask`]; `UNKNOWN_TRANSACTIONAL_ID` before there are any.
    pub(crate) async fn ask_about(
        &self,
        name: &str,
        input: impl FnOnce(Call) -> Input,
    ) -> Result<Answer, ApiError> {
        let has_begun = || TRANSACTIONS_TOPIC.find(&self.core).is_some();
        if !has_begun() {
            self.core.confirm(CERTAIN_WITHIN).await?;
            if !has_begun() {
                return Err(refused(Refusal::UnknownId, &self.settings));
            }
        }
        self.ask(name, input).await
    }

    /// Transactional ids that are coordinated here.
    ///
    /// # Errors
    /// `NO_COORDINATOR` while one of the coordinators has not read its log, `OVERLOADED`.
    pub(crate) async fn list(&self, listed: Listed) -> Result<Vec<View>, ApiError> {
        let topic = self.core.directory.by_name(TOPIC);
        let hosted = topic.map_or_else(Vec::new, |topic| topic.hosted());
        let led = hosted.iter().filter(|partition| partition.lead().here);
        let running: Option<Vec<Handle>> = led
            .map(|partition| self.running.at(partition.number))
            .collect();
        let mut all = Vec::new();
        for handle in running.ok_or_else(moving::<Rules>)? {
            match handle.call(|call| Input::List { call, listed }).await? {
                Answer::List(views) => all.extend(views),
                _ => return Err(malformed("the response has no transactional IDs")),
            }
        }
        Ok(all)
    }

    /// The number of a producer's transaction, which has these parts from here on. Wherever the coordinator is.
    ///
    /// # Errors
    /// As [`Transactions::ask`].
    pub(crate) async fn register(
        &self,
        request: pb::RegisterTransactionRequest,
    ) -> Result<i32, ApiError> {
        let broker = match self.find(&request.transactional_id)? {
            Location::Here(_) => return self.register_here(request).await,
            Location::Elsewhere(broker) => broker.id,
        };
        let peers = self.core.cluster.peers().ok_or_else(moving::<Rules>)?;
        let asked = question(REGISTER, request.encode_to_vec().into());
        let answer = peers.ask_within(broker, asked, REGISTERED_WITHIN).await?;
        let answer = pb::RegisterTransactionResponse::decode(answer);
        let answer = answer.map_err(|error| malformed(&error.to_string()))?;
        Ok(answer.number)
    }

    /// As [`Transactions::register`], of a coordinator here.
    ///
    /// # Errors
    /// As [`Transactions::ask`].
    pub(crate) async fn register_here(
        &self,
        request: pb::RegisterTransactionRequest,
    ) -> Result<i32, ApiError> {
        let producer = request.producer.unwrap_or_default();
        let producer = record::identity_of(&producer).map_err(malformed)?;
        let parts = pb::TransactionParts {
            parts: request.parts,
        };
        let parts = record::parts_of(&parts).map_err(malformed)?;
        let name = request.transactional_id;
        let input = |call| Input::Register {
            call,
            name: name.as_str().into(),
            producer,
            parts,
            begins: request.begins,
        };
        match self.ask(&name, input).await? {
            Answer::Number(number) => Ok(number),
            _ => Err(malformed("the response has no transaction number")),
        }
    }
}

fn malformed(why: &str) -> ApiError {
    ApiError::new(Reason::MalformedMessage, why)
}

fn refused(why: Refusal, settings: &Settings) -> ApiError {
    let (reason, why) = match why {
        Refusal::UnknownId => (
            Reason::UnknownTransactionalId,
            "no producer has this transactional ID",
        ),
        Refusal::OtherProducer => (
            Reason::UnknownTransactionalId,
            "the transactional ID belongs to another producer",
        ),
        Refusal::Fenced => (
            Reason::ProducerFenced,
            "another producer has taken over this transactional ID",
        ),
        Refusal::TimedOut => {
            let why = "the transaction was aborted: it took too long, or an administrator ended it";
            return ApiError::new(Reason::InvalidTransactionState, why).with(TIMED_OUT, true);
        }
        Refusal::NotRegistered => (
            Reason::NotInTransaction,
            "the partition was not added to the transaction",
        ),
        Refusal::InvalidState => (
            Reason::InvalidTransactionState,
            "there is no such transaction to end",
        ),
        Refusal::Concurrent => (
            Reason::ConcurrentTransactions,
            "the previous transaction with this ID is still completing",
        ),
        Refusal::Timeout => {
            let max = Duration::from_millis(settings.timeout_max_ms.into());
            let why = format!(
                "the transaction timeout must be from 1 ms to {max:?}, which is transactions.max_timeout"
            );
            return ApiError::invalid("transaction_timeout_ms", why);
        }
        // Asking again does not help.
        Refusal::TooManyParts => {
            let why = format!("a transaction can include at most {PARTS_MAX} partitions");
            return ApiError::new(Reason::InvalidTransactionState, why).with("limit", PARTS_MAX);
        }
        Refusal::TooManyIds => (
            Reason::Overloaded,
            "the coordinator has too many transactional IDs",
        ),
        Refusal::NoIds => return moving::<Rules>(),
    };
    ApiError::new(reason, why)
}

/// Set in refusals of a producer whose transaction was aborted for its time.
pub const TIMED_OUT: &str = "timed_out";

/// Runs a coordinator for each partition of the transactions' topic that is led here, for as long as the broker runs.
pub(crate) async fn run(transactions: Arc<Transactions>) {
    keep::<task::TransactionService>(transactions).await;
}
