//! The follower's side of a snapshot transfer. It sends one request at a time with retries, stages
//! the data and installs it. An aborted pull may keep its data for the next offer.

use std::sync::Arc;

use timberline_consensus::NodeId;
use timberline_replica::OfferedSnapshot;
use timberline_storage::{Error, Install, RaftLog, ReplicaId, SnapshotManifest};

use crate::checker::{Check, ensure};
use crate::transfer::{Body, TransferMessage};
use crate::world::{Event, World};

/// Request timeout in ms.
const REQUEST_TIMEOUT_MS: u64 = 150;
/// Maximum consecutive timeouts.
const TIMEOUTS_MAX: u32 = 6;
/// A snapshot that a local replica is pulling.
#[derive(Debug)]
pub(crate) struct Pull {
    /// The leader that offered the snapshot. The next fields are the leader's term and the
    /// snapshot's last index.
    from: NodeId,
    term: u64,
    index: u64,
    install: Option<Install>,
    /// The number of the request that returned the snapshot manifest, or 0 if there is none.
    manifest_request: u64,
    /// Identifies the response or disk operation that the snapshot transfer is waiting for. 0 means
    /// that the transfer was abandoned and may resume at the next offer.
    step: u64,
    responded: bool,
    /// Number of consecutive request timeouts.
    timeouts: u32,
    /// Whether the snapshot's files, checkpoint table row and directory are durable.
    finished: bool,
    /// Whether the follower requests a newer snapshot before installing this one.
    requests_newer: bool,
    went_further: bool,
}

impl World {
    fn pull(&mut self, broker: usize, node: NodeId) -> Option<&mut Pull> {
        let running = self.brokers[broker].running.as_mut()?;
        running.transfers.pulls.get_mut(&node)
    }

    /// Handles a leader's snapshot offer. Only one is processed at a time.
    pub(crate) fn offered(&mut self, broker: usize, offered: OfferedSnapshot) -> Check {
        let (node, index) = (offered.node, offered.mark.index);
        let (resumes, requests_newer) = (self.rng.chance(70), self.rng.chance(30));
        let Some(running) = &mut self.brokers[broker].running else {
            return Ok(());
        };
        let before = running.transfers.pulls.remove(&node);
        let install = before.and_then(|pull| pull.install).filter(|_| resumes);
        self.stats.snapshots_resumed += u64::from(install.is_some());
        let pull = Pull {
            from: offered.from,
            term: offered.term,
            index,
            install,
            manifest_request: 0,
            step: 0,
            responded: false,
            timeouts: 0,
            finished: false,
            requests_newer,
            went_further: false,
        };
        running.transfers.pulls.insert(node, pull);
        self.advance_pull(broker, node)
    }

    /// Whether the installed snapshot ends after the offered one.
    pub(crate) fn went_further(&mut self, broker: usize, node: NodeId) -> bool {
        self.pull(broker, node)
            .is_some_and(|pull| pull.went_further)
    }

    /// Handles a timeout or a completed disk operation during a snapshot transfer.
    pub(crate) fn step_pull(&mut self, broker: usize, node: NodeId, step: u64) -> Check {
        let Some(pull) = self.pull(broker, node).filter(|pull| pull.step == step) else {
            return Ok(());
        };
        if !pull.responded {
            pull.timeouts += 1;
            if pull.requests_newer && pull.is_whole() {
                // Continue without a newer snapshot.
                pull.requests_newer = false;
            } else if pull.timeouts > TIMEOUTS_MAX {
                return self.abandon_pull(broker, node, "nobody answers");
            }
        }
        self.advance_pull(broker, node)
    }

