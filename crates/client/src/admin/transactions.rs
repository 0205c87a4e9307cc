//! [`Admin`] methods for inspecting and aborting transactions.

use std::time::Duration;

use futures::future::BoxFuture;
use timberline_proto::error::ApiError;
use timberline_proto::v1;

use crate::admin::Admin;
use crate::error::Result;

/// The phase of a transactional ID's current transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TransactionPhase {
    /// No transaction is open.
    Idle,
    /// A transaction is in progress.
    Open,
    /// The commit is decided, but some partitions have no marker yet.
    Committing,
    /// The abort is decided, but some partitions have no marker yet.
    Aborting,
    /// A phase that this client does not recognize.
    Unknown,
}

impl TransactionPhase {
    /// The name shown by the CLI.
    pub fn as_str(self) -> &'static str {
        match self {
            TransactionPhase::Idle => "idle",
            TransactionPhase::Open => "open",
            TransactionPhase::Committing => "committing",
            TransactionPhase::Aborting => "aborting",
            TransactionPhase::Unknown => "unknown",
        }
    }
}

/// A transactional ID and its transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransactionSummary {
    /// The transactional ID.
    pub transactional_id: String,
    /// The current phase.
    pub phase: TransactionPhase,
    /// How long the transaction has been open or completing, or the ID has been idle.
    pub age: Duration,
    /// The timeout after which an open transaction is aborted.
    pub timeout: Duration,
    /// The producer ID and epoch.
    pub producer: (i64, i32),
    /// The partitions written to, by topic. Read-committed consumers of these partitions wait for
    /// the transaction to end.
    pub topics: Vec<(String, Vec<i32>)>,
    /// Whether the transaction includes group offsets.
    pub has_offsets: bool,
    /// The broker that coordinates the transactional ID.
    pub coordinator_id: i32,
}

/// The transactional IDs of all coordinators that responded.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct TransactionList {
    /// The transactional IDs. Those with open transactions come first, starting with the oldest.
    pub transactions: Vec<TransactionSummary>,
    /// The number of entries omitted from the list.
    pub left_out: u64,
    /// Errors for coordinators that did not respond. Their transactional IDs are missing from the
    /// list.
    pub errors: Vec<ApiError>,
}

impl From<v1::Transaction> for TransactionSummary {
    fn from(proto: v1::Transaction) -> TransactionSummary {
        let ms = |ms: i64| Duration::from_millis(u64::try_from(ms).unwrap_or(0));
        let topics = proto.topics.iter();
        let topics = topics.map(|entry| (entry.topic.clone(), entry.partitions.clone()));
        let producer = proto.producer.unwrap_or_default();
        TransactionSummary {
            phase: match proto.phase() {
                v1::TransactionPhase::Idle => TransactionPhase::Idle,
                v1::TransactionPhase::Open => TransactionPhase::Open,
                v1::TransactionPhase::Committing => TransactionPhase::Committing,
                v1::TransactionPhase::Aborting => TransactionPhase::Aborting,
                v1::TransactionPhase::Unspecified => TransactionPhase::Unknown,
            },
            age: ms(proto.age_ms),
            timeout: ms(proto.timeout_ms),
            producer: (producer.id, producer.epoch),
            topics: topics.collect(),
            has_offsets: proto.has_offsets,
            coordinator_id: proto.coordinator_id,
            transactional_id: proto.transactional_id,
        }
    }
}

/// Transactions. Any broker accepts these requests and forwards them to the coordinator.
impl Admin {
    /// Lists the transactional IDs that start with `prefix`, which may be empty. `open_for` selects
    /// transactions that have been open at least that long.
    ///
    /// # Errors
    /// The request fails or times out.
    pub fn list_transactions<'a>(
        &'a self,
        prefix: &'a str,
        open_for: Option<Duration>,
    ) -> BoxFuture<'a, Result<TransactionList>> {
        Box::pin(async move {
            let request = v1::ListTransactionsRequest {
                prefix: prefix.to_owned(),
                open_for_ms: open_for.map(|age| i64::try_from(age.as_millis()).unwrap_or(i64::MAX)),
                max: 0,
            };
            let call = self.client.call("ListTransactions", |connection| {
                let request = request.clone();
                async move { connection.transaction().list_transactions(request).await }
            });
            let response = call.await?;
            let transactions = response.transactions.into_iter().map(Into::into);
            Ok(TransactionList {
                transactions: transactions.collect(),
                left_out: u64::try_from(response.left_out).unwrap_or(0),
                errors: response.errors.iter().map(ApiError::from_item).collect(),
            })
        })
    }

    /// Describes a transactional ID.
    ///
    /// # Errors
    /// `UNKNOWN_TRANSACTIONAL_ID`, or the request fails.
    pub fn describe_transaction<'a>(
        &'a self,
        id: &'a str,
    ) -> BoxFuture<'a, Result<TransactionSummary>> {
        Box::pin(async move {
            let request = v1::DescribeTransactionRequest {
                transactional_id: id.to_owned(),
            };
            let call = self.client.call("DescribeTransaction", |connection| {
                let request = request.clone();
                async move { connection.transaction().describe_transaction(request).await }
            });
            Ok(call.await?.transaction.unwrap_or_default().into())
        })
    }

    /// Aborts an open transaction in all its partitions. The producer can no longer commit it.
    ///
    /// # Errors
    /// `UNKNOWN_TRANSACTIONAL_ID`; `INVALID_TRANSACTION_STATE` if no transaction is open; or the
    /// request fails.
    pub fn abort_transaction<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let request = v1::AbortTransactionRequest {
                transactional_id: id.to_owned(),
            };
            let call = self.client.call("AbortTransaction", |connection| {
                let request = request.clone();
                async move { connection.transaction().abort_transaction(request).await }
            });
            call.await.map(drop)
        })
    }
}
