//! Transaction operations for the protocol handlers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use timberline_base::api_errors;
use timberline_coordinators::coordinator::Wait;
use timberline_coordinators::transactions::{lowest_producer_id, serial_number};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_proto::v1::{
    AbortTransactionRequest, CommitRequest, CommitResponse, TopicRef, topic_ref,
};
use timberline_record::BatchHeader;
use timberline_replication::partition::TopicHandle;
use timberline_state::groups::topic::TOPIC as GROUPS;
use timberline_state::transactions::api::{
    Identity, Input, ListFilter, Participant, State, TransactionResponse, View,
};
use timberline_state::transactions::record::{identity_to, participants_to};
use timberline_storage::ProducerView;
use uuid::Uuid;

use super::{Operation, Resource, Session};

/// A producer ID and epoch.
pub type ProducerIdentity = Identity;

/// The transaction protocol's use of producer epochs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Epochs {
    /// One epoch for all transactions. The client adds each partition before writing to it.
    PerProducer,
    /// A new epoch for each transaction. Writing adds the partition implicitly.
    PerTransaction,
}

/// How a client ends a transaction.
#[derive(Clone, Copy, Debug)]
pub struct TransactionEnd {
    /// True to commit, false to abort.
    pub commits: bool,
    /// Whether to bump the producer epoch.
    pub raises_epoch: bool,
    /// Whether to respond only once the committed records are readable, waiting at most a second
    /// for leaderless partitions. Otherwise responds once the decision is committed.
    pub waits_for_markers: bool,
}

/// Timeout and retry interval for a transactional batch's coordinator request.
const COORDINATOR_WAIT: Duration = Duration::from_secs(1);

impl Session {
    /// The broker that coordinates a transactional ID.
    ///
    /// # Errors
    /// `NO_COORDINATOR`, `PERMISSION_DENIED`; `UNSUPPORTED_VERSION` while a registered broker does
    /// not support transactions.
    pub async fn transaction_coordinator(&self, id: &str) -> Result<i32, ApiError> {
        self.allow(Operation::Describe, Resource::TransactionalId(id))?;
        self.node.transactions.coordinator(id).await
    }

    /// Makes the caller the producer of a transactional ID, aborting any open transaction.
    ///
    /// # Errors
    /// `NOT_COORDINATOR`, `PRODUCER_FENCED`, `CONCURRENT_TRANSACTIONS`, or `INVALID_ARGUMENT` for
    /// an excessive timeout.
    pub async fn begin_producer(
        &self,
        id: &str,
        timeout_ms: i32,
        returning: Option<Identity>,
    ) -> Result<Identity, ApiError> {
        self.allow(Operation::Write, Resource::TransactionalId(id))?;
        returning.map_or(Ok(()), |old| self.check_not_fenced(old))?;
        let lowest_id = match self.fenced_below() {
            0 => 0,
            serial_number => lowest_producer_id(serial_number),
        };
        let input = |call| Input::Init {
            call,
            name: id.into(),
            timeout_ms: u32::try_from(timeout_ms).unwrap_or(0),
            returning,
            is_admitted: false,
            lowest_id,
        };
        self.request_producer(id, input).await
    }

    /// [`Session::begin_producer`] for Kafka's protocol, in which operators use the same request to
    /// abort a transaction. The abort is therefore audited.
    ///
    /// # Errors
    /// See [`Session::begin_producer`].
    pub async fn begin_kafka_producer(
        &self,
        id: &str,
        timeout_ms: i32,
        returning: Option<Identity>,
    ) -> Result<Identity, ApiError> {
        self.allow(Operation::Write, Resource::TransactionalId(id))?;
        let aborts = self.is_audited()
            && returning.is_none()
            && (self.view_of(id).await).is_ok_and(|view| view.state == State::Open);
        let change = self.begin_change("AbortTransaction", || {
            aborts.then(|| super::audit::Change {
                objects: id.to_owned(),
                details: "InitProducerId".to_owned(),
            })
        });
        let begun = self.begin_producer(id, timeout_ms, returning).await;
        if let Some(change) = change {
            change.finish(match &begun {
                // The abort has begun, and the client asks again.
                Err(error) if error.reason == Some(Reason::ConcurrentTransactions) => {
                    Ok(Vec::new())
                }
                begun => begun.as_ref().map(|_| Vec::new()),
            });
        }
        begun
    }

    fn fenced_below(&self) -> i64 {
        self.node.metadata.table().backup().fenced_below()
    }

