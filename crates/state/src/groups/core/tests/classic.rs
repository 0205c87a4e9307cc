//! Tests of classic groups: examples, and convergence after random simulated runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::world::*;
use crate::groups::core::api::{Call, GroupResponse, Input};
use crate::groups::core::classic::api::*;
use crate::groups::error::Error;
use crate::groups::limits::GENERATION_BYTES_MAX;

const SESSION_MS: u64 = 10_000;

fn world() -> World {
    let mut world = World::new(topics(1, &[("t", 1, 6)]));
    world.core.persist_generations(true);
    world
}

fn join_request(id: &str, new_id: &str, instance: Option<&str>) -> Join {
    Join {
        member: MemberIdentity {
            id: id.into(),
            instance: instance.map(Arc::from),
            generation: -1,
        },
        new_id: new_id.into(),
        client_id: "c".into(),
        address: "".into(),
        session_ms: SESSION_MS as i64,
        rebalance_ms: 60_000,
        kind: "consumer".into(),
        protocols: vec![("range".into(), Bytes::from_static(b"t"))],
        topics: vec!["t".into()],
        requires_member_id: instance.is_none(),
        may_skip: true,
    }
}

impl World {
    /// Sends a request without waiting for the response.
    fn send_request(&mut self, request: ClassicRequest) -> Call {
        let call = self.fresh();
        self.step(Input::Classic {
            call,
            group: "g".into(),
            request,
        });
        call
    }

    fn reply(&mut self, call: Call) -> Option<Result<Reply, Error>> {
        match self.responses.remove(&call)? {
            GroupResponse::Classic(reply) => Some(Ok(reply)),
            GroupResponse::Failed(error) => Some(Err(error)),
            other => panic!("{other:?}"),
        }
    }

    fn classic_join(&mut self, join: Join) -> Call {
        self.send_request(ClassicRequest::Join(Box::new(join)))
    }

    /// Performs a new member's join steps and returns its pending join request.
    fn new_member(&mut self, id: &str) -> Call {
        let first = self.classic_join(join_request("", id, None));
        assert!(
            matches!(self.reply(first), Some(Ok(Reply::MemberIdRequired(received))) if *received == *id)
        );
        self.classic_join(join_request(id, "", None))
    }

    fn sync(&mut self, id: &str, generation: i32, shares: &[(&str, &[u32])]) -> Call {
        let share = |(member, numbers): &(&str, &[u32])| MemberAssignment {
            member: (*member).into(),
            assignment: Bytes::from(format!("{numbers:?}")),
            held: vec![("t".into(), numbers.to_vec())],
        };
        self.send_request(ClassicRequest::Sync {
            member: named(id, generation),
            expects: (Some("consumer".into()), None),
            assignments: shares.iter().map(share).collect(),
        })
    }

    fn classic_heartbeat(&mut self, id: &str, generation: i32) -> Result<(), Error> {
        let call = self.send_request(ClassicRequest::Heartbeat(named(id, generation)));
        self.reply(call).unwrap().map(drop)
    }
}

fn named(id: &str, generation: i32) -> MemberIdentity {
    MemberIdentity {
        id: id.into(),
        instance: None,
        generation,
    }
}

fn joined(reply: Option<Result<Reply, Error>>) -> (i32, String, usize, bool) {
    match reply {
        Some(Ok(Reply::Joined {
            generation,
            leader,
            members: fellows,
            skip_assignment: skips,
            ..
        })) => (generation, leader.to_string(), fellows.len(), skips),
        other => panic!("{other:?}"),
    }
}

fn assignment(reply: Option<Result<Reply, Error>>) -> Bytes {
    match reply {
        Some(Ok(Reply::Synced { assignment, .. })) => assignment,
        other => panic!("{other:?}"),
    }
}

/// Two members that share the topic in generation 1.
pub(super) fn pair(world: &mut World) {
    let (a, b) = (world.new_member("a"), world.new_member("b"));
    world.pass(600);
    assert_eq!(joined(world.reply(a)), (1, "a".to_owned(), 2, false));
    assert_eq!(joined(world.reply(b)), (1, "a".to_owned(), 0, false));
    let b = world.sync("b", 1, &[]);
    assert!(world.reply(b).is_none(), "its leader has not shared out");
    let a = world.sync("a", 1, &[("a", &[0, 1, 2]), ("b", &[3, 4, 5])]);
    assert_eq!(assignment(world.reply(a)), "[0, 1, 2]");
    assert_eq!(assignment(world.reply(b)), "[3, 4, 5]");
}

