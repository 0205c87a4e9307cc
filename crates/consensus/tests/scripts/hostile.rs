//! Invalid messages from peers.

use timberline_consensus::{
    Append, AppendReply, Body, Candidacy, Dropped, Envelope, Mismatch, VoteReply,
};

use super::world::{TAG, World};

fn envelope(from: u64, to: u64, term: u64, body: Body) -> Envelope {
    Envelope {
        group: TAG,
        from,
        to,
        term,
        body,
    }
}

#[test]
fn messages_for_others_are_dropped() {
    let mut world = World::of(&[1, 2, 3]);
    let heartbeat = |from, to| {
        envelope(
            from,
            to,
            2,
            Body::Heartbeat {
                commit: 0,
                quiesce: false,
            },
        )
    };
    for bad in [
        heartbeat(2, 3),
        heartbeat(1, 1),
        heartbeat(0, 1),
        Envelope {
            group: 5,
            ..heartbeat(2, 1)
        },
    ] {
        assert_eq!(world.group(1).step(bad), Err(Dropped::Misaddressed));
    }
}

#[test]
fn a_replica_that_lost_what_it_acknowledged_stops_instead_of_voting() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.propose(1, "a").unwrap();
    world.pass(5);
    // The disk loses entries that the replica acknowledged.
    world.groups.remove(&2);
    {
        let mut disk = world.logs[&2].disk();
        disk.frames.truncate(1);
        disk.durable = 1;
        disk.committed = 1;
    }
    world.open(2);
    let heartbeat = envelope(
        1,
        2,
        2,
        Body::Heartbeat {
            commit: 3,
            quiesce: false,
        },
    );
    assert_eq!(world.group(2).step(heartbeat), Err(Dropped::Stopped));
    assert!(world.group(2).stopped().unwrap().contains("lost"));
}

#[test]
fn impossible_numbers_stop_nothing() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.propose(1, "a").unwrap();
    world.settle();
    let huge = u64::MAX - 1;
    let candidacy = |n| Candidacy {
        last_index: n,
        last_term: n,
        commit: n,
        commit_term: n,
        transfer: true,
    };
    let vote = VoteReply {
        granted: true,
        commit: huge,
        commit_term: huge,
        has_uncertain_tail: false,
    };
    let rejected = |hint| AppendReply {
        index: huge,
        rejected: Some(Mismatch {
            hint,
            hint_term: huge,
        }),
        commit: huge,
        read: true,
    };
    let append = |index, term, commit| Append {
        prev_index: index,
        prev_term: term,
        commit,
        frames: Vec::new(),
    };
    let bodies = [
        Body::PreVote(candidacy(huge)),
        Body::Vote(candidacy(huge)),
        Body::VoteReply(vote),
        Body::PreVoteReply(vote),
        Body::AppendReply(rejected(huge)),
        Body::AppendReply(rejected(0)),
        Body::AppendReply(AppendReply {
            index: huge,
            rejected: None,
            commit: huge,
            read: true,
        }),
        Body::Append(append(huge, 2, huge)),
        Body::Append(append(0, huge, 0)),
        Body::Append(append(1, 1, huge)),
        Body::Append(append(50, 2, huge)),
        Body::Append(append(50, 0, 50)),
        Body::HeartbeatReply {
            commit: huge,
            quiesced: false,
        },
        Body::TimeoutNow,
    ];
    for node in [1, 2] {
        for term in [0, 1, 2, huge] {
            for body in &bodies {
                for from in [3, 77] {
                    let message = envelope(from, node, term, body.clone());
                    let _ = world.group(node).step(message);
                    world.run_iteration(node);
                    assert_eq!(world.group(node).stopped(), None, "{body:?} in term {term}");
                }
            }
        }
    }
    world.wire.clear();
    world.pass(100);
    let leader = world.leader().unwrap();
    world.propose(leader, "b").unwrap();
    world.pass(5);
    assert_eq!(world.committed(leader), ["a", "b"]);
}

#[test]
fn indexes_past_the_log_end_do_not_match() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.propose(1, "a").unwrap();
    world.settle();
    let last = world.logs[&1].disk().frames.len() as u64;
    let mut frame = world.logs[&1].disk().frames[0].clone();
    (frame.header.index, frame.header.term) = (1, 0);
    let append = |prev_index, commit, frames| {
        Body::Append(Append {
            prev_index,
            prev_term: 0,
            commit,
            frames,
        })
    };
    for commit in [0, last + 50] {
        for bad in [
            append(last + 50, commit, Vec::new()),
            append(last + 1, commit, Vec::new()),
            append(1, commit, Vec::new()),
            append(0, commit, vec![frame.clone()]),
        ] {
            let result = world.group(2).step(envelope(1, 2, 2, bad));
            std::assert_matches!(result, Err(Dropped::Malformed(_)));
        }
    }
    // A log starts after index 0, which has no term.
    let probe = append(0, 0, Vec::new());
    assert_eq!(world.group(2).step(envelope(1, 2, 2, probe)), Ok(()));
    world.propose(1, "b").unwrap();
    world.pass(5);
    assert_eq!(world.committed(2), ["a", "b"]);
}

#[test]
fn frames_must_follow_each_other_and_the_message() {
    let mut world = World::of(&[1, 2, 3]);
    world.elect(1);
    world.propose(1, "a").unwrap();
    world.propose(1, "b").unwrap();
    let frames = world.logs[&1].disk().frames[2..].to_vec();
    let append = |prev_index, frames| {
        Body::Append(Append {
            prev_index,
            prev_term: 2,
            commit: 0,
            frames,
        })
    };
    let mut swapped = frames.clone();
    swapped.swap(0, 1);
    let mut short = frames.clone();
    short[1].payload = short[1].payload.slice(..0);
    let mut late = frames.clone();
    late[1].header.term = 9;
    for bad in [
        append(2, swapped),
        append(2, short),
        append(2, late),
        append(7, frames.clone()),
    ] {
        let result = world.group(2).step(envelope(1, 2, 2, bad));
        std::assert_matches!(result, Err(Dropped::Malformed(_)));
    }
    assert_eq!(
        world.group(2).step(envelope(1, 2, 2, append(2, frames))),
        Ok(())
    );
}
