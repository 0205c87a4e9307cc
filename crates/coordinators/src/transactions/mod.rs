//! Transaction coordinators, and the work that partition leaders do for them.
//!
//! ```text
//!  client ── InitProducerId, AddPartitions, EndTxn ──► coordinator ── markers ──► leaders
//!     └───── batches ──► leader ── register (once) ────────┘
//! ```
//!
//! This module locates coordinators. `task` runs one, `ending` sends outcomes to participants, and
//! `hanging` aborts transactions that no coordinator knows.
//!
//! The coordinator's state machine is in `timberline_state::transactions`; the partition's logic is
//! in `timberline_replica`.

pub mod ending;
pub mod hanging;
mod task;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_base::tasks::Task;
use timberline_config::BrokerConfig;
use timberline_peer::calls;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::SetFeatureLevelRequest;
use timberline_proto::{detail, internal as pb};
use timberline_runtime::sync::Mutex;
use timberline_state::groups::topic::config;
use timberline_state::metadata::plan::TRANSACTIONS_LEVEL;
use timberline_state::transactions::api::{
    Call, Input, ListFilter, Settings, TransactionRejection, TransactionResponse, View,
};
use timberline_state::transactions::{
    PARTICIPANTS_MAX, PARTITIONS, TOPIC, Transactions as Machine, record,
};
use tokio::sync::{Notify, oneshot};

pub use self::task::{is_transactional_producer, lowest_producer_id, serial_number};
use crate::coordinator::{
    self, Coordinator, Host, Location, Running, StateMachineTopic, moving, supervise,
};
use crate::groups::GroupCoordinators;

/// The internal topic that stores transaction state.
pub const TRANSACTIONS_TOPIC: StateMachineTopic = StateMachineTopic {
    name: TOPIC,
    partitions: PARTITIONS,
    config,
    create: calls::CREATE_TRANSACTIONS,
};

/// Timeout for a leader's request to the coordinator. Batches wait meanwhile.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for confirming that the metadata is current before treating a topic as missing.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// Rate limit for invalid-timeout warnings, because stream processors restart in a loop.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

impl Coordinator for Machine {
    type Response = TransactionResponse;
    type Reply = Option<oneshot::Sender<TransactionResponse>>;
    const ENTITY_NAME: &'static str = "the transactional ID";
}

type Envelope = coordinator::Envelope<Machine>;
type Handle = coordinator::Handle<Machine>;

/// All transaction coordinators of this broker.
pub struct Transactions {
    pub host: Arc<Host>,
    /// Group coordinators, which participate in transactions that commit offsets.
    groups: Arc<GroupCoordinators>,
    settings: Arc<Settings>,
    running: Running<Machine>,
    /// For each partition of the transaction topic: the number of open or completing transactions,
    /// and the start time of the oldest.
    unfinished: Mutex<BTreeMap<i32, (usize, Option<i64>)>>,
    creating: tokio::sync::Mutex<()>,
    warned_at: Mutex<Option<Instant>>,
    /// Signaled when a coordinator has skipped part of its log, so that partitions may have hanging
    /// transactions.
    records_lost: Arc<Notify>,
}

impl Transactions {
    pub fn new(
        host: &Arc<Host>,
        config: &BrokerConfig,
        groups: &Arc<GroupCoordinators>,
    ) -> Arc<Transactions> {
        Arc::new(Transactions {
            host: Arc::clone(host),
            groups: Arc::clone(groups),
            settings: Arc::new(config.transaction_settings()),
            running: Running::default(),
            unfinished: Mutex::default(),
            creating: tokio::sync::Mutex::default(),
            warned_at: Mutex::default(),
            records_lost: Arc::default(),
        })
    }

    /// The number of open or completing transactions on this broker, and the oldest one's age in
    /// seconds.
    pub fn unfinished_count_and_age(&self) -> (usize, f64) {
        let busy = self.unfinished.lock();
        let local = busy
            .iter()
            .filter(|(number, _)| self.running.at(**number).is_some());
        let (counts, start_times): (Vec<usize>, Vec<Option<i64>>) =
            local.map(|(_, entry)| *entry).unzip();
        let oldest = start_times.into_iter().flatten().min();
        let age_ms = oldest.map_or(0, |at| (self.host.replicas.clock.now_ms() - at).max(0));
        (counts.iter().sum(), age_ms as f64 / 1000.0)
    }

