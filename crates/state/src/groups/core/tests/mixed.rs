//! Sends random requests to the same groups from members that use server-side assignment (gRPC and
//! KIP-848), classic members and administrators. Half of the requests use arbitrary IDs,
//! generations and epochs.
//!
//! After each request, the log must match the coordinator's state and be consistent at every
//! possible crash point. Finally, every request must have a response and all state must expire.

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;

use super::simulation::Rng;
use super::world::*;
use crate::groups::bugs::Bug;
use crate::groups::core::api::*;
use crate::groups::core::classic::api::{
    ClassicRequest, Join as Come, MemberAssignment, MemberIdentity, Reply,
};
use crate::groups::limits::Settings;
use crate::groups::parts::{TopicId, Tp};
use crate::groups::subscription::Subscription;
use crate::machine::StateMachine;

const CALLS: usize = 500;
/// The number of classic member IDs retained for later requests.
const KNOWN: usize = 6;
const DAY_MS: u64 = 86_400_000;
/// Number of seeds within which an injected bug must be detected.
const INJECTED_BUG_SEEDS: u64 = 200;

/// A classic group member's view of its membership.
#[derive(Clone, Default)]
struct Known {
    group: Arc<str>,
    id: Arc<str>,
    generation: i32,
    members: Vec<Arc<str>>,
}

struct Mix {
    rng: Rng,
    world: World,
    links: Vec<Link>,
    /// The epoch of the last assignment on each member connection.
    epochs: BTreeMap<Link, i64>,
    /// The classic members that most recently received a response.
    classic: VecDeque<Known>,
    /// While set, only classic members join.
    is_classic: bool,
    pending_calls: BTreeMap<Call, Arc<str>>,
    revision: u64,
    coverage: BTreeMap<&'static str, usize>,
}

impl Mix {
    fn new(seed: u64, bug: Option<Bug>) -> Mix {
        let settings = Settings {
            bug,
            ..Settings::default()
        };
        let mut world = World::with(topics(1, &[("t", 1, 3), ("u", 2, 2)]), settings);
        world.core.persist_generations(true);
        Mix {
            rng: Rng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
            world,
            links: Vec::new(),
            epochs: BTreeMap::new(),
            classic: VecDeque::new(),
            is_classic: false,
            pending_calls: BTreeMap::new(),
            revision: 1,
            coverage: BTreeMap::new(),
        }
    }

    fn cover(&mut self, event: &'static str) {
        *self.coverage.entry(event).or_default() += 1;
    }

    fn one_of<T: Clone>(&mut self, all: &[T]) -> Option<T> {
        let at = self.rng.below(all.len().max(1) as u64) as usize;
        all.get(at).cloned()
    }

    fn group(&mut self) -> Arc<str> {
        self.one_of(&["g", "h"]).unwrap().into()
    }

    /// A member ID that may or may not exist.
    fn id(&mut self, group: &Arc<str>) -> Arc<str> {
        let known = self.classic.iter().filter(|one| one.group == *group);
        let known: Vec<Arc<str>> = known.map(|one| Arc::clone(&one.id)).collect();
        match self.one_of(&known).filter(|_| !self.rng.one_in(4)) {
            Some(id) => id,
            None => format!("m{}", self.rng.below(5)).into(),
        }
    }

    fn instance(&mut self) -> Option<Arc<str>> {
        let is_static = self.rng.one_in(5);
        is_static.then(|| format!("i{}", self.rng.below(2)).into())
    }

    fn tp(&mut self) -> Tp {
        let topics: Vec<TopicId> = self.world.topics.all().map(|topic| topic.id).collect();
        let topic = self.one_of(&topics).unwrap_or(TopicId(1));
        let partition = self.rng.below(4) as u32;
        Tp { topic, partition }
    }

    fn subscription(&mut self) -> Subscription {
        let pattern = self.rng.one_in(4).then(|| "[tu]".to_owned());
        let named = match pattern {
            Some(_) => Vec::new(),
            None => vec![self.one_of(&["t", "u"]).unwrap().to_owned()],
        };
        Subscription::new(named, pattern).unwrap()
    }

    fn send(&mut self, group: &Arc<str>, input: impl FnOnce(Call, Arc<str>) -> Input) {
        let call = self.world.fresh();
        self.pending_calls.insert(call, Arc::clone(group));
        let input = input(call, Arc::clone(group));
        self.world.input(input);
    }

    fn send_classic(&mut self, group: &Arc<str>, request: ClassicRequest) {
        self.send(group, |call, group| Input::Classic {
            call,
            group,
            request,
        });
    }