#[test]
fn members_join_sync_and_rebalance() {
    let mut world = world();
    pair(&mut world);
    assert_eq!(world.classic_heartbeat("a", 1), Ok(()));
    assert_eq!(world.classic_heartbeat("a", 0), Err(Error::Generation(1)));
    assert!(matches!(
        world.classic_heartbeat("x", 1),
        Err(Error::Fenced(_))
    ));
    let c = world.new_member("c");
    world.pass(600);
    assert!(world.reply(c).is_none(), "the others have to come first");
    assert_eq!(world.classic_heartbeat("a", 1), Err(Error::Rebalancing));
    let a = world.classic_join(join_request("a", "", None));
    let b = world.classic_join(join_request("b", "", None));
    assert_eq!(joined(world.reply(b)), (2, "a".to_owned(), 0, false));
    assert_eq!(joined(world.reply(a)), (2, "a".to_owned(), 3, false));
    assert_eq!(joined(world.reply(c)).0, 2);
    // The group leader leaves before assigning partitions, so another member assigns them.
    let waiting = world.sync("b", 2, &[]);
    world.send_request(ClassicRequest::Leave(vec![named("a", 2)]));
    assert!(matches!(
        world.reply(waiting),
        Some(Err(Error::Rebalancing))
    ));
    let b = world.classic_join(join_request("b", "", None));
    let c = world.classic_join(join_request("c", "", None));
    assert_eq!(joined(world.reply(b)), (3, "b".to_owned(), 2, false));
    assert_eq!(joined(world.reply(c)).0, 3);
}

/// An administrator removes members, whatever they are doing.
#[test]
fn removing_a_member_fails_its_pending_request() {
    let mut world = world();
    pair(&mut world);
    let waits = world.classic_join(join_request("a", "", None));
    assert!(world.reply(waits).is_none());
    let left = world.send_request(ClassicRequest::Leave(vec![named("a", -1)]));
    assert!(matches!(world.reply(left), Some(Ok(Reply::Left(all))) if all == [Ok(())]));
    assert!(matches!(world.reply(waits), Some(Err(Error::Fenced(_)))));
}

#[test]
fn leave_of_a_non_member_causes_no_rebalance() {
    let mut world = world();
    pair(&mut world);
    let promised = world.classic_join(join_request("", "c", None));
    assert!(matches!(
        world.reply(promised),
        Some(Ok(Reply::MemberIdRequired(_)))
    ));
    let left = world.send_request(ClassicRequest::Leave(vec![named("x", -1), named("c", -1)]));
    let Some(Ok(Reply::Left(results))) = world.reply(left) else {
        panic!("no answer")
    };
    assert!(
        matches!(results[..], [Err(Error::Fenced(_)), Ok(())]),
        "{results:?}"
    );
    assert_eq!(world.classic_heartbeat("a", 1), Ok(()));
}

/// A record that cannot be written would stop the coordinator and all of its groups.
#[test]
fn oversized_assignment_is_rejected() {
    let mut world = world();
    let a = world.new_member("a");
    world.pass(600);
    assert_eq!(joined(world.reply(a)).0, 1);
    let mut share = |bytes: usize| {
        let call = world.send_request(ClassicRequest::Sync {
            member: named("a", 1),
            expects: (None, None),
            assignments: vec![MemberAssignment {
                member: "a".into(),
                assignment: Bytes::from(vec![0; bytes]),
                held: Vec::new(),
            }],
        });
        world.reply(call)
    };
    let rejected = share(GENERATION_BYTES_MAX);
    std::assert_matches!(rejected, Some(Err(Error::Full { .. })));
    assert_eq!(
        assignment(share(GENERATION_BYTES_MAX - 1)).len(),
        GENERATION_BYTES_MAX - 1
    );
}

/// Kafka clients send their `max.poll.interval.ms` as the rebalance timeout.
#[test]
fn a_member_may_take_days_for_its_records() {
    let mut world = world();
    let mut slow = join_request("", "a", Some("one"));
    slow.rebalance_ms = i32::MAX.into();
    let slow = world.classic_join(slow);
    world.pass(600);
    assert_eq!(joined(world.reply(slow)).0, 1);
}

#[test]
fn only_members_of_the_generation_commit_offsets() {
    let mut world = world();
    pair(&mut world);
    let items = || vec![item(tp(1, 0), 5)];
    assert_eq!(
        world.commit_as("g", Some(("a", 1)), items()),
        Ok(vec![None])
    );
    let other = world.commit_as("g", Some(("a", 2)), items());
    assert_eq!(other, Err(Error::Generation(1)));
    assert_eq!(world.commit_as("g", None, items()), Err(Error::NotEmpty(2)));
    assert_eq!(world.fetch("g").unwrap()[&tp(1, 0)], 5);
}

