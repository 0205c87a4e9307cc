//! Restore points during the faults of `tiering`, with transactions, compaction and trims.
//!
//! The barrier, packs, points, expiry and reads are the real `tier` code. The delivery of messages
//! and the confirmation of leadership are modeled. `restore` checks each point before it expires.

use std::collections::BTreeMap;
use std::ops::Range;
use std::task::{Context, Poll, Waker};

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use timberline_consensus::NodeId;
use timberline_state::transactions::api::Participant;
use timberline_storage::RaftLog;
use timberline_tier::backup::{
    Archive, Barrier, Cut, PackRef, Pause, PointId, PointInfo, Resumed, Retained,
};
use timberline_tier::bugs::Bug;
use timberline_tier::{Horizon, Remote, Result};

use super::{TierEvent, bug, run};
use crate::checker::Check;
use crate::world::{self, Event, InjectedBug, Settings, World};

const PAUSE_TIMEOUT_MS: u64 = 20;
const STALL_MS: u64 = 1_200;
/// The number of points that are retained without a pin.
const POINTS_RETAINED: usize = 3;
/// The metadata never changes here.
const REVISION: u64 = 1;
/// The default number of seeds.
const SEEDS: u64 = 12;
/// The search for an injected bug starts at a seed that once found it. Any change of the requests
/// changes the histories, so the search may have to continue.
const BUG_SEEDS_MAX: usize = 1000;

/// A message of the attempt with this nonce.
#[derive(Debug)]
pub(crate) enum Message {
    Pause(usize),
    Paused(usize),
    Resume(usize),
}

/// What a restore of a point must return.
#[derive(Clone, Default)]
pub(super) struct Moment {
    pub(super) id: PointId,
    is_pinned: bool,
    /// Each group's committed offsets while all brokers were paused.
    pub(super) offsets: Vec<Range<i64>>,
    /// The participants of the transactions that the coordinator had decided to commit.
    pub(super) committing: Vec<(i64, Participant)>,
}

/// A broker's state in an attempt.
struct Member {
    incarnation: u64,
    pause: Pause,
    paused_until: u64,
}

struct Attempt {
    moment: Moment,
    /// Its logs are identified by their groups.
    barrier: Barrier<usize>,
    brokers: BTreeMap<usize, Member>,
    cuts: Vec<(NodeId, Cut)>,
    saving: Option<BoxFuture<'static, Result<Vec<PackRef>>>>,
}

#[derive(Default)]
pub(super) struct Backup {
    attempt: Option<Attempt>,
    points: Vec<Moment>,
    /// The packs of the last point.
    previous: Vec<PackRef>,
    retained: Option<Retained>,
    /// The offsets below which each group's leader uploads even the active segment.
    pub(super) wanted_below: BTreeMap<usize, i64>,
    /// The committed values of each restored point, by group.
    pub(super) restored: Vec<BTreeMap<u32, Vec<u64>>>,
}

impl World {
    /// What a sweep of the log must keep. All points have expired once the faults are over.
    pub(super) fn horizon(&self, log: &RaftLog) -> Option<Horizon> {
        let backup = &self.tiering.backup;
        let has_points = self.settings.backup && !(self.calm && backup.points.is_empty());
        match has_points {
            true => backup.retained.as_ref()?.horizon(log.spec().topic, log),
            false => Some(Horizon::of(log)),
        }
    }

    fn send_backup(&mut self, nonce: u64, message: Message) {
        let rng = &mut self.tiering.rng;
        let longest = if rng.chance(3) { 600 } else { 5 };
        let event = Event::Tier(TierEvent::Backup(nonce, message));
        let delay = rng.below(longest);
        self.after(delay, event);
    }

    pub(super) fn poll_backup(&mut self) -> Check {
        if self.calm {
            self.tiering.backup.attempt = None;
            let points = std::mem::take(&mut self.tiering.backup.points);
            return points.iter().try_for_each(|point| self.restore(point));
        }
        let Some(mut attempt) = self.tiering.backup.attempt.take() else {
            if self.tiering.rng.chance(15) {
                self.begin_attempt();
            }
            return Ok(());
        };
        let is_alive = |(broker, member): (&usize, &Member)| {
            let broker = &self.brokers[*broker];
            broker.works() && broker.incarnation == member.incarnation
        };
        if !attempt.brokers.iter().all(is_alive) {
            return Ok(());
        }
        let context = &mut Context::from_waker(Waker::noop());
        let saved = attempt.saving.as_mut().map(|task| task.poll_unpin(context));
        for broker in attempt.brokers.keys() {
            self.check_storage(*broker)?;
        }
        match saved {
            None | Some(Poll::Pending) => self.tiering.backup.attempt = Some(attempt),
            Some(Poll::Ready(Err(_))) => self.tiering.count("failed saves"),
            Some(Poll::Ready(Ok(packs))) => {
                self.tiering.backup.previous = packs;
                self.add_point(attempt.moment)?;
            }
        }
        Ok(())
    }

