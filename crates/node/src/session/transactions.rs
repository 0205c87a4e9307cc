//! Transactions, as a client's protocol wants them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_proto::v1::{
    AbortTransactionRequest, CommitRequest, CommitResponse, TopicRef, topic_ref,
};
use timberline_record::BatchHeader;
use timberline_state::groups::topic::TOPIC as GROUPS;
use timberline_state::metadata::plan::TRANSACTIONS_LEVEL;
use timberline_state::transactions::api::{Answer, Identity, Input, Listed, Part, View};
use timberline_state::transactions::record::{identity_to, parts_to};
use timberline_storage::ProducerView;
use uuid::Uuid;

use super::{Operation, Resource, Session};
use crate::partition::TopicHandle;

/// A producer id with its epoch.
pub type ProducerIdentity = Identity;

/// How a client tells its transactions apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Epochs {
    /// One for all of them: it adds partitions to each before it writes there.
    OfProducers,
    /// Another one for each: what it writes adds the partition.
    OfTransactions,
}

/// How a client ends a transaction.
#[derive(Clone, Copy, Debug)]
pub struct TransactionEnd {
    /// A commit; otherwise an abort.
    pub commits: bool,
    /// The producer goes on under a newer epoch.
    pub raises_epoch: bool,
    /// The answer comes when what was committed can be read, or a second later, if a partition has no leader. Otherwise it comes when a
    /// majority has the decision.
    pub waits_for_markers: bool,
}

/// How long a batch of a transaction waits for its coordinator, and the pause between two tries.
const COORDINATOR_WAIT: Duration = Duration::from_secs(1);
const RETRY_COORDINATOR: Duration = Duration::from_millis(20);

impl Session {
    /// Whether there may be transactions. Then all brokers know of them.
    pub fn has_transactions(&self) -> bool {
        self.core().metadata.table().feature_level() >= TRANSACTIONS_LEVEL
    }

    /// Whether all brokers know [`Epochs::OfTransactions`].
    pub fn knows_epochs_of_transactions(&self) -> bool {
        self.core().cluster.knows_epochs()
    }

    /// The broker that coordinates a transactional id.
    ///
    /// # Errors
    /// `NO_COORDINATOR`, `UNSUPPORTED_VERSION` while a broker is of an older version, `PERMISSION_DENIED`.
    pub async fn transaction_coordinator(&self, id: &str) -> Result<i32, ApiError> {
        self.allow(Operation::Describe, Resource::TransactionalId(id))?;
        self.node.transactions.coordinator(id).await
    }

    /// Makes the caller the producer of a transactional id. What another one left open is aborted.
    ///
    /// # Errors
    /// `NOT_COORDINATOR`, `PRODUCER_FENCED`, `CONCURRENT_TRANSACTIONS`, `INVALID_ARGUMENT` for a time-out that is too long.
    pub async fn begin_producer(
        &self,
        id: &str,
        timeout_ms: i32,
        returning: Option<Identity>,
    ) -> Result<Identity, ApiError> {
        self.allow(Operation::Write, Resource::TransactionalId(id))?;
        let input = |call| Input::Init {
            call,
            name: id.into(),
            timeout_ms: u32::try_from(timeout_ms).unwrap_or(0),
            returning,
            is_admitted: false,
        };
        self.ask_for_producer(id, input).await
    }

    async fn ask_for_producer(
        &self,
        id: &str,
        input: impl FnOnce(u64) -> Input,
    ) -> Result<Identity, ApiError> {
        match self.node.transactions.ask(id, input).await? {
            Answer::Producer(producer) => Ok(producer),
            _ => Err(ApiError::new(
                Reason::Internal,
                "the coordinator's response has no producer",
            )),
        }
    }