#[test]
fn protocol_upgrade_preserves_assignments() {
    let mut world = world();
    pair(&mut world);
    let waits = world.classic_join(join_request("a", "", None));
    let link = world.join(join("g", "new", "t"));
    let received = world.take(link);
    assert!(!format!("{received:?}").contains("End"), "{received:?}");
    assert_eq!(world.reply(waits).unwrap().unwrap_err(), Error::Rebalancing);
    for snapshot in [false, true] {
        let heartbeat = world.send_request(ClassicRequest::Heartbeat(named("a", 1)));
        assert!(matches!(
            world.reply(heartbeat),
            Some(Ok(Reply::ServerAssigned))
        ));
        // The member can commit its progress until a client reconnects with its ID.
        let commit = world.commit_as("g", Some(("a", 1)), vec![item(tp(1, 0), 5)]);
        assert_eq!(commit, Ok(vec![None]));
        if snapshot {
            world.write_snapshot(None);
        }
        world.fail_over();
    }
}

#[test]
fn groups_with_custom_assignors_are_not_upgraded() {
    let mut world = world();
    let mut worker = join_request("", "w", Some("one"));
    worker.protocols = vec![("stream".into(), Bytes::new())];
    world.classic_join(worker);
    let link = world.join(join("g", "new", "t"));
    let received = world.take(link);
    assert!(format!("{received:?}").contains("OtherProtocol"));
}

#[test]
fn leaving_before_rejoining_frees_partitions() {
    let mut world = world();
    pair(&mut world);
    let link = world.join(join("g", "new", "t"));
    let left = world.send_request(ClassicRequest::Leave(vec![named("a", 1), named("b", 1)]));
    assert!(matches!(world.reply(left), Some(Ok(Reply::Left(all))) if all == [Ok(()), Ok(())]));
    let held = world.settle(&[link]);
    assert_eq!(held[&link].1.len(), 6);
}

#[test]
fn generation_survives_coordinator_failover() {
    let mut world = world();
    pair(&mut world);
    for snapshot in [false, true] {
        if snapshot {
            world.write_snapshot(None);
        }
        world.fail_over();
        world.core.persist_generations(true);
        assert_eq!(world.classic_heartbeat("a", 1), Ok(()));
        let b = world.sync("b", 1, &[]);
        assert_eq!(assignment(world.reply(b)), "[3, 4, 5]");
    }
    // A member that does not reconnect is evicted when its session expires.
    world.pass(SESSION_MS - 100);
    assert_eq!(world.classic_heartbeat("a", 1), Ok(()));
    world.pass(200);
    assert_eq!(world.classic_heartbeat("a", 1), Err(Error::Rebalancing));
    let a = world.classic_join(join_request("a", "", None));
    assert_eq!(joined(world.reply(a)), (2, "a".to_owned(), 1, false));
}

#[test]
fn static_member_restart_causes_no_rebalance() {
    let mut world = world();
    let a = world.classic_join(join_request("", "a-1", Some("one")));
    let b = world.classic_join(join_request("", "b-1", Some("two")));
    world.pass(600);
    assert_eq!(joined(world.reply(a)).0, 1);
    assert_eq!(joined(world.reply(b)).0, 1);
    let a = world.sync("a-1", 1, &[("a-1", &[0]), ("b-1", &[1])]);
    assignment(world.reply(a));
    for (before, after, instance, skips) in
        [("b-1", "b-2", "two", false), ("a-1", "a-2", "one", true)]
    {
        // The member's metadata also includes its previous partitions and generation.
        let mut again = join_request("", after, Some(instance));
        again.protocols[0].1 = Bytes::from_static(b"t, round 1");
        let again = world.classic_join(again);
        let (generation, .., skipped) = joined(world.reply(again));
        assert_eq!((generation, skipped), (1, skips), "{after}");
        assert!(world.classic_heartbeat(before, 1).is_err());
        assert_eq!(world.classic_heartbeat(after, 1), Ok(()));
    }
    let old = MemberIdentity {
        instance: Some("two".into()),
        ..named("b-1", 1)
    };
    let old = world.send_request(ClassicRequest::Heartbeat(old));
    assert!(matches!(world.reply(old), Some(Err(Error::InstanceFenced))));
}

#[test]
fn an_older_static_leader_restarts_without_a_rebalance_unless_partitions_lack_an_owner() {
    for (partitions, generation) in [(&[0, 1, 2, 3, 4, 5][..], 1), (&[0, 1, 2], 2)] {
        let mut world = world();
        let request = |id, topics: [&str; 2]| Join {
            topics: topics.map(Arc::from).into(),
            may_skip: false,
            ..join_request("", id, Some("one"))
        };
        let first = world.classic_join(request("a-1", ["t", "u"]));
        world.pass(600);
        assert_eq!(joined(world.reply(first)).0, 1);
        let synced = world.sync("a-1", 1, &[("a-1", partitions)]);
        assignment(world.reply(synced));
        let again = world.classic_join(request("a-2", ["u", "t"]));
        let (leader, members) = match generation {
            1 => ("a-1", 0),
            _ => ("a-2", 1),
        };
        let expected = (generation, leader.to_owned(), members, false);
        assert_eq!(joined(world.reply(again)), expected);
    }
}

