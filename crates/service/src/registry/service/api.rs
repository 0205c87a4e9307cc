//! Serves the REST API. A change is appended only at the offset up to which it was planned.

use std::sync::Arc;

use bytes::Bytes;
use timberline_base::api_errors;
use timberline_peer::calls;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{CallRegistryRequest, CallRegistryResponse};
use timberline_record::{BatchBuilder, BatchHeader, BatchOptions, Limits};
use timberline_registry::{Error, Outcome, Record, Request, handle};
use timberline_replica::{WriteOptions, WriteOrigin};
use timberline_replication::ack::Ticket;
use timberline_replication::partition::Partition;
use timberline_replication::shard::Work;
use timberline_state::topic::schemas::{DEFAULT_TOPIC, RegistryRole};
use tokio::sync::oneshot;

use super::{Registry, Rights};
use crate::registry::{Acls, topic};

/// A batch must fit into one response to another broker.
const BATCH_BYTES_MAX: usize = 3 << 20;
const FOLLOWS: &str =
    "This registry follows another one; change that one, or see `timberline registry promote`";

fn parse(call: &CallRegistryRequest) -> Request {
    Request::new(&call.method, &call.target, call.basic_fields)
}

pub(crate) fn is_change(call: &CallRegistryRequest) -> bool {
    call.method != "GET" && parse(call).is_change()
}

fn respond(result: Result<Outcome, Error>) -> CallRegistryResponse {
    let (status, body) = result.map_or_else(
        |error| (error.status(), error.body()),
        |outcome| (200, outcome.body),
    );
    CallRegistryResponse {
        status,
        body: body.into(),
    }
}

fn changed_meanwhile() -> ApiError {
    ApiError::new(Reason::NoLeader, "the schema registry's topic has changed")
}

impl Registry {
    /// # Errors
    /// `NOT_SUPPORTED` if the registry is not enabled. After `NOT_LEADER` or `NO_LEADER`, nothing
    /// has changed. After `TIMEOUT`, the outcome is unknown.
    pub(crate) async fn call(
        &self,
        call: &CallRegistryRequest,
        acls: Acls,
    ) -> Result<CallRegistryResponse, ApiError> {
        let (request, rights) = (parse(call), Rights(acls));
        if request.is_change() {
            return Box::pin(self.change(request, &call.body, rights))
                .await
                .map(respond);
        }
        if request.is_immutable()
            && let Some(known) = self.look_up(&request, &rights).await
        {
            return Ok(respond(Ok(known)));
        }
        Ok(respond(
            Box::pin(self.plan(request, &call.body, rights)).await?.0,
        ))
    }

    /// Serves a known ID without the leader.
    async fn look_up(&self, request: &Request, rights: &Rights) -> Option<Outcome> {
        if request.wants_descriptor() {
            let (request, rights) = (request.clone(), rights.clone());
            return self
                .compute(&self.api_workers, move |view| {
                    handle(&view.state, &rights, &request, &[])
                })
                .await
                .ok()?
                .ok();
        }
        let view = self.view.read().await;
        view.check_complete(self.topic_id()).ok()?;
        handle(&view.state, rights, request, &[]).ok()
    }

    /// Handles a request with the current state. Also returns the topic and offset of that state.
    async fn plan(
        &self,
        request: Request,
        body: &Bytes,
        rights: Rights,
    ) -> Result<(Result<Outcome, Error>, Option<(uuid::Uuid, i64)>), ApiError> {
        self.catch_up().await?;
        self.setup().usable?;
        let (body, earlier) = (body.clone(), self.setup().predecessors);
        self.compute(&self.api_workers, move |view| {
            let request = request.with_highest_id(view.highest_id(earlier));
            (
                handle(&view.state, &rights, &request, &body),
                view.topic.zip(Some(view.position.next_offset)),
            )
        })
        .await
    }

    /// The partition to which changes are appended, if the cluster is the owner.
    ///
    /// # Errors
    /// This broker is not its leader.
    pub(super) fn owned_partition(&self) -> Result<Option<Arc<Partition>>, ApiError> {
        let owned = self.topic().filter(|_| self.role() == RegistryRole::Owner);
        owned
            .map(|topic| self.host.replicas.led_partition(&topic, 0))
            .transpose()
    }