    fn join(&mut self) {
        let (group, link) = (self.group(), self.world.fresh());
        let id = self.id(&group);
        let mut join = join(&group, &id, "t");
        join.allows_missing_topics = true;
        join.subscription = self.subscription();
        join.instance = self.instance();
        join.session_ms = self.one_of(&[500, 3_000, 10_000]).unwrap();
        join.rebalance_ms = self.one_of(&[1_000, 8_000]).unwrap();
        if self.rng.one_in(3) {
            let epoch = self.rng.below(12) as i64;
            let id = self.id(&group);
            let owned = (0..self.rng.below(3)).map(|_| self.tp()).collect();
            self.links.push(link);
            if self.rng.one_in(2) {
                let resume = Box::new(Resume {
                    group,
                    member: id,
                    epoch: (!self.rng.one_in(4)).then_some(epoch),
                    address: "".into(),
                    owned: self.rng.one_in(2).then_some(owned),
                });
                return self.world.input(Input::Resume { link, resume });
            }
            (join.returning, join.owned) = (Some((id, epoch)), owned);
        } else {
            self.links.push(link);
        }
        let join = Box::new(join);
        self.world.input(Input::Join { link, join });
    }

    fn classic_join(&mut self) {
        let group = self.group();
        let instance = self.instance();
        let known = match self.rng.one_in(3) {
            true => Arc::default(),
            false => self.id(&group),
        };
        let join = Come {
            member: MemberIdentity {
                id: known,
                instance: instance.clone(),
                generation: -1,
            },
            new_id: format!("c{}", self.world.fresh()).into(),
            client_id: "c".into(),
            address: "".into(),
            session_ms: self.one_of(&[500, 3_000, 10_000]).unwrap(),
            rebalance_ms: self.one_of(&[1_000, 8_000]).unwrap(),
            kind: "consumer".into(),
            protocols: vec![("range".into(), self.one_of(&["t", "u"]).unwrap().into())],
            topics: vec![self.one_of(&["t", "u"]).unwrap().into()],
            requires_member_id: !self.rng.one_in(4),
            may_skip: self.rng.one_in(2),
        };
        self.send_classic(&group, ClassicRequest::Join(Box::new(join)));
    }

    /// A member identity, either received from the coordinator or invented.
    fn named(&mut self, group: &Arc<str>) -> (MemberIdentity, Known) {
        let id = self.id(group);
        let mut received = self.classic.iter().rev();
        let known = received.find(|one| one.group == *group && one.id == id);
        let mut known = known.cloned().unwrap_or_default();
        if self.rng.one_in(8) {
            known.generation = self.rng.below(6) as i32;
        }
        let named = MemberIdentity {
            id,
            instance: self.rng.one_in(8).then(|| "i0".into()),
            generation: known.generation,
        };
        (named, known)
    }

    fn sync(&mut self) {
        let group = self.group();
        let (member, known) = self.named(&group);
        let shares = known.members.iter().map(|fellow| MemberAssignment {
            member: Arc::clone(fellow),
            assignment: Bytes::from(fellow.to_string()),
            held: vec![("t".into(), vec![self.rng.below(3) as u32])],
        });
        let shares = shares.collect();
        let request = ClassicRequest::Sync {
            member,
            expects: (None, None),
            assignments: shares,
        };
        self.send_classic(&group, request);
    }

    fn commit(&mut self) {
        let group = self.group();
        let member = match self.rng.below(3) {
            0 => None,
            1 => {
                let (member, known) = self.named(&group);
                Some((member.id, known.generation.into()))
            }
            _ => Some((self.id(&group), self.rng.below(12) as i64)),
        };
        let items = (0..self.rng.below(3) + 1).map(|_| {
            let mut item = item(self.tp(), self.rng.below(9) as i64);
            item.rewind = self.rng.one_in(2);
            item
        });
        let items = items.collect();
        self.send(&group, |call, group| Input::Commit {
            call,
            group,
            member,
            items,
        });
    }

    fn manage(&mut self) {
        let group = self.group();
        let selection = match self.rng.one_in(2) {
            true => OffsetSelection::All,
            false => OffsetSelection::Selected(vec![(self.tp().topic, None)]),
        };
        let offsets = vec![(self.tp(), self.rng.below(9) as i64)];
        let event = self.rng.below(6);
        self.send(&group, |call, group| match event {
            0 => Input::Fetch {
                call,
                group,
                selection,
            },
            1 => Input::DeleteOffsets {
                call,
                group,
                selection,
            },
            2 => Input::DeleteGroup { call, group },
            3 => Input::Describe { call, group },
            4 => Input::Repair {
                call,
                group,
                dry_run: false,
            },
            _ => Input::Reset {
                call,
                group,
                offsets,
            },
        });
    }