    /// Partitions that the producer is about to write to in its transaction.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, `PERMISSION_DENIED` for one of them, in its place. All others as
    /// [`Session::begin_producer`], `INVALID_TRANSACTION_STATE`.
    pub async fn add_to_transaction(
        &self,
        id: &str,
        producer: Identity,
        partitions: &[(&str, i32)],
    ) -> Result<Vec<Result<(), ApiError>>, ApiError> {
        self.allow(Operation::Write, Resource::TransactionalId(id))?;
        let core = self.core();
        let look = |(name, number): &(&str, i32)| {
            self.allow(Operation::Write, Resource::Topic(name))?;
            let topic = core.directory.by_name(name).ok_or_else(|| {
                ApiError::new(Reason::UnknownTopic, format!("there is no topic `{name}`"))
            })?;
            topic.check_number(*number)?;
            Ok(Part::Records(topic.id, *number))
        };
        let mut found: Vec<Result<Part, ApiError>> = partitions.iter().map(look).collect();
        let mut errors = found.iter().filter_map(|result| result.as_ref().err());
        if let Some(confirm) = errors.find_map(|error| self.doubt(error)) {
            confirm.await?;
            found = partitions.iter().map(look).collect();
        }
        if found.iter().any(Result::is_err) {
            return Ok(found.into_iter().map(|one| one.map(drop)).collect());
        }
        let parts = found.into_iter().flatten().collect();
        let input = |call| Input::Add {
            call,
            name: id.into(),
            producer,
            parts,
        };
        self.node.transactions.ask(id, input).await?;
        Ok(vec![Ok(()); partitions.len()])
    }

    /// The group's offsets are about to be committed in the producer's transaction.
    ///
    /// # Errors
    /// As [`Session::add_to_transaction`].
    pub async fn add_group_to_transaction(
        &self,
        id: &str,
        producer: Identity,
        group: &str,
    ) -> Result<(), ApiError> {
        self.allow(Operation::Write, Resource::TransactionalId(id))?;
        self.allow(Operation::Read, Resource::Group(group))?;
        let part = self.node.coordinators.partition_of(group).await?;
        let input = |call| Input::Add {
            call,
            name: id.into(),
            producer,
            parts: vec![Part::Offsets(part)],
        };
        self.node.transactions.ask(id, input).await.map(drop)
    }

    /// Commits offsets that count when the producer's transaction is committed.
    ///
    /// # Errors
    /// As [`Session::transaction_of`], and those of a commit.
    pub async fn commit_in_transaction(
        &self,
        id: &str,
        producer: Identity,
        commit: CommitRequest,
        epochs: Epochs,
    ) -> Result<CommitResponse, ApiError> {
        self.allow(Operation::Write, Resource::TransactionalId(id))?;
        let part = self
            .node
            .coordinators
            .partition_of(&commit.group_id)
            .await?;
        let part = Part::Offsets(part);
        let number = self.register(id, producer, &[part], epochs).await?;
        let request = pb::CommitInTransactionRequest {
            commit: Some(commit),
            producer_id: producer.id,
            number,
        };
        self.call(request).await
    }

    /// Partitions of which the group has offsets in transactions that are open.
    ///
    /// # Errors
    /// `NO_COORDINATOR`, `PERMISSION_DENIED`.
    pub async fn pending_offsets(&self, group: &str) -> Result<Vec<(Uuid, i32)>, ApiError> {
        let request = pb::PendingOffsetsRequest {
            group_id: group.to_owned(),
        };
        let parts = self.call(request).await?.parts.into_iter();
        let parts = parts.map(|part| {
            let topic = Uuid::from_slice(&part.topic_id).unwrap_or_default();
            (topic, part.partition)
        });
        Ok(parts.collect())
    }

