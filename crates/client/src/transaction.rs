//! Transactions: records, and a group's offsets, that are committed together or not at all.
//!
//! A [`TransactionalProducer`] has one transaction at a time. The partitions' leaders add them to it when the first batch comes, so that
//! nothing is asked before. Each transaction has an epoch of its own: what still comes of an older one is refused.
//!
//! Whoever does not know how a transaction ended takes the producer's identity anew, which the coordinator grants only when it has ended, and not at
//! all to a producer that was replaced.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1;

use crate::client::{Client, by_name};
use crate::error::{Error, Result};
use crate::group::{GroupConsumer, MemberState, OffsetCommit};
use crate::options::{ProducerOptions, builders, ensure};
use crate::producer::core::Epoch;
use crate::producer::{Producer, ProducerRecord};

/// How a producer writes in transactions.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TransactionOptions {
    /// A transaction that is open for longer is aborted. At most the brokers' `transactions.max_timeout`. Default 60 s.
    pub timeout: Duration,
    /// How records are batched, sent and retried.
    pub producer: ProducerOptions,
}

impl Default for TransactionOptions {
    fn default() -> TransactionOptions {
        TransactionOptions {
            timeout: Duration::from_secs(60),
            producer: ProducerOptions::default(),
        }
    }
}

impl TransactionOptions {
    builders! {
        timeout: Duration,
        producer: ProducerOptions,
    }
}

/// Writes records in transactions.
///
/// ```no_run
/// # async fn run(client: timberline_client::Client) -> Result<(), timberline_client::Error> {
/// use timberline_client::{ProducerRecord, TransactionOptions};
///
/// let mut producer = client.transactional_producer("billing-1", TransactionOptions::default()).await?;
/// let transaction = producer.transaction().await?;
/// transaction.send(ProducerRecord::value("invoices", "one")).await?;
/// transaction.send(ProducerRecord::value("ledger", "the same one")).await?;
/// transaction.commit().await?;
/// # Ok(())
/// # }
/// ```
pub struct TransactionalProducer {
    client: Client,
    producer: Producer,
    id: Arc<str>,
    timeout: Duration,
    epoch: Epoch,
    /// Something may have been sent under this epoch.
    is_used: Arc<AtomicBool>,
    /// It is not known how the last transaction ended, or that it did.
    is_unsure: bool,
}

impl Client {
    /// A producer that writes in transactions, under an id that stays the same over restarts of the application. What an earlier one has left
    /// open is aborted, and that one is refused from then on.
    ///
    /// Cancel-safe: an earlier producer may have been replaced.
    ///
    /// # Errors
    /// [`Error::InvalidOption`]; `INVALID_ARGUMENT` for a timeout that is too long, `UNSUPPORTED_VERSION` while a broker is of an older version,
    /// `PERMISSION_DENIED`, and those of every call.
    pub async fn transactional_producer(
        &self,
        id: impl Into<String>,
        options: TransactionOptions,
    ) -> Result<TransactionalProducer> {
        let id: Arc<str> = id.into().into();
        let mut producer = options.producer;
        producer.check()?;
        ensure(!id.is_empty(), "id", "must not be empty")?;
        ensure(
            producer.idempotent,
            "idempotent",
            "must be true in transactions",
        )?;
        ensure(
            options.timeout >= Duration::from_millis(1),
            "timeout",
            "must be at least 1 ms",
        )?;
        let epoch = begin_producer(self, &id, options.timeout, None).await?;
        producer.transactional_id = Some(Arc::clone(&id));
        let producer = Producer::start(self.clone(), producer);
        producer.shared().begin_transaction(epoch).await?;
        Ok(TransactionalProducer {
            client: self.clone(),
            producer,
            id,
            timeout: options.timeout,
            epoch,
            is_used: Arc::default(),
            is_unsure: false,
        })
    }
}

async fn begin_producer(
    client: &Client,
    id: &str,
    timeout: Duration,
    returning: Option<Epoch>,
) -> Result<Epoch> {
    let request = v1::BeginProducerRequest {
        transactional_id: id.to_owned(),
        timeout_ms: i64::try_from(timeout.as_millis()).unwrap_or(i64::MAX),
        returning: returning.map(identity),
    };
    let asked = client.call("BeginProducer", |connection| {
        let request = request.clone();
        async move { connection.transaction().begin_producer(request).await }
    });
    granted(asked.await?.producer)
}

fn identity(epoch: Epoch) -> v1::ProducerIdentity {
    v1::ProducerIdentity {
        id: epoch.producer_id,
        epoch: epoch.epoch.into(),
    }
}

