//! Snapshot transfer: the leader offers a snapshot, and the follower pulls, stages and installs it.
//!
//! ```text
//! offer ─► manifest ─► piece … piece ─► newer? ─► finish ─► Group::install ─► durable
//! ```
//!
//! The transport is simulated on the faulty network; staging and installation are real. A process
//! may crash at any step. This module has the messages and the leader's side; `pull` has the
//! follower's.

use std::collections::BTreeMap;

use bytes::Bytes;
use timberline_consensus::NodeId;
use timberline_storage::{Error, ReplicaId, Snapshot, SnapshotManifest};

use crate::broker::Running;
use crate::checker::{Check, ensure};
use crate::pull::Pull;
use crate::world::{Event, World};

/// Idle time after which a snapshot transfer is abandoned, in ms.
const IDLE_TIMEOUT_MS: u64 = 1_200;

/// A snapshot transfer message: a follower's request or the leader's response.
#[derive(Clone, Debug)]
pub(crate) struct TransferMessage {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    /// The request number.
    pub(crate) request: u64,
    pub(crate) body: Body,
}

#[derive(Clone, Debug)]
pub(crate) enum Body {
    /// Requests the manifest of the snapshot that ends at this entry, or of a newer snapshot if
    /// `further` is set.
    GetManifest {
        index: u64,
        further: bool,
    },
    /// Requests bytes of a segment in the manifest that was returned for request `of`.
    GetChunk {
        of: u64,
        segment: usize,
        from: u64,
        len: usize,
    },
    /// The snapshot is installed.
    Installed,
    Manifest(Box<SnapshotManifest>),
    Bytes {
        of: u64,
        segment: usize,
        from: u64,
        bytes: Bytes,
    },
    /// The requested snapshot does not exist or is no longer available.
    Unavailable,
}

/// A snapshot that a local leader is sending.
#[derive(Debug)]
struct Send {
    request: u64,
    snapshot: Snapshot,
    used: u64,
}

/// A broker's incoming snapshots by local replica, and its outgoing snapshots by leader and
/// follower.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    pub(crate) pulls: BTreeMap<NodeId, Pull>,
    sends: BTreeMap<(NodeId, NodeId), Send>,
}

impl Transfers {
    /// The number of incoming snapshot transfers in progress.
    pub(crate) fn pulls_in_progress(&self) -> u64 {
        self.pulls
            .values()
            .filter(|pull| pull.is_in_progress())
            .count() as u64
    }

    /// Drops the snapshot transfers of a removed replica.
    pub(crate) fn remove_replica(&mut self, node: NodeId) {
        self.pulls.remove(&node);
        self.sends.retain(|(from, _), _| *from != node);
    }
}

impl World {
    pub(crate) fn ship(&mut self, message: TransferMessage) {
        let location = |node| self.replicas.get(node).map(|location| location.broker);
        if let (Some(from), Some(to)) = (location(&message.from), location(&message.to)) {
            for delay in self.delays(from, to) {
                self.after(delay, Event::Ship(message.clone()));
            }
        }
    }

    pub(crate) fn unpack(&mut self, message: TransferMessage) -> Check {
        let Some(broker) = self
            .replicas
            .get(&message.to)
            .map(|location| location.broker)
        else {
            return Ok(());
        };
        let at = &self.brokers[broker];
        if !at.works() {
            return Ok(());
        }
        if at.paused_until > self.now {
            let until = at.paused_until;
            self.at(until, Event::Ship(message));
            return Ok(());
        }
        let now = self.now;
        let key = (message.from, message.to, message.request);
        self.trace.note(now, key, || message.line());
        match message.body {
            Body::GetManifest { .. } | Body::GetChunk { .. } => {
                let body = self.respond_to_pull(broker, &message)?;
                self.ship(TransferMessage {
                    from: message.to,
                    to: message.from,
                    request: message.request,
                    body,
                });
                self.check_storage(broker)
            }
            Body::Installed => {
                if let Some(running) = &mut self.brokers[broker].running {
                    let sends = &mut running.transfers.sends;
                    sends.remove(&(message.to, message.from));
                }
                Ok(())
            }
            Body::Manifest(_) | Body::Bytes { .. } | Body::Unavailable => {
                self.take(broker, message)
            }
        }
    }