    /// Grows, deletes or recreates a topic.
    fn change_topics(&mut self) {
        self.revision += 1;
        let of_u = u128::from(2 + self.rng.below(3));
        let t = ("t", 1, 3 + self.rng.below(2) as usize);
        let all = [t, ("u", of_u, 2)];
        let all = &all[..1 + self.rng.below(2) as usize];
        self.world.topics = topics(self.revision, all);
        self.world
            .input(Input::Topics(Arc::clone(&self.world.topics)));
    }

    fn step(&mut self) {
        let link = self.links.clone();
        let link = self.one_of(&link).unwrap_or(0);
        self.is_classic ^= self.rng.one_in(50);
        match self.rng.below(102) {
            0..=14 if self.is_classic => self.sync(),
            0..=14 => self.join(),
            15..=34 => {
                let received = self.epochs.get(&link).copied();
                let applied = received.filter(|_| !self.rng.one_in(4));
                self.world.input(Input::Heartbeat {
                    link,
                    applied,
                    since_poll_ms: 0,
                });
            }
            35..=37 => {
                let subscription = self.subscription();
                self.world.input(Input::Subscribe {
                    link,
                    subscription,
                    allows_missing_topics: true,
                });
            }
            38..=41 => {
                let will_return = self.rng.one_in(2);
                self.world.input(Input::Leave { link, will_return });
            }
            42..=44 => self.world.input(Input::Disconnected { link }),
            45..=54 => self.commit(),
            55..=60 => self.manage(),
            61..=73 => self.classic_join(),
            74..=83 => self.sync(),
            84..=87 => {
                let group = self.group();
                let (member, _) = self.named(&group);
                self.send_classic(&group, ClassicRequest::Heartbeat(member));
            }
            88..=90 => {
                let group = self.group();
                let (member, _) = self.named(&group);
                self.send_classic(&group, ClassicRequest::Leave(vec![member]));
            }
            91..=92 => self.change_topics(),
            93..=94 => {
                let keep = self.rng.one_in(2).then(|| self.rng.below(9) as usize);
                self.world.write_snapshot(keep);
                if keep.is_some() {
                    self.fail_over();
                }
            }
            95..=97 => self.fail_over(),
            98 => self.world.pass(self.rng.below(8) * DAY_MS),
            _ => {
                let keeps = self.rng.one_in(2);
                self.world.core.persist_generations(keeps);
            }
        }
    }

    fn fail_over(&mut self) {
        let rng = &mut self.rng;
        self.world.crash(|of| rng.below(of as u64 + 1) as usize);
        self.world.core.persist_generations(true);
        // Requests sent before the failover get no response.
        self.pending_calls.clear();
        self.world.responses.clear();
        self.links.clear();
        self.cover("failover");
    }

    fn receive_responses(&mut self) {
        for link in self.links.clone() {
            for message in self.world.take(link) {
                match message {
                    Message::Assignment { epoch, .. } => {
                        self.epochs.insert(link, epoch);
                        self.cover("assignment");
                    }
                    Message::End(_) | Message::Left => self.links.retain(|one| *one != link),
                    Message::Welcome { .. } | Message::Heartbeat => {}
                }
            }
        }
        for (call, response) in std::mem::take(&mut self.world.responses) {
            let group = self
                .pending_calls
                .remove(&call)
                .expect("asked once, answered once");
            let (event, received) = match response {
                GroupResponse::Classic(Reply::MemberIdRequired(id)) => {
                    let (group, generation) = (Arc::clone(&group), -1);
                    let known = Known {
                        group,
                        id,
                        generation,
                        members: Vec::new(),
                    };
                    ("promise", Some(known))
                }
                GroupResponse::Classic(Reply::Joined {
                    member,
                    generation,
                    members: fellows,
                    ..
                }) => {
                    let fellows = fellows.into_iter().map(|fellow| fellow.id).collect();
                    let known = Known {
                        group: Arc::clone(&group),
                        id: member,
                        generation,
                        members: fellows,
                    };
                    ("round", Some(known))
                }
                GroupResponse::Classic(Reply::Synced { .. }) => ("share", None),
                GroupResponse::Classic(Reply::ServerAssigned) => ("upgraded", None),
                GroupResponse::Items(items) if items.iter().any(Result::is_ok) => ("offset", None),
                _ => ("other", None),
            };
            self.cover(event);
            if let Some(known) = received {
                let old = |one: &Known| one.group == known.group && one.id == known.id;
                self.classic.retain(|one| !old(one));
                self.classic.push_back(known);
                if self.classic.len() > KNOWN {
                    self.classic.pop_front();
                }
            }
        }
    }