    /// Performs the next step of an incoming snapshot transfer.
    fn advance_pull(&mut self, broker: usize, node: NodeId) -> Check {
        let (any, any_range) = (self.rng.below(1 << 20), self.rng.below(1 << 20));
        let len = self.rng.pick(&[700, 9_000, 64 << 10]);
        let Some(pull) = self.pull(broker, node) else {
            return Ok(());
        };
        let index = pull.index;
        let Some(install) = pull.install.as_ref().filter(|_| pull.manifest_request > 0) else {
            let further = false;
            return self.send_pull_request(broker, node, Body::GetManifest { index, further });
        };
        let missing: Vec<_> = install
            .missing()
            .into_iter()
            .flat_map(|lack| lack.ranges.into_iter().map(move |r| (lack.segment, r)))
            .collect();
        if !missing.is_empty() {
            let (segment, range) = &missing[any as usize % missing.len()];
            let middle = range.start + any_range % (range.end - range.start);
            let from = if any % 8 == 0 { middle } else { range.start };
            let piece = Body::GetChunk {
                of: pull.manifest_request,
                segment: *segment,
                from,
                len: len.min((range.end - from) as usize),
            };
            return self.send_pull_request(broker, node, piece);
        }
        if pull.requests_newer {
            let further = true;
            return self.send_pull_request(broker, node, Body::GetManifest { index, further });
        }
        self.finish(broker, node)
    }

    fn send_pull_request(&mut self, broker: usize, node: NodeId, body: Body) -> Check {
        let request = self.wait_for(broker, node, false, REQUEST_TIMEOUT_MS);
        if let Some(pull) = self.pull(broker, node) {
            let to = pull.from;
            self.ship(TransferMessage {
                from: node,
                to,
                request,
                body,
            });
        }
        Ok(())
    }

    /// Makes the snapshot transfer wait `ms` for a response or a local disk operation.
    fn wait_for(&mut self, broker: usize, node: NodeId, responded: bool, ms: u64) -> u64 {
        self.steps += 1;
        let step = self.steps;
        if let Some(pull) = self.pull(broker, node) {
            (pull.step, pull.responded) = (step, responded);
        }
        let life = self.brokers[broker].incarnation;
        self.after(ms, Event::Pull(broker, life, node, step));
        step
    }

    /// Abandons an incoming snapshot transfer. Staged data is deleted or kept for the next offer.
    fn abandon_pull(&mut self, broker: usize, node: NodeId, reason: &str) -> Check {
        self.stats.snapshots_interrupted += 1;
        let now = self.now;
        self.trace.note(now, ("gives up", node), || {
            format!("  n{node} gives its snapshot up: {reason}")
        });
        let keeps = self.rng.chance(50);
        if let Some(running) = &mut self.brokers[broker].running {
            match running.transfers.pulls.get_mut(&node) {
                Some(pull) if keeps => pull.step = 0,
                _ => drop(running.transfers.pulls.remove(&node)),
            }
        }
        self.drive(broker, node, |shard, outside| {
            shard.staged(ReplicaId(node), 0, 0, None, outside);
        })?;
        Ok(())
    }

    /// Abandons the transfer if the receiver had a disk error or the snapshot is obsolete.
    fn handle_pull_error(
        &mut self,
        broker: usize,
        node: NodeId,
        operation: &str,
        error: &Error,
    ) -> Check {
        let at = &self.brokers[broker];
        ensure!(
            at.may_fail(error) || matches!(error, Error::Refused(_)),
            "b{broker} n{node}: {operation} a snapshot: {error}"
        );
        self.abandon_pull(broker, node, &error.to_string())?;
        self.check_storage(broker)
    }

    /// Finalizes a fully staged snapshot and installs it as the log. The disk may fail at any step.
    fn finish(&mut self, broker: usize, node: NodeId) -> Check {
        if !self.calm && self.rng.chance(self.profile.disk_failure_chance) {
            let ops = self.rng.below(40);
            self.stats.fuses += 1;
            self.brokers[broker].disk.crash_after(ops);
        }
        let delay = self.sync_ms(broker);
        let Some(running) = &mut self.brokers[broker].running else {
            return Ok(());
        };
        let Some(pull) = running.transfers.pulls.get_mut(&node) else {
            return Ok(());
        };
        if !pull.finished {
            let Some(install) = &mut pull.install else {
                return Ok(());
            };
            if let Err(error) = install.finish() {
                return self.handle_pull_error(broker, node, "finishing", &error);
            }
            pull.finished = true;
            self.wait_for(broker, node, true, delay);
            return self.check_storage(broker);
        }
        self.install(broker, node)
    }