    /// Rejects a producer that started before the cluster was restored, in the source or here. The
    /// restore may have undone its commits.
    fn check_not_fenced(&self, producer: Identity) -> Result<(), ApiError> {
        match (0..self.fenced_below()).contains(&serial_number(producer.id)) {
            true => Err(api_errors::fenced_by_restore(producer.id)),
            false => Ok(()),
        }
    }

    async fn request_producer(
        &self,
        id: &str,
        input: impl FnOnce(u64) -> Input,
    ) -> Result<Identity, ApiError> {
        match self.node.transactions.request(id, input).await? {
            TransactionResponse::Producer(producer) => Ok(producer),
            _ => Err(ApiError::new(
                Reason::Internal,
                "the coordinator did not return a producer ID",
            )),
        }
    }

    /// Adds partitions to the producer's transaction.
    ///
    /// # Errors
    /// Per partition: `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, `PERMISSION_DENIED`. For the whole
    /// call: `INVALID_TRANSACTION_STATE`, or see [`Session::begin_producer`].
    pub async fn add_to_transaction(
        &self,
        id: &str,
        producer: Identity,
        partitions: &[(&str, i32)],
    ) -> Result<Vec<Result<(), ApiError>>, ApiError> {
        self.allow(Operation::Write, Resource::TransactionalId(id))?;
        self.check_not_fenced(producer)?;
        let node = &self.node;
        let resolve = |(name, number): &(&str, i32)| {
            self.allow(Operation::Write, Resource::Topic(name))?;
            let topic = node.directory.by_name(name).ok_or_else(|| {
                ApiError::new(Reason::UnknownTopic, format!("there is no topic `{name}`"))
            })?;
            topic.check_number(*number)?;
            Ok(Participant::Records(topic.id, *number))
        };
        let mut found: Vec<Result<Participant, ApiError>> =
            partitions.iter().map(resolve).collect();
        let mut errors = found.iter().filter_map(|result| result.as_ref().err());
        if let Some(confirm) = errors.find_map(|error| self.retry_if_stale(error, |_| Ok(()))) {
            confirm.await?;
            found = partitions.iter().map(resolve).collect();
        }
        if found.iter().any(Result::is_err) {
            return Ok(found.into_iter().map(|entry| entry.map(drop)).collect());
        }
        let parts = found.into_iter().flatten().collect();
        let input = |call| Input::Add {
            call,
            name: id.into(),
            producer,
            participants: parts,
        };
        self.node.transactions.request(id, input).await?;
        Ok(vec![Ok(()); partitions.len()])
    }

    /// Adds a group's offsets to the producer's transaction.
    ///
    /// # Errors
    /// See [`Session::add_to_transaction`].
    pub async fn add_group_to_transaction(
        &self,
        id: &str,
        producer: Identity,
        group: &str,
    ) -> Result<(), ApiError> {
        self.allow(Operation::Write, Resource::TransactionalId(id))?;
        self.allow(Operation::Read, Resource::Group(group))?;
        self.check_not_fenced(producer)?;
        let part = self.node.groups.partition_of(group).await?;
        let input = |call| Input::Add {
            call,
            name: id.into(),
            producer,
            participants: vec![Participant::Offsets(part)],
        };
        let added = self.node.transactions.request(id, input).await.map(drop);
        self.report_failure(group, added).await
    }

    /// Keeps `group explain` from blaming a record if a group's transaction has ended, for example
    /// by its timeout, before its offsets could be added.
    async fn report_failure<T>(
        &self,
        group: &str,
        result: Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        const TIMEOUT: Duration = Duration::from_secs(1);
        let of_ended = [
            Reason::InvalidTransactionState,
            Reason::NotInTransaction,
            Reason::ProducerFenced,
            Reason::UnknownTransactionalId,
        ];
        if let Err(error) = &result
            && error
                .reason
                .is_some_and(|reason| of_ended.contains(&reason))
        {
            let report = self.call(pb::ReportFailedCommitRequest {
                group_id: group.to_owned(),
                cause: format!("in its transaction, {}", error.message),
            });
            let _ = tokio::time::timeout(TIMEOUT, Box::pin(report)).await;
        }
        result
    }