#[test]
fn members_without_a_common_protocol_are_rejected() {
    let mut world = world();
    pair(&mut world);
    let mut other = join_request("", "c", None);
    other.protocols = vec![("sticky".into(), Bytes::new())];
    let mut connect = join_request("", "c", None);
    connect.kind = "connect".into();
    let mut none = join_request("", "c", None);
    none.protocols.clear();
    let mut short = join_request("", "c", None);
    short.session_ms = 1;
    for join in [other, connect, none, short] {
        let rejected = world.classic_join(join);
        assert!(matches!(world.reply(rejected), Some(Err(_))));
    }
    assert_eq!(world.classic_heartbeat("a", 1), Ok(()));
}

/// A client that follows the protocol.
#[derive(Default)]
struct Client {
    id: String,
    generation: i32,
    pending_call: Option<Call>,
    /// The partitions that the client consumes while it is in a generation.
    reads: Option<BTreeSet<u32>>,
    dead: bool,
}

struct Draws(u64);

impl Draws {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
}

fn step(world: &mut World, clients: &mut BTreeMap<usize, Client>, at: usize) {
    let Some(client) = clients.get_mut(&at).filter(|client| !client.dead) else {
        return;
    };
    let Some(call) = client.pending_call else {
        client.pending_call = Some(match (client.id.is_empty(), &client.reads) {
            (true, _) => {
                let id = format!("{at}-{}", world.now.mono_ms);
                world.classic_join(join_request("", &id, None))
            }
            (_, None) => {
                let id = client.id.clone();
                world.classic_join(join_request(&id, "", None))
            }
            _ => world.send_request(ClassicRequest::Heartbeat(named(
                &client.id,
                client.generation,
            ))),
        });
        return;
    };
    let Some(reply) = world.reply(call) else {
        return;
    };
    client.pending_call = None;
    match reply {
        Ok(Reply::MemberIdRequired(id)) => client.id = id.to_string(),
        Ok(Reply::Joined {
            generation,
            members: fellows,
            ..
        }) => {
            client.generation = generation;
            let count = fellows.len() as u32;
            let shares = fellows.iter().zip(0..).map(|(fellow, at)| {
                let numbers: Vec<u32> = (0..6).filter(|number| number % count == at).collect();
                (fellow.id.to_string(), numbers)
            });
            let shares: Vec<_> = shares.collect();
            let shares: Vec<_> = shares.iter().map(|(id, all)| (&**id, &**all)).collect();
            let id = client.id.clone();
            client.pending_call = Some(world.sync(&id, generation, &shares));
        }
        Ok(Reply::Synced { assignment, .. }) => {
            let text = String::from_utf8(assignment.to_vec()).unwrap();
            let numbers = text.trim_matches(['[', ']']).split(", ");
            client.reads = Some(numbers.filter_map(|one| one.parse().ok()).collect());
        }
        Ok(_) => {}
        Err(Error::Rebalancing) => client.reads = None,
        Err(_) => *client = Client::default(),
    }
}

#[test]
fn random_runs_converge_with_one_consumer_per_partition() {
    for seed in 1..100 {
        let (mut world, mut draws) = (world(), Draws(seed * 7919));
        let mut clients: BTreeMap<usize, Client> = BTreeMap::new();
        for at in 0..400 {
            match draws.below(40) {
                0 if clients.len() < 5 => drop(clients.insert(at, Client::default())),
                1 => {
                    let all: Vec<usize> = clients.keys().copied().collect();
                    if let Some(one) = all.get(draws.below(6) as usize) {
                        clients.get_mut(one).unwrap().dead = true;
                    }
                }
                2 => {
                    world.fail_over();
                    world.core.persist_generations(true);
                    for client in clients.values_mut() {
                        // The connection broke, so the client retries.
                        client.pending_call = None;
                    }
                }
                _ => world.pass(draws.below(700)),
            }
            for at in clients.keys().copied().collect::<Vec<_>>() {
                if draws.below(3) > 0 {
                    step(&mut world, &mut clients, at);
                }
            }
            clients.retain(|_, client| !client.dead);
        }
        clients.entry(1_000).or_default();
        for _ in 0..400 {
            world.pass(300);
            for at in clients.keys().copied().collect::<Vec<_>>() {
                step(&mut world, &mut clients, at);
            }
        }
        let mut read: Vec<u32> = Vec::new();
        for client in clients.values() {
            read.extend(client.reads.iter().flatten());
        }
        read.sort_unstable();
        assert_eq!(read, [0, 1, 2, 3, 4, 5], "seed {seed}");
        let generations: BTreeSet<i32> = clients.values().map(|one| one.generation).collect();
        assert_eq!(generations.len(), 1, "seed {seed}");
    }
}