    fn begin_attempt(&mut self) {
        let last = self.tiering.backup.points.last();
        let moment = Moment {
            id: PointId {
                number: last.map_or(1, |last| last.id.number + 1),
                time_ms: self.now as i64,
                nonce: self.tiering.rng.next(),
            },
            is_pinned: self.tiering.rng.chance(15),
            ..Moment::default()
        };
        let (groups, bug) = (0..self.groups.len(), bug(&self.settings));
        let leaders: Vec<_> = groups
            .clone()
            .filter_map(|group| self.leader(group))
            .collect();
        let members = leaders.into_iter().map(|(broker, _)| {
            let member = Member {
                incarnation: self.brokers[broker].incarnation,
                pause: Pause::new(bug),
                paused_until: 0,
            };
            (broker, member)
        });
        let brokers: BTreeMap<_, _> = members.collect();
        for broker in brokers.keys() {
            self.send_backup(moment.id.nonce, Message::Pause(*broker));
        }
        let ids = brokers.keys().map(|broker| *broker as i32).collect();
        self.tiering.backup.attempt = (!brokers.is_empty()).then(|| Attempt {
            moment,
            barrier: Barrier::new(ids, groups.collect(), REVISION, bug),
            brokers,
            cuts: Vec::new(),
            saving: None,
        });
    }

    pub(super) fn receive_backup(&mut self, nonce: u64, message: Message) {
        let attempt = &mut self.tiering.backup.attempt;
        let Some(mut attempt) = attempt.take_if(|attempt| attempt.moment.id.nonce == nonce) else {
            return;
        };
        self.trace.note(self.now, ("backup", nonce), || {
            format!("backup: {message:?}")
        });
        let goes_on = match message {
            Message::Pause(broker) => self.pause_and_cut(broker, &mut attempt),
            Message::Paused(broker) => {
                if let Some(brokers) = attempt.barrier.paused(broker as i32, Ok(())) {
                    self.all_paused(&mut attempt, brokers);
                }
                true
            }
            Message::Resume(broker) => {
                let response = self.resume(broker, &mut attempt);
                let outcome = attempt.barrier.resumed(broker as i32, Ok(response));
                outcome.is_none_or(|outcome| outcome.is_ok_and(|at| self.save(&mut attempt, &at)))
            }
        };
        self.tiering.backup.attempt = goes_on.then_some(attempt);
    }

    fn pause_and_cut(&mut self, broker: usize, attempt: &mut Attempt) -> bool {
        let (bucket, until) = (
            self.tiering.bucket(&self.settings),
            self.now + PAUSE_TIMEOUT_MS,
        );
        // Sometimes the broker stalls as the request arrives, and others may be elected meanwhile.
        if self.tiering.rng.chance(2) {
            let at = &mut self.brokers[broker];
            at.paused_until = at.paused_until.max(self.now + STALL_MS);
        }
        let at = &self.brokers[broker];
        if at.paused_until > self.now {
            let again = TierEvent::Backup(attempt.moment.id.nonce, Message::Pause(broker));
            self.at(at.paused_until, Event::Tier(again));
            return true;
        }
        let Some(running) = &at.running else {
            return false;
        };
        for node in running.nodes() {
            // A real shard pauses only after the iteration that applies a leader's first commit.
            let leader = running.group(node).filter(|group| {
                let log = group.log();
                group.is_caught_up() && log.term_at(log.commit_index()) == Some(group.term())
            });
            if let Some(group) = leader {
                let cut = Cut {
                    remote: Remote::new(&bucket, group.log()),
                    term: group.term(),
                    bounds: group.log().records().bounds(),
                    is_state_log: false,
                };
                attempt.cuts.push((node, cut));
            }
        }
        // The pause always lasts until its timeout, because deferred events cannot be moved back.
        let member = attempt.brokers.get_mut(&broker).expect("it takes part");
        if member.pause.holds() {
            (self.brokers[broker].paused_until, member.paused_until) = (until, until);
        }
        self.send_backup(attempt.moment.id.nonce, Message::Paused(broker));
        true
    }

    fn all_paused(&mut self, attempt: &mut Attempt, brokers: Vec<i32>) {
        for group in 0..self.groups.len() {
            let history = self.checker.history(group);
            (attempt.moment.offsets).push(history.log_start()..history.end_offset());
        }
        attempt.moment.committing = self.committing();
        for broker in brokers {
            self.send_backup(attempt.moment.id.nonce, Message::Resume(broker as usize));
        }
    }

    fn resume(&mut self, broker: usize, attempt: &mut Attempt) -> Resumed<usize> {
        let member = attempt.brokers.get_mut(&broker).expect("it takes part");
        let (pause, until) = (&mut member.pause, member.paused_until);
        if self.now >= until || self.brokers[broker].paused_until < until {
            pause.time_out();
        }
        let (timed_out, mut logs) = (!pause.release(), Vec::new());
        if timed_out {
            self.tiering.count("pauses that timed out");
        }
        attempt.cuts.retain(|(node, cut)| {
            let Some(location) = self.replicas.get(node).filter(|at| at.broker == broker) else {
                return true;
            };
            let is_deposed = self.checker.has_leader_after(location.group, cut.term);
            let is_valid = pause.is_cut_valid(cut.term, (!is_deposed).then_some(cut.term));
            logs.extend(is_valid.then_some(location.group));
            is_valid
        });
        Resumed {
            timed_out,
            logs,
            revision: Some(REVISION),
        }
    }