    /// Raises the feature level to exclude brokers without transaction support, and creates the
    /// topic.
    async fn enable(&self) -> Result<(), ApiError> {
        let host = &self.host;
        let is_raised = || host.controller.metadata.table().feature_level() >= TRANSACTIONS_LEVEL;
        if is_raised() && TRANSACTIONS_TOPIC.find(&host.controller.metadata).is_some() {
            return Ok(());
        }
        let _guard = self.creating.lock().await;
        if !is_raised() {
            let request = SetFeatureLevelRequest {
                level: TRANSACTIONS_LEVEL,
                ..SetFeatureLevelRequest::default()
            };
            let raise = |_| host.controller.raise_level(TRANSACTIONS_LEVEL);
            match host
                .controller
                .call(&calls::SET_FEATURE_LEVEL, request, raise)
                .await
            {
                // Ignore INVALID_ARGUMENT: another broker raised the level first.
                Err(error) if error.reason != Some(Reason::InvalidArgument) => return Err(error),
                _ => {}
            }
        }
        TRANSACTIONS_TOPIC.ensure(&host.controller).await.map(drop)
    }

    fn find(&self, name: &str) -> Result<Location<Machine>, ApiError> {
        let topic = TRANSACTIONS_TOPIC.find(&self.host.controller.metadata);
        let topic = topic.ok_or_else(moving::<Machine>)?;
        self.running.locate_key(
            &self.host.replicas.store,
            &self.host.controller.topology,
            topic,
            name,
        )
    }

    /// Returns the broker that coordinates a transactional ID. Creates the internal topic if
    /// necessary.
    ///
    /// # Errors
    /// `NO_COORDINATOR`; `UNSUPPORTED_VERSION` while a registered broker does not support
    /// transactions.
    pub async fn coordinator(&self, name: &str) -> Result<i32, ApiError> {
        self.enable().await?;
        Ok(match self.find(name)? {
            Location::Local(_) => self.host.controller.topology.me(),
            Location::Remote(broker) => broker.id,
        })
    }

    /// Sends a request to the coordinator, which must be local.
    ///
    /// # Errors
    /// `NOT_COORDINATOR`, `NO_COORDINATOR`, or the coordinator's rejection.
    pub async fn request(
        &self,
        name: &str,
        input: impl FnOnce(Call) -> Input,
    ) -> Result<TransactionResponse, ApiError> {
        match self.find(name)?.require_local()?.call(input).await? {
            TransactionResponse::Rejected(cause) => {
                if cause == TransactionRejection::Timeout {
                    self.warn_of_timeout(name);
                }
                Err(api_error(cause, &self.settings))
            }
            response => Ok(response),
        }
    }

