//! A shard's event loop.

use std::sync::Arc;
use std::time::Instant;

use timberline_replica::{Now, Rejection, Replicas, Settings};
use timberline_storage::ReplicaId;
use timberline_storage::free_memory::{self, RETURN_EVERY};

use super::inbox::Burst;
use super::outside::{Hosted, ShardContext, Waiter};
use super::refused::refused;
use super::{Reply, Work};

/// Work buffers larger than this are not reused by later iterations of the shard loop.
const REUSED_BURST_MAX: usize = 4096;

pub(super) struct Shard {
    replicas: Replicas<ShardContext>,
    outside: ShardContext,
}

impl Shard {
    pub(super) fn new(settings: Settings, outside: ShardContext) -> Shard {
        let at = Instant::now();
        let now = Now {
            began: at,
            at,
            ms: outside.clock.now_ms(),
        };
        Shard {
            replicas: Replicas::new(settings, now),
            outside,
        }
    }

    pub(super) fn run(mut self) {
        let mut burst = Burst::default();
        loop {
            let inbox = Arc::clone(&self.outside.inbox);
            free_memory::return_if_due();
            let tick = self.replicas.next_tick();
            inbox.take(
                &mut burst,
                tick.unwrap_or_else(|| Instant::now() + RETURN_EVERY),
            );
            let at = Instant::now();
            self.replicas.begin(Now {
                began: burst.began.take().unwrap_or(at),
                at,
                ms: self.outside.clock.now_ms(),
            });
            for (replica, _) in burst.durable.drain() {
                self.replicas.touch(replica);
            }
            for (broker, heard) in std::mem::take(&mut burst.alive) {
                for (beats, at) in heard {
                    let alive: Vec<usize> = beats.alive().collect();
                    self.replicas
                        .receive_shard_heartbeats(broker, beats.shards(), alive, at);
                }
            }
            for work in burst.work.drain(..) {
                self.perform(work);
            }
            burst.heartbeats = 0;
            burst.has_capacity = false;
            // Tick only after processing the inbox, which may have held a heartbeat.
            self.replicas.tick(Instant::now(), &mut self.outside);
            while let Some(replica) = self.replicas.next_scheduled() {
                self.replicas.run_iteration(replica, &mut self.outside);
            }
            if let Some(why) = burst.poisoned.take() {
                self.replicas.step_down(&why, &mut self.outside);
            }
            self.send();
            self.outside.wakes.wake();
            if burst.stop {
                self.replicas
                    .reject_all(|| Rejection::Stopping, &mut self.outside);
                self.outside.wakes.wake();
                return;
            }
            if burst.work.capacity() > REUSED_BURST_MAX {
                burst.work = Vec::new();
            }
        }
    }

    fn send(&mut self) {
        let (cluster, number) = (Arc::clone(&self.outside.cluster), self.outside.number);
        for broker in self.replicas.lacking() {
            cluster.send_entries(broker, number, |room| {
                let entries = self.replicas.take_entries(broker, room, &mut self.outside);
                (entries, self.replicas.is_lacking(broker))
            });
        }
        for (broker, messages) in self.replicas.take_messages() {
            cluster.send(broker, messages);
        }
        if self.replicas.take_heartbeat() {
            cluster.shard_heartbeat(number);
        }
        cluster.announce(std::mem::take(&mut self.outside.leaderships));
    }

    /// Sends the response, unless the replica is not on this shard.
    fn reply<T>(
        &self,
        replica: ReplicaId,
        answer: Option<Result<T, Rejection>>,
        reply: Option<Reply<T>>,
    ) {
        let replica = self.replicas.get(replica);
        if let (Some(replica), Some(answer), Some(reply)) = (replica, answer, reply) {
            let partition = &replica.partition().partition;
            let answer = answer.map_err(|why| refused(&self.outside.cluster, partition, why));
            let _ = reply.send(answer);
        }
    }

    fn perform(&mut self, work: Work) {
        let (replicas, outside) = (&mut self.replicas, &mut self.outside);
        match work {
            Work::Batch {
                batch,
                rules,
                mut ticket,
            } => {
                ticket.trace_mut().taken();
                let replica = ticket.partition().replica;
                let waiter = Waiter::Ticket(ticket);
                let written = replicas.write(replica, batch, rules, waiter, outside);
                if let Err(Waiter::Ticket(ticket)) = written {
                    let topic = ticket.partition().topic;
                    let error = timberline_state::metadata::plan::unknown_topic(topic);
                    ticket.complete(Err(Box::new(error)), &outside.metrics, &mut outside.wakes);
                }
            }
            Work::Command {
                replica,
                term,
                payload,
                reply,
            } => replicas.command(replica, term, payload, Waiter::Call(reply), outside),
            Work::Compact {
                replica,
                term,
                decision,
            } => replicas.compact(replica, term, decision, outside),
            Work::Trim {
                replica,
                before,
                reply,
            } => replicas.trim(replica, before, Waiter::Call(reply), outside),
            Work::EndTransaction { marker, partitions } => {
                for (replica, reply) in partitions {
                    replicas.end_transaction(replica, marker, Waiter::Call(reply), outside);
                }
            }
            Work::Messages {
                replica,
                from,
                envelopes,
                ..
            } => replicas.step(replica, from, envelopes, outside),
            Work::Heartbeats {
                from,
                heartbeats: beats,
            } => {
                for (replica, beat) in beats {
                    replicas.step(replica, from, [beat], outside);
                }
            }
            Work::Adopt {
                group,
                partition,
                on_commit,
            } => {
                let hosted = Hosted {
                    partition,
                    on_commit,
                };
                replicas.adopt(*group, hosted);
            }
            Work::Release { replica, then } => {
                replicas.release(replica, outside);
                then();
            }
            Work::ColdDone { replica, node } => replicas.cold_done(replica, node, outside),
            Work::Staged {
                replica,
                from,
                term,
                staged,
            } => replicas.staged(replica, from, term, staged, outside),
            Work::SendGoesOn { replica, node } => replicas.snapshot_progressed(replica, node),
            Work::SendEnded { replica, node } => replicas.send_ended(replica, node, outside),
            Work::Transfer { replica, to, reply } => {
                let handed_over = replicas.transfer(replica, to, outside);
                self.reply(replica, handed_over, reply);
            }
            Work::ChangeMembers {
                replica,
                revision,
                changes,
                reply,
            } => {
                let changed = replicas.change_members(replica, revision, changes, outside);
                self.reply(replica, changed, Some(reply));
            }
            Work::View { replica, reply } => {
                if let Some(view) = replicas.view(replica) {
                    let _ = reply.send(view);
                }
            }
            Work::PeerLost(broker) => replicas.lost(broker),
            Work::PeerReturned(broker) => replicas.returned(broker),
            Work::PeerUnreachable(broker) => replicas.unreachable(broker),
            Work::LoseEnds(why, of_metadata) => replicas.lose_ends(&why, of_metadata),
            Work::MayVote => outside.may_vote = true,
            Work::Resign => replicas.resign(),
            Work::Housekeep(confirmed) => {
                outside.confirmed = confirmed;
                replicas.housekeep(&outside.clock.ages(), outside);
            }
            Work::Ping(turned) => {
                // The caller may have stopped waiting.
                let _ = turned.send(());
            }
            Work::Barrier(done) => drop(done),
        }
    }
}