    fn install(&mut self, broker: usize, node: NodeId) -> Check {
        let Some(pull) = self.pull(broker, node) else {
            return Ok(());
        };
        let (from, term) = (pull.from, pull.term);
        let Some(install) = pull.install.take() else {
            return Ok(());
        };
        let end = install.end().0;
        let in_vain = self.stats.snapshots_in_vain;
        self.drive(broker, node, |shard, outside| {
            let staged = Some(Box::new(install));
            shard.staged(ReplicaId(node), from, term, staged, outside);
        })?;
        let installed = self.stats.snapshots_in_vain == in_vain;
        let now = self.now;
        self.trace.note(now, ("install", node, end, installed), || {
            format!(
                "  n{node} installs up to {end}, offered by n{from} in term {term}: {installed}"
            )
        });
        if installed {
            self.stats.snapshots_installed += 1;
            if let Some(location) = self.replicas.get_mut(&node) {
                location.installed = end;
            }
        }
        if let Some(running) = &mut self.brokers[broker].running {
            running.transfers.pulls.remove(&node);
        }
        self.ship(TransferMessage {
            from: node,
            to: from,
            request: 0,
            body: Body::Installed,
        });
        self.check_storage(broker)
    }

    /// Handles a response from the snapshot's sender. Late responses are usable if they match the
    /// manifest.
    pub(crate) fn take(&mut self, broker: usize, parcel: TransferMessage) -> Check {
        let (node, request, delay) = (parcel.to, parcel.request, self.sync_ms(broker));
        let Some(running) = &mut self.brokers[broker].running else {
            return Ok(());
        };
        let Some(log) = running.store.log(ReplicaId(node)) else {
            return Ok(());
        };
        let Some(pull) = running.transfers.pulls.get_mut(&node) else {
            return Ok(());
        };
        let is_awaited = pull.step == request && !pull.responded;
        if is_awaited {
            pull.timeouts = 0;
        }
        let taken = match parcel.body {
            Body::Manifest(manifest) if is_awaited => pull.adopt(&log, request, *manifest),
            Body::Bytes {
                of,
                segment,
                from,
                bytes,
            } if pull.manifest_request == of => match &mut pull.install {
                Some(install) => install.write(segment, from, &bytes),
                None => Ok(()),
            },
            Body::Unavailable if is_awaited && pull.requests_newer && pull.is_whole() => {
                pull.requests_newer = false;
                Ok(())
            }
            Body::Unavailable if is_awaited => {
                return self.abandon_pull(broker, node, "it is gone");
            }
            _ => return Ok(()),
        };
        if let Err(error) = taken {
            return self.handle_pull_error(broker, node, "taking in", &error);
        }
        if is_awaited {
            self.wait_for(broker, node, true, delay);
        }
        self.check_storage(broker)
    }
}

impl Pull {
    pub(crate) fn is_in_progress(&self) -> bool {
        self.step > 0
    }

    fn is_whole(&self) -> bool {
        let install = self.install.as_ref().filter(|_| self.manifest_request > 0);
        install.is_some_and(|install| install.missing().is_empty())
    }

    /// Starts or resumes installing a snapshot from its manifest, which may be the first received,
    /// come from another sender, or end at a later index.
    fn adopt(
        &mut self,
        log: &Arc<RaftLog>,
        request: u64,
        manifest: SnapshotManifest,
    ) -> Result<(), Error> {
        let end = manifest.last().index;
        if self.is_whole() {
            self.requests_newer = false;
            self.went_further |= end > self.index;
        }
        let install = match self.install.take() {
            Some(mut install) => install.resume(manifest).map(|()| install),
            None => Install::begin(log, manifest),
        };
        self.install = Some(install?);
        (self.index, self.manifest_request, self.finished) = (end, request, false);
        Ok(())
    }
}