    async fn register(
        &self,
        id: &str,
        producer: Identity,
        parts: &[Part],
        epochs: Epochs,
    ) -> Result<i32, ApiError> {
        let request = pb::RegisterTransactionRequest {
            transactional_id: id.to_owned(),
            producer: Some(identity_to(producer)),
            parts: parts_to(parts.iter()).parts,
            begins: epochs == Epochs::OfTransactions,
        };
        let until = Instant::now() + COORDINATOR_WAIT;
        loop {
            match self.node.transactions.register(request.clone()).await {
                Err(why)
                    if matches!(
                        why.reason,
                        Some(Reason::NoCoordinator | Reason::NotCoordinator)
                    ) && Instant::now() < until =>
                {
                    tokio::time::sleep(RETRY_COORDINATOR).await;
                }
                answer => return answer,
            }
        }
    }

    /// Ends the producer's transaction. A decision that was answered stands.
    ///
    /// # Errors
    /// As [`Session::begin_producer`], `INVALID_TRANSACTION_STATE`.
    pub async fn end_transaction(
        &self,
        id: &str,
        producer: Identity,
        end: TransactionEnd,
    ) -> Result<Identity, ApiError> {
        self.allow(Operation::Write, Resource::TransactionalId(id))?;
        let input = |call| Input::End {
            call,
            name: id.into(),
            producer,
            commits: end.commits,
            raises: end.raises_epoch,
            waits: end.waits_for_markers,
        };
        self.ask_for_producer(id, input).await
    }

    /// Aborts what the producer of a transactional id has left open.
    ///
    /// # Errors
    /// As [`Session::begin_producer`], `INVALID_TRANSACTION_STATE` without anything open.
    pub(super) async fn abort_transaction(&self, id: &str) -> Result<(), ApiError> {
        let input = |call| Input::Abort {
            call,
            name: id.into(),
        };
        self.node.transactions.ask_about(id, input).await.map(drop)
    }

    /// Producers that a partition knows, as of its replica here.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, `PERMISSION_DENIED`; `NOT_LEADER` without a replica here.
    pub fn producers(&self, topic: &str, partition: i32) -> Result<Vec<ProducerView>, ApiError> {
        let topic = self.topic_named(Operation::Read, topic)?;
        let hosted = match topic.hosted_here(partition) {
            Some(hosted) => hosted,
            None => self.core().led(&topic, partition)?,
        };
        Ok(hosted.log.producers())
    }