fn granted(producer: Option<v1::ProducerIdentity>) -> Result<Epoch> {
    let producer = producer.unwrap_or_default();
    let epoch = i16::try_from(producer.epoch).ok();
    let epoch = epoch.filter(|epoch| *epoch >= 0 && producer.id > 0);
    let epoch = epoch.ok_or_else(|| Error::Protocol {
        message: "the broker assigned an invalid producer ID or epoch".to_owned(),
    })?;
    Ok(Epoch {
        producer_id: producer.id,
        epoch,
    })
}

impl TransactionalProducer {
    /// Begins a transaction. Costs nothing, unless it is not known how the last one ended.
    ///
    /// Cancel-safe.
    ///
    /// # Errors
    /// `PRODUCER_FENCED`: another producer has the transactional id now, and this one can write no more. Those of every call.
    pub async fn transaction(&mut self) -> Result<Transaction<'_>> {
        if self.is_unsure || self.is_used.load(Ordering::Acquire) {
            self.is_unsure = true;
            let known = Some(self.epoch);
            let epoch = begin_producer(&self.client, &self.id, self.timeout, known).await?;
            self.go_on(epoch).await?;
        }
        Ok(Transaction { producer: self })
    }

    async fn go_on(&mut self, epoch: Epoch) -> Result<()> {
        self.producer.shared().begin_transaction(epoch).await?;
        self.epoch = epoch;
        self.is_used.store(false, Ordering::Release);
        self.is_unsure = false;
        Ok(())
    }

    /// Ends the transaction, if there is anything in it.
    async fn end(&mut self, commits: bool) -> Result<()> {
        if !self.is_used.load(Ordering::Acquire) {
            return Ok(());
        }
        self.is_unsure = true;
        let ended = end(&self.client, &self.id, self.epoch, commits).await?;
        self.go_on(ended).await
    }

    /// Ends the streams.
    ///
    /// Cancel-safe: the closing goes on.
    ///
    /// # Errors
    /// None now; a transaction that was dropped has been aborted, or will be when its time is over.
    pub async fn close(self) -> Result<()> {
        let _ = self.producer.close().await;
        Ok(())
    }
}

async fn end(client: &Client, id: &str, epoch: Epoch, commits: bool) -> Result<Epoch> {
    let request = v1::EndTransactionRequest {
        transactional_id: id.to_owned(),
        producer: Some(identity(epoch)),
        commits,
    };
    let asked = client.call("EndTransaction", |connection| {
        let request = request.clone();
        async move { connection.transaction().end_transaction(request).await }
    });
    granted(asked.await?.producer)
}

/// A transaction that is open. Dropped, it is aborted.
pub struct Transaction<'a> {
    producer: &'a mut TransactionalProducer,
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        let producer = &self.producer;
        // Readers of committed records would wait for its timeout. The next transaction makes sure that it has ended.
        if producer.is_used.load(Ordering::Acquire)
            && !producer.is_unsure
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let (client, id) = (producer.client.clone(), Arc::clone(&producer.id));
            let epoch = producer.epoch;
            runtime.spawn(async move {
                if let Err(error) = end(&client, &id, epoch, false).await {
                    tracing::debug!(%error, id = &*id, "could not abort a dropped transaction");
                }
            });
        }
    }
}