    /// Handles a follower's snapshot request on the leader.
    fn respond_to_pull(&mut self, broker: usize, message: &TransferMessage) -> Check<Body> {
        let (leader, follower, now) = (message.to, message.from, self.now);
        self.drive(broker, leader, |shard, _| {
            shard.snapshot_progressed(ReplicaId(leader), follower);
        })?;
        let at = &mut self.brokers[broker];
        let Some(running) = &mut at.running else {
            return Ok(Body::Unavailable);
        };
        let response = match message.body {
            Body::GetManifest { index, further } => {
                running.begin_send((leader, follower), message.request, index, further, now)
            }
            Body::GetChunk {
                of,
                segment,
                from,
                len,
            } => {
                let send = running.transfers.sends.get_mut(&(leader, follower));
                match send.filter(|send| send.request == of) {
                    None => Ok(Body::Unavailable),
                    Some(send) => {
                        send.used = now;
                        let read = send.snapshot.read(segment, from, len);
                        read.map(|bytes| Body::Bytes {
                            of,
                            segment,
                            from,
                            bytes: bytes.into(),
                        })
                    }
                }
            }
            _ => Ok(Body::Unavailable),
        };
        match response {
            Ok(body) => Ok(body),
            Err(Error::Released { .. } | Error::Refused(_)) => Ok(Body::Unavailable),
            Err(error) => {
                ensure!(
                    at.may_fail(&error),
                    "b{broker} n{leader}: sending a snapshot: {error}"
                );
                Ok(Body::Unavailable)
            }
        }
    }

    /// Drops idle transfers so that the snapshot is offered again.
    pub(crate) fn sweep(&mut self, broker: usize) -> Check {
        let now = self.now;
        let Some(running) = &mut self.brokers[broker].running else {
            return Ok(());
        };
        let sends = &mut running.transfers.sends;
        let silent = sends
            .iter()
            .filter(|(_, send)| send.used + IDLE_TIMEOUT_MS <= now);
        let silent: Vec<_> = silent.map(|(key, _)| *key).collect();
        sends.retain(|key, _| !silent.contains(key));
        for (leader, follower) in silent {
            self.drive(broker, leader, |shard, outside| {
                shard.send_ended(ReplicaId(leader), follower, outside);
            })?;
        }
        Ok(())
    }
}

impl Running {
    /// Takes a snapshot to send. A repeated request gets the same response.
    fn begin_send(
        &mut self,
        key: (NodeId, NodeId),
        request: u64,
        index: u64,
        further: bool,
        now: u64,
    ) -> Result<Body, Error> {
        let sends = &mut self.transfers.sends;
        match sends.get(&key) {
            Some(send) if send.request == request => {
                return Ok(Body::Manifest(Box::new(send.snapshot.manifest().clone())));
            }
            Some(send) if send.request > request => return Ok(Body::Unavailable),
            _ => {}
        }
        let Some(log) = self.store.log(ReplicaId(key.0)) else {
            return Ok(Body::Unavailable);
        };
        let index = match further {
            true => log
                .boundary()
                .map_or(0, |boundary| boundary.index)
                .max(index),
            false => index,
        };
        // A restarted transfer first releases the old snapshot.
        sends.remove(&key);
        let Some(snapshot) = Snapshot::take(&log, index)? else {
            return Ok(Body::Unavailable);
        };
        let manifest = snapshot.manifest().clone();
        let send = Send {
            request,
            snapshot,
            used: now,
        };
        sends.insert(key, send);
        Ok(Body::Manifest(Box::new(manifest)))
    }
}

impl TransferMessage {
    /// Formats the message for the trace.
    fn line(&self) -> String {
        let text = match &self.body {
            Body::Manifest(manifest) => format!("Manifest {:?}", manifest.segments),
            Body::Bytes {
                segment,
                from,
                bytes,
                ..
            } => format!("Bytes of {segment} from {from}, {}", bytes.len()),
            other => format!("{other:?}"),
        };
        format!("n{}→n{} q{} {text}", self.from, self.to, self.request)
    }
}