    /// Commits offsets that take effect when the producer's transaction commits.
    ///
    /// # Errors
    /// The errors of [`Session::transaction_of`] and of an offset commit.
    pub async fn commit_in_transaction(
        &self,
        id: &str,
        producer: Identity,
        commit: CommitRequest,
        epochs: Epochs,
    ) -> Result<CommitResponse, ApiError> {
        self.allow(Operation::Write, Resource::TransactionalId(id))?;
        let part = self.node.groups.partition_of(&commit.group_id).await?;
        let part = Participant::Offsets(part);
        let number = self.register(id, producer, &[part], epochs).await;
        let number = self.report_failure(&commit.group_id, number).await?;
        let request = pb::CommitInTransactionRequest {
            commit: Some(commit),
            producer_id: producer.id,
            number,
        };
        self.call(request).await
    }

    /// Partitions for which the group has offsets in open transactions.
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
        parts: &[Participant],
        epochs: Epochs,
    ) -> Result<i32, ApiError> {
        self.check_not_fenced(producer)?;
        let request = pb::RegisterTransactionRequest {
            transactional_id: id.to_owned(),
            producer: Some(identity_to(producer)),
            parts: participants_to(parts.iter()).parts,
            begins: epochs == Epochs::PerTransaction,
        };
        let wait = Wait::of(COORDINATOR_WAIT);
        loop {
            let result = self.node.transactions.register(request.clone()).await;
            if !wait.retries(result.as_ref().err()).await {
                return result;
            }
        }
    }

    /// Commits or aborts the producer's transaction. An acknowledged decision is final.
    ///
    /// # Errors
    /// `INVALID_TRANSACTION_STATE`, or see [`Session::begin_producer`].
    pub async fn end_transaction(
        &self,
        id: &str,
        producer: Identity,
        end: TransactionEnd,
    ) -> Result<Identity, ApiError> {
        self.allow(Operation::Write, Resource::TransactionalId(id))?;
        self.check_not_fenced(producer)?;
        let input = |call| Input::End {
            call,
            name: id.into(),
            producer,
            commits: end.commits,
            bumps_epoch: end.raises_epoch,
            waits: end.waits_for_markers,
        };
        self.request_producer(id, input).await
    }

    /// Aborts the open transaction of a transactional ID.
    ///
    /// # Errors
    /// `INVALID_TRANSACTION_STATE` if none is open, or see [`Session::begin_producer`].
    pub(super) async fn abort_transaction(&self, id: &str) -> Result<(), ApiError> {
        let input = |call| Input::Abort {
            call,
            name: id.into(),
        };
        self.node
            .transactions
            .request_existing(id, input)
            .await
            .map(drop)
    }

    /// The producers known to the local replica of a partition.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, `PERMISSION_DENIED`, or `NOT_LEADER` without a local
    /// replica.
    pub fn producers(&self, topic: &str, partition: i32) -> Result<Vec<ProducerView>, ApiError> {
        let topic = self.topic_named(Operation::Read, topic)?;
        let hosted = match topic.local_partition(partition) {
            Some(hosted) => hosted,
            None => self.node.replicas.led_partition(&topic, partition)?,
        };
        Ok(hosted.log.producers())
    }

    fn topic_named(&self, operation: Operation, name: &str) -> Result<Arc<TopicHandle>, ApiError> {
        let name = Some(topic_ref::Ref::Name(name.to_owned()));
        self.topic(operation, Some(&TopicRef { r#ref: name }))
    }

    /// Aborts a producer's open transaction in a partition that this broker leads. If a coordinator
    /// tracks the transaction, it is aborted in all its partitions.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, `NOT_LEADER`, `NO_LEADER`, `PERMISSION_DENIED`;
    /// `INVALID_TRANSACTION_STATE` if the producer has no open transaction; the errors of
    /// [`Session::begin_producer`].
    pub async fn abort_in_partition(
        &self,
        topic: &str,
        partition: i32,
        producer: i64,
    ) -> Result<(), ApiError> {
        self.allow(Operation::Alter, Resource::Cluster)?;
        let topic = self.topic_named(Operation::Describe, topic)?;
        let partition = self.node.replicas.led_partition(&topic, partition)?;
        let mut known = partition.log.producers().into_iter();
        let is_open = |entry: &ProducerView| entry.id == producer && entry.open_since.is_some();
        let Some(open) = known.find(is_open) else {
            let reason = "the producer has no transaction open in this partition";
            return Err(ApiError::new(Reason::InvalidTransactionState, reason));
        };
        let part = Participant::Records(partition.topic, partition.number);
        match self.node.transactions.owner(producer, part).await? {
            Some(id) => {
                let request = AbortTransactionRequest {
                    transactional_id: id,
                };
                self.call(request).await.map(drop)
            }
            None => {
                let change = self.begin_change("AbortTransaction", || {
                    Some(super::audit::Change {
                        objects: format!("{}/{}", topic.name, partition.number),
                        details: format!("producer_id={producer}"),
                    })
                });
                let aborted = self
                    .node
                    .transactions
                    .abort_hanging(&partition, &open)
                    .await;
                if let Some(change) = change {
                    change.finish(aborted.as_ref().map(|()| Vec::new()));
                }
                aborted
            }
        }
    }

    /// Lists the transactional IDs that this broker coordinates and the caller may see.
    ///
    /// # Errors
    /// `NO_COORDINATOR`, `OVERLOADED`.
    pub async fn transactions(&self, listed: ListFilter) -> Result<Vec<View>, ApiError> {
        let mut all = self.node.transactions.list(listed).await?;
        let may_describe =
            |entry: &View| self.may(Operation::Describe, Resource::TransactionalId(&entry.name));
        all.retain(may_describe);
        Ok(all)
    }

    /// Describes a transactional ID.
    ///
    /// # Errors
    /// `UNKNOWN_TRANSACTIONAL_ID`, or see [`Session::begin_producer`].
    pub async fn transaction(&self, id: &str) -> Result<View, ApiError> {
        self.allow(Operation::Describe, Resource::TransactionalId(id))?;
        self.view_of(id).await
    }

    async fn view_of(&self, id: &str) -> Result<View, ApiError> {
        let input = |call| Input::Describe {
            call,
            name: id.into(),
        };
        let found = match self.node.transactions.request_existing(id, input).await? {
            TransactionResponse::List(found) => found.into_iter().next(),
            _ => None,
        };
        let reason = "no producer has this transactional ID";
        found.ok_or_else(|| ApiError::new(Reason::UnknownTransactionalId, reason))
    }

    /// A transaction's partitions by topic, omitting deleted topics and those the caller may not
    /// see.
    pub fn topics_of(&self, transaction: &View) -> BTreeMap<String, Vec<i32>> {
        let mut topics: BTreeMap<String, Vec<i32>> = BTreeMap::new();
        for part in &transaction.participants {
            let (topic, partition) = match part {
                Participant::Offsets(partition) => (Some(GROUPS.to_owned()), *partition),
                Participant::Records(topic, partition) => {
                    let topic = self.node.directory.by_id(*topic);
                    let topic = topic.filter(|topic| self.may_describe_topic(&topic.name));
                    (topic.map(|topic| topic.name.to_string()), *partition)
                }
            };
            if let Some(topic) = topic {
                topics.entry(topic).or_default().push(partition);
            }
        }
        topics
    }

    /// Returns a batch's transaction number, for [`super::WriteOrigin::InTransaction`]. The
    /// coordinator is queried once for each partition of a transaction.
    ///
    /// Without the number, an older client's delayed batch could arrive after its transaction has
    /// ended, and open one that blocks `read_committed` consumers forever.
    ///
    /// # Errors
    /// `NOT_IN_TRANSACTION` for a partition that was not added, `PRODUCER_FENCED`,
    /// `NO_COORDINATOR`.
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
        let part = Participant::Records(topic, partition);
        self.register(id, producer, &[part], epochs).await
    }

    /// Like [`Session::transaction_of`], with one request for all partitions, which succeed or fail
    /// together.
    ///
    /// # Errors
    /// See [`Session::transaction_of`].
    pub async fn transaction_in(
        &self,
        id: &str,
        producer: Identity,
        partitions: &BTreeSet<(Uuid, i32)>,
        epochs: Epochs,
    ) -> Result<i32, ApiError> {
        self.allow(Operation::Write, Resource::TransactionalId(id))?;
        let part = |(topic, number): &(Uuid, i32)| Participant::Records(*topic, *number);
        let parts: Vec<Participant> = partitions.iter().map(part).collect();
        self.register(id, producer, &parts, epochs).await
    }

    /// Like [`Session::transaction_of`], but returns `None` if the coordinator must be queried.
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
        let hosted = self.node.topology.hosted(topic, partition);
        let Some(hosted) = hosted.filter(|hosted| hosted.leader_state().is_local) else {
            // Only the partition's leader queries the coordinator.
            return Ok(Some(0));
        };
        let known = hosted.log.transaction_of(batch.producer_id);
        // This transaction number can continue an open transaction but cannot start one.
        let is_open = known.open_epoch == Some(batch.producer_epoch);
        Ok(is_open.then_some(known.ended))
    }
}