impl Transaction<'_> {
    /// Puts a record into the batch of its partition, as [`Producer::send`]. [`commit`](Self::commit) waits for its acknowledgement.
    ///
    /// Cancel-safe: dropped before it completes, the record was not taken.
    ///
    /// # Errors
    /// As [`Producer::send`].
    pub async fn send(&self, record: ProducerRecord) -> Result<()> {
        drop(self.producer.producer.send(record).await?);
        // A record that was refused is no part of it.
        self.producer.is_used.store(true, Ordering::Release);
        Ok(())
    }

    /// Waits until all records so far are acknowledged. Readers of uncommitted records can read them then.
    ///
    /// Cancel-safe: the sending goes on.
    ///
    /// # Errors
    /// The first failure: the transaction can't be committed any more.
    pub async fn flush(&self) -> Result<()> {
        let shared = self.producer.producer.shared();
        let flushed = shared.flush().await;
        shared.failure().map_or(flushed, Err)
    }

    /// Commits with the transaction what the consumer has handed out so far: the group goes on behind it, if the transaction is committed.
    ///
    /// The consumer must not commit by itself ([`auto_commit`](crate::GroupOptions#structfield.auto_commit)), and should read committed records only.
    /// After a transaction that was not committed, [`GroupConsumer::rewind`] brings back what was handed out.
    ///
    /// Cancel-safe: the offsets may be part of the transaction.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] for a consumer that commits by itself; `MEMBER_FENCED`, `NOT_ASSIGNED`: partitions have gone to another member, and
    /// the transaction is to be aborted. Those of every call.
    pub async fn commit_offsets(&mut self, consumer: &GroupConsumer) -> Result<()> {
        let offsets = consumer.commit_request(None)?;
        self.add_offsets(offsets).await
    }

    /// As [`commit_offsets`](Self::commit_offsets), of these positions.
    ///
    /// # Errors
    /// As [`commit_offsets`](Self::commit_offsets), and [`Error::NotAssigned`].
    pub async fn commit_these_offsets(
        &mut self,
        consumer: &GroupConsumer,
        offsets: impl IntoIterator<Item = OffsetCommit>,
    ) -> Result<()> {
        let offsets = offsets.into_iter().collect();
        let offsets = consumer.commit_request(Some(offsets))?;
        self.add_offsets(offsets).await
    }

    /// As [`commit_these_offsets`](Self::commit_these_offsets), from a task that does not have the consumer: `member` is what
    /// [`GroupConsumer::membership`] says now.
    ///
    /// Cancel-safe: the offsets may be part of the transaction.
    ///
    /// # Errors
    /// `MEMBER_FENCED`, `NOT_ASSIGNED`: the member does not hold the partitions, and the transaction is to be aborted. Those of every call.
    pub async fn commit_member_offsets(
        &mut self,
        group: &str,
        member: &MemberState,
        offsets: impl IntoIterator<Item = OffsetCommit>,
    ) -> Result<()> {
        let item = |one: OffsetCommit| {
            let topic = by_name(&one.topic);
            one.into_member_item(topic)
        };
        let offsets = v1::CommitRequest {
            group_id: group.to_owned(),
            member_id: Some(member.member_id.clone().unwrap_or_default()),
            member_epoch: Some(member.epoch),
            items: offsets.into_iter().map(item).collect(),
        };
        self.add_offsets(offsets).await
    }

    async fn add_offsets(&mut self, offsets: v1::CommitRequest) -> Result<()> {
        if offsets.items.is_empty() {
            return Ok(());
        }
        let producer = &*self.producer;
        producer.is_used.store(true, Ordering::Release);
        let request = v1::AddOffsetsRequest {
            transactional_id: producer.id.to_string(),
            producer: Some(identity(producer.epoch)),
            offsets: Some(offsets),
        };
        let asked = producer.client.call("AddOffsets", |connection| {
            let request = request.clone();
            async move { connection.transaction().add_offsets(request).await }
        });
        let answer = asked.await;
        let refused = match &answer {
            Ok(answer) => {
                let mut errors = answer.results.iter().filter_map(|one| one.error.as_ref());
                errors.next().map(|error| ApiError::from_item(error).into())
            }
            Err(error) => Some(error.clone()),
        };
        match refused {
            None => Ok(()),
            Some(error) => {
                // Without them the records must not be committed.
                producer.producer.shared().note_failure(&error);
                Err(error)
            }
        }
    }

    /// Waits until all records are acknowledged, and commits them together with the offsets. Whoever reads committed records can read them then; if a
    /// partition has no leader at that moment, soon after.
    ///
    /// Not cancel-safe: dropped before it completes, the transaction may have been committed or not.
    ///
    /// # Errors
    /// Why a record or the offsets failed: everything is aborted. `INVALID_TRANSACTION_STATE`: the transaction took too long and was aborted.
    /// `PRODUCER_FENCED`: another producer has the transactional id now. [`Error::OutcomeUnknown`]: no broker told how it ended; a group's committed
    /// offsets do.
    pub async fn commit(self) -> Result<()> {
        if let Err(failed) = self.flush().await {
            // Whatever becomes of that, it is not committed.
            let aborted = self.producer.end(false).await;
            return Err(match aborted {
                Err(error) if error.reason() == Some(Reason::ProducerFenced) => error,
                _ => failed,
            });
        }
        let ended = self.producer.end(true).await;
        ended.map_err(
            |error| match error.outcome_unknown() || error.is_retriable() {
                true => Error::OutcomeUnknown {
                    message: format!("no broker reported the transaction's outcome: {error}"),
                },
                false => error,
            },
        )
    }

    /// Gives up all records and offsets.
    ///
    /// Cancel-safe: the next transaction makes sure that this one has ended.
    ///
    /// # Errors
    /// `PRODUCER_FENCED`, and those of every call. Nothing is committed all the same.
    pub async fn abort(self) -> Result<()> {
        self.producer.end(false).await
    }
}