    /// Appends the view's reservation, if it has one. That invalidates any planned change.
    pub(super) async fn reserve_ids(&self, partition: &Arc<Partition>) -> Result<(), ApiError> {
        let view = self.view.read().await;
        view.check_complete(Some(partition.topic))?;
        let (records, offset) = (
            view.reservation(self.setup().predecessors),
            view.position.next_offset,
        );
        drop(view);
        if records.is_empty() {
            Ok(())
        } else {
            self.append(partition, offset, &records).await
        }
    }

    async fn change(
        &self,
        request: Request,
        body: &Bytes,
        rights: Rights,
    ) -> Result<Result<Outcome, Error>, ApiError> {
        let controller = &self.host.controller;
        if self.role() != RegistryRole::Owner {
            controller.await_current_metadata().await?;
        }
        let partition = self.owned_partition()?;
        let _writing = self.writing.lock().await;
        let (outcome, position) = match self.plan(request, body, rights).await? {
            (Ok(outcome), position) if !outcome.records.is_empty() => (outcome, position),
            (unchanged, _) => return Ok(unchanged),
        };
        match (self.role(), partition.zip(position)) {
            (RegistryRole::Owner, Some((partition, (topic, offset))))
                if partition.topic == topic =>
            {
                self.reserve_ids(&partition).await?;
                self.append(&partition, offset, &outcome.records)
                    .await
                    .map(|()| Ok(outcome))
            }
            (RegistryRole::Follower, _) => Ok(Err(Error::not_permitted(FOLLOWS.to_owned()))),
            (RegistryRole::Unspecified, _) if position.is_none() => {
                let created = controller
                    .call(&calls::CREATE_REGISTRY, (), |()| {
                        topic::create(controller, DEFAULT_TOPIC)
                    })
                    .await;
                Err(created
                    .err()
                    .filter(|error| error.reason != Some(Reason::TopicExists))
                    .unwrap_or_else(changed_meanwhile))
            }
            _ => Err(changed_meanwhile()),
        }
    }

    async fn append(
        &self,
        partition: &Arc<Partition>,
        base_offset: i64,
        records: &[Record],
    ) -> Result<(), ApiError> {
        let invalid = |error| api_errors::from_record(&error);
        let limits = Limits {
            max_batch_bytes: BATCH_BYTES_MAX,
            ..Limits::default()
        };
        let mut builder = BatchBuilder::with_options(BatchOptions {
            limits,
            ..BatchOptions::default()
        });
        let now_ms = self.host.replicas.clock.now_ms();
        for Record { key, value } in records {
            builder
                .append(now_ms, Some(key), value.as_deref(), &[])
                .map_err(invalid)?;
        }
        let batch = builder.build(None).map_err(invalid)?;
        let header = BatchHeader {
            base_offset,
            ..*batch.header()
        };
        let batch = batch.with_header(header).map_err(invalid)?;
        let (bytes, (sender, outcome)) = (batch.bytes().len() as u64, oneshot::channel());
        let ticket = Ticket::for_call(
            sender,
            self.host.budget.reserve(partition, bytes)?,
            bytes,
            records.len() as u64,
        );
        let rules = WriteOptions {
            origin: WriteOrigin::Copy,
            ..WriteOptions::default()
        };
        self.host.replicas.shards.submit(
            partition.replica,
            Work::Batch {
                batch: batch.clone(),
                rules,
                ticket,
            },
        );
        let outcome = outcome
            .await
            .unwrap_or_else(|_| Err(Box::new(api_errors::draining())));
        if outcome.is_ok() {
            self.apply_own(partition.topic, &batch);
        }
        outcome.map(drop).map_err(|error| match error.reason {
            Some(Reason::OffsetMismatch) => changed_meanwhile(),
            Some(Reason::StorageFull | Reason::ClusterReadOnly) => *error,
            _ => ApiError::new(
                Reason::Timeout,
                format!("the change may or may not take effect: {}", error.message),
            ),
        })
    }
}