    fn topic_named(&self, operation: Operation, name: &str) -> Result<Arc<TopicHandle>, ApiError> {
        let name = Some(topic_ref::Ref::Name(name.to_owned()));
        self.topic(operation, Some(&TopicRef { r#ref: name }))
    }

    /// Aborts the transaction that a producer has open in a partition which is led here: in all its partitions, if a coordinator knows of it.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, `NOT_LEADER`, `NO_LEADER`, `PERMISSION_DENIED`; `INVALID_TRANSACTION_STATE` when it has none open. Those of [`Session::begin_producer`].
    pub async fn abort_in(
        &self,
        topic: &str,
        partition: i32,
        producer: i64,
    ) -> Result<(), ApiError> {
        self.allow(Operation::Alter, Resource::Cluster)?;
        let topic = self.topic_named(Operation::Describe, topic)?;
        let partition = self.core().led(&topic, partition)?;
        let mut known = partition.log.producers().into_iter();
        let is_open = |one: &ProducerView| one.id == producer && one.open_since.is_some();
        let Some(open) = known.find(is_open) else {
            let why = "the producer has no transaction open in this partition";
            return Err(ApiError::new(Reason::InvalidTransactionState, why));
        };
        let part = Part::Records(partition.topic, partition.number);
        match self.node.transactions.owner(producer, part).await? {
            Some(id) => {
                let request = AbortTransactionRequest {
                    transactional_id: id,
                };
                self.call(request).await.map(drop)
            }
            None => self.node.transactions.end_alone(&partition, &open).await,
        }
    }

    /// Transactional ids that this broker coordinates, as far as the caller may see them.
    ///
    /// # Errors
    /// `NO_COORDINATOR`, `OVERLOADED`.
    pub async fn transactions(&self, listed: Listed) -> Result<Vec<View>, ApiError> {
        let mut all = self.node.transactions.list(listed).await?;
        let sees = |one: &View| self.may(Operation::Describe, Resource::TransactionalId(&one.name));
        all.retain(sees);
        Ok(all)
    }

    /// One of them.
    ///
    /// # Errors
    /// `UNKNOWN_TRANSACTIONAL_ID`; as [`Session::begin_producer`].
    pub async fn transaction(&self, id: &str) -> Result<View, ApiError> {
        self.allow(Operation::Describe, Resource::TransactionalId(id))?;
        let input = |call| Input::Describe {
            call,
            name: id.into(),
        };
        let found = match self.node.transactions.ask_about(id, input).await? {
            Answer::List(found) => found.into_iter().next(),
            _ => None,
        };
        let why = "no producer has this transactional ID";
        found.ok_or_else(|| ApiError::new(Reason::UnknownTransactionalId, why))
    }

    /// What a transaction has written to, by topic. Topics that are gone, or that the caller may not see, are left out.
    pub fn topics_of(&self, transaction: &View) -> BTreeMap<String, Vec<i32>> {
        let mut topics: BTreeMap<String, Vec<i32>> = BTreeMap::new();
        for part in &transaction.parts {
            let (topic, partition) = match part {
                Part::Offsets(partition) => (Some(GROUPS.to_owned()), *partition),
                Part::Records(topic, partition) => {
                    let topic = self.core().directory.by_id(*topic);
                    let topic = topic.filter(|topic| self.sees(&topic.name));
                    (topic.map(|topic| topic.name.to_string()), *partition)
                }
            };
            if let Some(topic) = topic {
                topics.entry(topic).or_default().push(partition);
            }
        }
        topics
    }

    /// The number of the transaction that a batch belongs to, for [`super::Sending::InTransaction`]: the coordinator is asked once for each
    /// partition of a transaction.
    ///
    /// # Errors
    /// `NOT_IN_TRANSACTION` for a partition that was not added, `PRODUCER_FENCED`, `NO_COORDINATOR`.
    pub async fn transaction_of(
        &self,
        id: &str,
        topic: Uuid,
        partition: i32,
        batch: &BatchHeader,
        epochs: Epochs,
    ) -> Result<i32, ApiError> {
        if let Some(known) = self.known_transaction_of(id, topic, partition, batch)? {
            return Ok(known);
        }
        let producer = Identity {
            id: batch.producer_id,
            epoch: batch.producer_epoch,
        };
        let part = Part::Records(topic, partition);
        self.register(id, producer, &[part], epochs).await
    }

    /// As [`Session::transaction_of`], with one question for all these partitions. They are refused together.
    ///
    /// # Errors
    /// As [`Session::transaction_of`].
    pub async fn transaction_in(
        &self,
        id: &str,
        producer: Identity,
        partitions: &BTreeSet<(Uuid, i32)>,
        epochs: Epochs,
    ) -> Result<i32, ApiError> {
        self.allow(Operation::Write, Resource::TransactionalId(id))?;
        let part = |(topic, number): &(Uuid, i32)| Part::Records(*topic, *number);
        let parts: Vec<Part> = partitions.iter().map(part).collect();
        self.register(id, producer, &parts, epochs).await
    }

    /// As [`Session::transaction_of`], as far as no coordinator has to be asked.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    pub fn known_transaction_of(
        &self,
        id: &str,
        topic: Uuid,
        partition: i32,
        batch: &BatchHeader,
    ) -> Result<Option<i32>, ApiError> {
        self.allow(Operation::Write, Resource::TransactionalId(id))?;
        let hosted = self.core().cluster.hosted(topic, partition);
        let Some(hosted) = hosted.filter(|hosted| hosted.lead().here) else {
            // Whoever leads asks.
            return Ok(Some(0));
        };
        let known = hosted.log.transaction_of(batch.producer_id);
        // No new one begins with this.
        let is_open = known.open_epoch == Some(batch.producer_epoch);
        Ok(is_open.then_some(known.ended))
    }
}