    fn run(mut self) -> BTreeMap<&'static str, usize> {
        for _ in 0..CALLS {
            self.step();
            if self.rng.one_in(3) {
                self.world.move_on(self.rng.below(400));
                self.world.core.tick(self.world.now);
                self.world.collect();
            }
            self.world.check_log();
            if self.rng.one_in(2) {
                self.world.commit();
                self.receive_responses();
            }
        }
        self.rest();
        self.coverage
    }

    /// Lets time pass without requests.
    fn rest(&mut self) {
        for _ in 0..200 {
            self.world.pass(500);
        }
        self.receive_responses();
        assert!(
            self.pending_calls.is_empty(),
            "{:?} have no answer",
            self.pending_calls
        );
        self.world.check_log();
        for _ in 0..3 {
            self.world.pass(8 * DAY_MS);
        }
        let core = &self.world.core;
        assert_eq!(core.count(), 0);
        assert!(core.index.is_empty() && core.links.is_empty() && core.due.is_empty());
        assert_eq!(core.timers.next_ms(), None);
        self.world.fail_over();
        assert_eq!(self.world.core.count(), 0);
        assert!(
            persisted_state(&self.world.core).len() <= 1,
            "more than the revision"
        );
    }
}

fn seeds(default: u64) -> u64 {
    let seeds = std::env::var("GROUPS_SEEDS").ok();
    seeds
        .and_then(|seeds| seeds.parse().ok())
        .unwrap_or(default)
}

fn fails(seed: u64, bug: Option<Bug>) -> bool {
    catch_unwind(AssertUnwindSafe(|| Mix::new(seed, bug).run())).is_err()
}

#[test]
#[ignore = "slow"]
fn random_requests_produce_a_consistent_log() {
    let mut met: BTreeMap<&str, usize> = BTreeMap::new();
    for seed in 0..seeds(150) {
        let seen = catch_unwind(|| Mix::new(seed, None).run());
        for (event, times) in seen.unwrap_or_else(|_| panic!("seed {seed}")) {
            *met.entry(event).or_default() += times;
        }
    }
    for event in [
        "assignment",
        "failover",
        "offset",
        "promise",
        "round",
        "share",
        "upgraded",
    ] {
        assert!(met.get(event).is_some_and(|times| *times > 20), "{met:?}");
    }
}

/// A crash during a protocol upgrade or member replacement loses no member and frees no partition
/// in use.
fn check_changes_are_atomic(bug: Option<Bug>) {
    for keep in 0..30 {
        let settings = Settings {
            bug,
            ..Settings::default()
        };
        let mut world = World::with(topics(1, &[("t", 1, 6)]), settings);
        world.core.persist_generations(true);
        super::classic::pair(&mut world);
        let fixed = |id: &str| {
            let mut join = join("g", id, "t");
            join.instance = Some("i".into());
            join
        };
        for id in ["c", "d"] {
            let link = world.fresh();
            let join = Box::new(fixed(id));
            world.input(Input::Join { link, join });
            world.crash(|of| keep.min(of));
            world.core.persist_generations(true);
            let GroupResponse::Description(group) = world.call(|call| Input::Describe {
                call,
                group: "g".into(),
            }) else {
                panic!("no group after {keep} records");
            };
            let held: usize = group.members.iter().map(|one| one.held.len()).sum();
            assert_eq!(held, 6, "after {keep} records");
            assert!(
                (2..4).contains(&group.members.len()),
                "after {keep} records"
            );
        }
    }
}

#[test]
fn changes_are_atomic() {
    check_changes_are_atomic(None);
}

#[test]
fn injected_bugs_are_detected() {
    // Panics are expected, but only on this thread.
    let test_thread = std::thread::current().id();
    let received = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if std::thread::current().id() != test_thread {
            received(panic);
        }
    }));
    let is_missed = |bug: &&Bug| {
        let fails = |seed: &u64| match bug {
            // A partially written change also replays consistently, so this bug needs its own
            // check.
            Bug::CutChanges => catch_unwind(|| check_changes_are_atomic(Some(**bug))).is_err(),
            _ => fails(*seed, Some(**bug)),
        };
        let found = (0..INJECTED_BUG_SEEDS).find(fails);
        eprintln!("  {bug:?}: seed {found:?}");
        found.is_none()
    };
    let missed: Vec<&Bug> = Bug::ALL.iter().filter(is_missed).collect();
    let _ = std::panic::take_hook();
    assert!(missed.is_empty(), "{missed:?}");
}