    fn save(&mut self, attempt: &mut Attempt, brokers: &[i32]) -> bool {
        // A replica may have been removed since its cut.
        if (attempt.cuts.iter()).any(|(node, _)| !self.replicas.contains_key(node)) {
            return false;
        }
        let mut by_broker: BTreeMap<_, _> = brokers.iter().map(|at| (*at, Vec::new())).collect();
        for (node, cut) in &attempt.cuts {
            let location = self.replicas[node];
            let cuts = by_broker.get_mut(&(location.broker as i32));
            cuts.expect("it has reported the cut").push(cut.clone());
            if self.tiering.rng.chance(30) {
                (self.tiering.backup.wanted_below).insert(location.group, cut.bounds.stable);
            }
        }
        let archive = Archive::own(&self.tiering.bucket(&self.settings));
        let (id, previous) = (attempt.moment.id, self.tiering.backup.previous.clone());
        // A broker may wait for uploads first.
        let longest = if self.settings.compaction { 200 } else { 40 };
        let mut polls = self.tiering.rng.pick(&[0, 0, 0, 5, longest]);
        let delay = std::future::poll_fn(move |_| {
            polls -= 1;
            if polls < 0 {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        });
        attempt.saving = Some(Box::pin(async move {
            delay.await;
            let mut packs = Vec::new();
            for (broker, cuts) in by_broker {
                let previous = previous.iter().find(|pack| pack.broker == broker).copied();
                let cuts = stream::iter(cuts).map(Ok).boxed();
                packs.push(archive.write_pack((id, broker), previous, cuts).await?);
            }
            let info = PointInfo {
                id,
                packs: packs.clone(),
                ..PointInfo::default()
            };
            archive.publish(info, None).await.map(|()| packs)
        }));
        true
    }

    /// Commits a point, and expires an old one.
    fn add_point(&mut self, moment: Moment) -> Check {
        self.tiering.count("points");
        let (last, mut points) = (
            moment.id.number,
            std::mem::take(&mut self.tiering.backup.points),
        );
        points.push(moment);
        let mut kept = points.len().saturating_sub(POINTS_RETAINED);
        if kept > 0 && !points[kept - 1].is_pinned {
            kept -= 1;
            self.restore(&points.remove(kept))?;
        }
        let ids: Vec<_> = points.iter().map(|point| point.id).collect();
        let archive = Archive::own(&self.tiering.bucket(&self.settings));
        let backup = &mut self.tiering.backup;
        // After a failure, the earlier result is still safe.
        if let Ok(retained) = run(Retained::load(&archive, Some(ids[kept]), &ids[..kept])) {
            let _ = run(archive.delete_points(last, &ids));
            let _ = run(archive.delete_packs(last, &retained));
            backup.retained = Some(retained);
        }
        backup.points = points;
        Ok(())
    }
}

fn settings(seed: u64) -> Settings {
    Settings {
        tiering: true,
        backup: true,
        transactions: seed.is_multiple_of(3),
        compaction: seed % 3 == 1,
        ..Settings::default()
    }
}

#[test]
fn histories() {
    let coverage = super::run_seeds(SEEDS, settings);
    for event in [
        "points",
        "restores",
        "restores with objects",
        "restores with decided transactions",
        "pauses that timed out",
        "failed saves",
        "rewrites",
        "sweeps",
    ] {
        assert!(
            coverage.as_ref().is_none_or(|all| all.contains_key(event)),
            "no {event}"
        );
    }
}

#[test]
fn injected_bugs_are_detected() {
    // The first seed selects the scenario. For a rare bug, it is one that has found it.
    let bugs = [
        (Bug::OrderedCuts, 0),
        (Bug::NoTimeoutCheck, 0),
        (Bug::UnconfirmedLeader, 509),
        (Bug::PartialPoint, 2),
        (Bug::EarlyDelete, 2),
        (Bug::AbortDecided, 0),
        (Bug::CommitOpen, 0),
        (Bug::LaterCompaction, 22),
        (Bug::LaterTrim, 2),
        (Bug::MixPurges, 220),
        (Bug::UploadedPastCut, 0),
        (Bug::SweepKept, 2),
    ];
    assert_eq!(bugs.map(|(bug, _)| bug), Bug::BACKUP);
    let found = crate::on_all_threads(0..bugs.len() as u64, |at| {
        let (bug, first) = bugs[at as usize];
        (first..).step_by(3).take(BUG_SEEDS_MAX).find_map(|seed| {
            let settings = Settings {
                injected_bug: Some(InjectedBug::Tier(bug)),
                ..settings(seed)
            };
            let failure = world::run(seed, &settings).failure?;
            Some(format!("seed {seed}: {failure:.200}"))
        })
    });
    let found: Vec<_> = bugs.iter().map(|(bug, _)| bug).zip(found).collect();
    eprintln!("{found:#?}");
    assert!(found.iter().all(|(_, failure)| failure.is_some()));
}
