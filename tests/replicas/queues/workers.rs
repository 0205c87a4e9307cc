//! Workers that fetch and acknowledge, and that also hang, die, and acknowledge twice, late or for
//! records that they never held.

use std::ops::Range;

use timberline_state::queues::delivery::{
    Fetch, FinalAttempts, Holder, Outcome, Parting, WorkerId,
};

use super::checker::Acknowledgement;
use super::leader::Cache;
use super::{LOCK_MS, World};
use crate::checker::Check;

#[derive(Default)]
pub(super) struct Worker {
    /// The index of a leader, and the worker's ID there.
    session: Option<(usize, WorkerId)>,
    held: Vec<i64>,
    hangs_until_ms: u64,
}

impl World {
    pub(super) fn step_worker(&mut self) -> Check {
        let index = self.rng.below(self.workers.len() as u64) as usize;
        let mut worker = std::mem::take(&mut self.workers[index]);
        let is_serving = |(leader, _): &(usize, WorkerId)| self.leaders[*leader].is_some();
        let result = match worker.session.filter(is_serving) {
            _ if self.mono_ms < worker.hangs_until_ms => Ok(()),
            None => {
                worker = self.connect();
                Ok(())
            }
            Some(session) => match self.rng.weighted(&[60, 130, 1, 4]) {
                0 => self.fetch(&mut worker, session),
                1 => self.acknowledge(&mut worker, session),
                2 if self.fault(50) => {
                    worker.hangs_until_ms = self.mono_ms + self.rng.below(2 * LOCK_MS);
                    Ok(())
                }
                3 if self.fault(30) => {
                    worker.session = None;
                    self.disconnect(session);
                    Ok(())
                }
                _ => Ok(()),
            },
        };
        self.workers[index] = worker;
        result
    }

    fn connect(&mut self) -> Worker {
        let (running, id) = (self.running_leaders(), self.fresh_id());
        let index = (!running.is_empty()).then(|| self.rng.pick(&running));
        let session = index.and_then(|index| {
            self.leaders[index].as_mut()?.delivery.as_mut()?.attach(id);
            Some((index, id))
        });
        Worker {
            session,
            ..Worker::default()
        }
    }

    fn disconnect(&mut self, (index, id): (usize, WorkerId)) {
        let (now, parting) = (self.now(), [Parting::Closed, Parting::Disconnected]);
        if let Some(leader) = &mut self.leaders[index]
            && let Some(delivery) = &mut leader.delivery
        {
            delivery.detach(now, id, self.rng.pick(&parting));
            self.checker.disconnected(id);
        }
    }

    fn fetch(&mut self, worker: &mut Worker, (index, id): (usize, WorkerId)) -> Check {
        let now = self.now();
        let mut fetch = Fetch {
            worker: id,
            token: self.rng.next(),
            max_records: self.rng.within(1, 8) as i64,
            completes_batches: worker.held.len() % 2 == 1,
            final_attempts: self.rng.pick(&[
                FinalAttempts::Stop,
                FinalAttempts::Skip,
                FinalAttempts::Mix,
                FinalAttempts::Isolate,
            ]),
        };
        let Some(leader) = &mut self.leaders[index] else {
            return Ok(());
        };
        let Some(delivery) = &mut leader.delivery else {
            return Ok(());
        };
        if fetch.final_attempts == FinalAttempts::Isolate && delivery.holdings(id).records > 0 {
            fetch.final_attempts = FinalAttempts::Stop;
        }
        if delivery.holdings(id).has_isolated_attempt && self.rng.chance(90) {
            return Ok(());
        }
        delivery.end_isolation(id);
        // The response may be full before the record limit is reached.
        let mut room = self.rng.within(1, 10) as i64;
        let admit = |offsets: Range<i64>| {
            let end = offsets.end.min(offsets.start + room);
            room -= end - offsets.start;
            end
        };
        let cache = Cache(&self.log[..delivery.end() as usize], &leader.spans);
        for range in delivery.acquire(now, fetch, &cache, admit).ranges {
            for offset in range.offsets {
                let log = (self.log.as_slice(), self.log_start);
                (self.checker).delivered(now, leader.load, id, (offset, range.attempt), log)?;
                worker.held.push(offset);
            }
        }
        Ok(())
    }

    fn acknowledge(&mut self, worker: &mut Worker, (index, id): (usize, WorkerId)) -> Check {
        let outcome = match self.rng.weighted(&[65, 18, 4, 7, 6]) {
            0 => Outcome::Accept,
            1 => Outcome::Release(None),
            2 => Outcome::Release(Some(self.rng.below(700) as u32)),
            3 => Outcome::reject("invalid"),
            _ => Outcome::Renew,
        };
        let offset = if self.fault(3) {
            let others = self.workers.iter().flat_map(|other| &other.held);
            let foreign = others.copied().next().filter(|_| self.rng.chance(50));
            foreign.unwrap_or_else(|| self.rng.below(self.log.len() as u64 + 5) as i64)
        } else if worker.held.is_empty() {
            return Ok(());
        } else {
            let at = self.rng.below(worker.held.len() as u64) as usize;
            match outcome == Outcome::Renew || self.fault(3) {
                true => worker.held[at],
                false => worker.held.swap_remove(at),
            }
        };
        let now = self.now();
        let Some(leader) = &mut self.leaders[index] else {
            return Ok(());
        };
        let Some(delivery) = &mut leader.delivery else {
            return Ok(());
        };
        let one = [(offset..offset + 1, outcome.clone())];
        let is_applied = delivery.acknowledge(now, Holder::Worker(id), &one).is_ok();
        let sent = Acknowledgement::new(leader.load, id, offset, outcome);
        if let Some(applied) = self.checker.acknowledged(now, sent, is_applied)? {
            leader.unconfirmed.push((delivery.barrier(), applied));
        }
        Ok(())
    }
}