    /// Logs why a transaction timeout was rejected. Kafka's response has no message field, and its
    /// clients refer to a configuration key that Timberline lacks.
    fn warn_of_timeout(&self, name: &str) {
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            tracing::warn!(
                transactional_id = name,
                max_ms = self.settings.timeout_max_ms,
                "rejected a producer's transaction timeout: it must be from 1 ms to transactions.max_timeout (Kafka's transaction.max.timeout.ms)"
            );
        }
    }

    /// Like [`Transactions::request`], for a transactional ID that should already exist.
    ///
    /// # Errors
    /// `UNKNOWN_TRANSACTIONAL_ID` if transactions have never been used, or see
    /// [`Transactions::request`].
    pub async fn request_existing(
        &self,
        name: &str,
        input: impl FnOnce(Call) -> Input,
    ) -> Result<TransactionResponse, ApiError> {
        let has_begun = || {
            TRANSACTIONS_TOPIC
                .find(&self.host.controller.metadata)
                .is_some()
        };
        if !has_begun() {
            self.host.controller.confirm(CONFIRM_TIMEOUT).await?;
            if !has_begun() {
                return Err(api_error(TransactionRejection::UnknownId, &self.settings));
            }
        }
        self.request(name, input).await
    }

    /// Lists the transactional IDs that this broker coordinates.
    ///
    /// # Errors
    /// `NO_COORDINATOR` while a coordinator is loading its log; `OVERLOADED`.
    pub async fn list(&self, listed: ListFilter) -> Result<Vec<View>, ApiError> {
        let topic = self.host.replicas.directory.by_name(TOPIC);
        let hosted = topic.map_or_else(Vec::new, |topic| topic.hosted());
        let led = hosted
            .iter()
            .filter(|partition| partition.leader_state().is_local);
        let running: Option<Vec<Handle>> = led
            .map(|partition| self.running.at(partition.number))
            .collect();
        let mut all = Vec::new();
        for handle in running.ok_or_else(moving::<Machine>)? {
            match handle.call(|call| Input::List { call, listed }).await? {
                TransactionResponse::List(views) => all.extend(views),
                _ => return Err(malformed("the response has no transactional IDs")),
            }
        }
        Ok(all)
    }

    /// Adds participants to a transaction at its local or remote coordinator, and returns the
    /// transaction number.
    ///
    /// # Errors
    /// See [`Transactions::request`].
    pub async fn register(&self, request: pb::RegisterTransactionRequest) -> Result<i32, ApiError> {
        let broker = match self.find(&request.transactional_id)? {
            Location::Local(_) => return self.register_locally(request).await,
            Location::Remote(broker) => broker.id,
        };
        let peers = self
            .host
            .controller
            .topology
            .peers()
            .ok_or_else(moving::<Machine>)?;
        let response = peers
            .call(broker, &calls::JOIN_TRANSACTION, &request, REGISTER_TIMEOUT)
            .await?;
        Ok(response.number)
    }

    /// Like [`Transactions::register`], for a local coordinator.
    ///
    /// # Errors
    /// See [`Transactions::request`].
    pub async fn register_locally(
        &self,
        request: pb::RegisterTransactionRequest,
    ) -> Result<i32, ApiError> {
        let producer = request.producer.unwrap_or_default();
        let producer = record::identity_of(&producer).map_err(malformed)?;
        let parts = pb::TransactionParts {
            parts: request.parts,
        };
        let parts = record::participants_of(&parts).map_err(malformed)?;
        let name = request.transactional_id;
        let input = |call| Input::Register {
            call,
            name: name.as_str().into(),
            producer,
            participants: parts,
            may_add: request.begins,
        };
        match self.request(&name, input).await? {
            TransactionResponse::Number(number) => Ok(number),
            _ => Err(malformed("the response has no transaction number")),
        }
    }
}

fn malformed(cause: &str) -> ApiError {
    ApiError::new(Reason::MalformedMessage, cause)
}

fn api_error(cause: TransactionRejection, settings: &Settings) -> ApiError {
    let (reason, cause) = match cause {
        TransactionRejection::UnknownId => (
            Reason::UnknownTransactionalId,
            "no producer has this transactional ID",
        ),
        TransactionRejection::OtherProducer => (
            Reason::UnknownTransactionalId,
            "the transactional ID belongs to another producer",
        ),
        TransactionRejection::Fenced => (
            Reason::ProducerFenced,
            "another producer has taken over this transactional ID",
        ),
        TransactionRejection::TimedOut => {
            let cause =
                "the transaction was aborted: it took too long, or an administrator ended it";
            return ApiError::new(Reason::InvalidTransactionState, cause)
                .with_detail(detail::TIMED_OUT, true);
        }
        TransactionRejection::NotRegistered => (
            Reason::NotInTransaction,
            "the partition was not added to the transaction",
        ),
        TransactionRejection::InvalidState => (
            Reason::InvalidTransactionState,
            "there is no such transaction to end",
        ),
        TransactionRejection::Concurrent => (
            Reason::ConcurrentTransactions,
            "the previous transaction with this ID is still completing",
        ),
        TransactionRejection::Timeout => {
            let max = Duration::from_millis(settings.timeout_max_ms.into());
            let cause = format!(
                "the transaction timeout must be from 1 ms to {max:?}, which is transactions.max_timeout"
            );
            return ApiError::invalid("transaction_timeout_ms", cause);
        }
        // Not retriable.
        TransactionRejection::TooManyParticipants => {
            let cause = format!("a transaction can include at most {PARTICIPANTS_MAX} partitions");
            return ApiError::new(Reason::InvalidTransactionState, cause)
                .with("limit", PARTICIPANTS_MAX);
        }
        TransactionRejection::TooManyIds => (
            Reason::Overloaded,
            "the coordinator has too many transactional IDs",
        ),
        TransactionRejection::NoIds => return moving::<Machine>(),
    };
    ApiError::new(reason, cause)
}

/// Runs a coordinator for each transactions topic partition that this broker leads.
pub async fn run(transactions: Arc<Transactions>, task: Task) {
    supervise::<task::TransactionService>(transactions, task).await;
}
