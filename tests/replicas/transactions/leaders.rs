//! Simulated partition leaders, which register with the coordinator before a transaction's first
//! batch and write transaction markers.

use std::sync::Arc;

use timberline_consensus::NodeId;
use timberline_record::Batch;
use timberline_replica::{WriteOptions, WriteOrigin};
use timberline_state::transactions::api::{
    Identity, Input, Participant, TransactionRejection, TransactionResponse,
};
use timberline_storage::{Marker, ReplicaId};

use super::{Caller, DriverBug, Step};
use crate::checker::Check;
use crate::host::{Waiter, Waiting};
use crate::world::{Event, World};

/// A client's batch on its way to a leader.
#[derive(Clone, Debug)]
pub(crate) struct Sent {
    pub(super) client: usize,
    pub(super) name: Arc<str>,
    pub(super) group: usize,
    pub(super) value: u64,
    pub(super) batch: Batch,
    pub(super) broker: usize,
    pub(super) incarnation: u64,
    pub(super) node: NodeId,
}

/// A request to a partition leader to write a transaction marker.
#[derive(Clone, Debug)]
pub(crate) struct MarkerRequest {
    pub(super) name: Arc<str>,
    pub(super) participant: Participant,
    pub(super) marker: Marker,
    pub(super) broker: usize,
    pub(super) incarnation: u64,
    pub(super) node: NodeId,
}

impl World {
    pub(super) fn group_of(&self, part: &Participant) -> Option<usize> {
        let Participant::Records(topic, partition) = *part else {
            return None;
        };
        let spec = (topic, partition as u32);
        self.groups.iter().position(|table| table.spec == spec)
    }

    /// Returns a producer's open transaction on this replica and the number of its last ended
    /// transaction, or `None` if the replica is not the leader.
    fn known_at(&self, broker: usize, node: NodeId, producer: i64) -> Option<(Option<i16>, i32)> {
        let running = self.brokers[broker].running.as_ref();
        let part = running.filter(|running| !running.poisoned)?.group(node)?;
        let known = part.log().transaction_of(producer);
        part.is_leader().then_some((known.open_epoch, known.ended))
    }

    /// Handles a transactional batch on the leader. The transaction number `number` is set once the
    /// coordinator has admitted the batch.
    pub(super) fn take_batch(&mut self, sent: Sent, number: Option<i32>) -> Check {
        let at = &self.brokers[sent.broker];
        if at.incarnation != sent.incarnation {
            return Ok(());
        }
        if at.paused_until > self.now && number.is_none() {
            let until = at.paused_until;
            self.at(until, Event::Transactions(Step::Batch(sent)));
            return Ok(());
        }
        let header = *sent.batch.header();
        let Some((open, ended)) = self.known_at(sent.broker, sent.node, header.producer_id) else {
            return Ok(());
        };
        let number = match number {
            Some(number) => number,
            None if open == Some(header.producer_epoch) => ended,
            None if self.has_driver_bug(DriverBug::SkipPermit) => i32::MAX,
            None => return self.register_participant(sent),
        };
        let options = WriteOptions {
            origin: WriteOrigin::InTransaction(number),
            ..WriteOptions::default()
        };
        let waiter = Waiter::Transactional {
            client: sent.client,
            value: sent.value,
        };
        self.write(sent.broker, sent.node, sent.batch, options, waiter)
    }

    fn register_participant(&mut self, sent: Sent) -> Check {
        let (topic, partition) = self.groups[sent.group].spec;
        let header = *sent.batch.header();
        let name = Arc::clone(&sent.name);
        let key = self.transactions.key();
        let begins = !self.transactions.clients[sent.client].is_old;
        self.transactions.held.insert(key, sent);
        self.transmit(true, || {
            let input = Input::Register {
                call: 0,
                name: Arc::clone(&name),
                producer: Identity {
                    id: header.producer_id,
                    epoch: header.producer_epoch,
                },
                participants: vec![Participant::Records(topic, partition as i32)],
                may_add: begins,
            };
            Step::Request(Caller::Leader(key), input)
        });
        Ok(())
    }

    pub(super) fn receive_coordinator_response(
        &mut self,
        caller: Caller,
        response: TransactionResponse,
    ) -> Check {
        let key = match caller {
            Caller::Client(client, call) => {
                return self.receive_client_response(client, call, response);
            }
            Caller::Leader(key) => key,
            Caller::Internal => return Ok(()),
        };
        // Only the first response counts.
        let Some(sent) = self.transactions.held.remove(&key) else {
            return Ok(());
        };
        match response {
            TransactionResponse::Number(number) => self.take_batch(sent, Some(number)),
            TransactionResponse::Rejected(
                TransactionRejection::Concurrent | TransactionRejection::NotRegistered,
            ) => {
                self.handle_transactional_batch_response(sent.client, sent.value, false);
                Ok(())
            }
            TransactionResponse::Rejected(_) => {
                self.transaction_is_over(&sent);
                Ok(())
            }
            response => Err(format!("a leader is told {response:?}")),
        }
    }

    pub(super) fn handle_marker_request(&mut self, request: MarkerRequest) -> Check {
        let at = &self.brokers[request.broker];
        if at.incarnation != request.incarnation {
            return Ok(());
        }
        if at.paused_until > self.now {
            let until = at.paused_until;
            self.at(until, Event::Transactions(Step::End(request)));
            return Ok(());
        }
        let producer = request.marker.producer_id;
        let Some((_, ended)) = self.known_at(request.broker, request.node, producer) else {
            return Ok(());
        };
        let mut marker = request.marker;
        if self.has_driver_bug(DriverBug::ForgetNumber) {
            marker.number = ended + 1;
        }
        let (broker, node) = (request.broker, request.node);
        let key = self.transactions.key();
        self.transactions.pending_markers.insert(key, request);
        let waiting = Waiting {
            waiter: Waiter::Marker(key),
            stamp: None,
            crc: None,
        };
        self.drive(broker, node, |shard, outside| {
            shard.end_transaction(ReplicaId(node), marker, waiting, outside);
        })?;
        self.check_storage(broker)
    }

    /// Handles a marker that is committed or has an unknown outcome.
    pub(crate) fn handle_marker_response(&mut self, key: u64, is_written: bool) {
        let request = self.transactions.pending_markers.remove(&key);
        let Some(request) = request.filter(|_| is_written) else {
            return;
        };
        self.transmit(true, || {
            let input = Input::Ended {
                name: Arc::clone(&request.name),
                number: request.marker.number,
                participants: vec![request.participant],
            };
            Step::Request(Caller::Internal, input)
        });
    }
}
