//! Tests in-process brokers over loopback. Each has its own runtime so that it can be killed
//! separately.

mod hostile;
mod support;

use std::collections::BTreeMap;
use std::time::Duration;

use timberline_proto::error::Reason;
use timberline_proto::internal as pb;

use super::limits::{SEND_WINDOW_BYTES_MAX, STREAM_WINDOW_BYTES};
use super::*;
use support::{CLUSTER, Event, Node, append, commits, heartbeat, pair};

#[test]
fn each_lane_keeps_its_order() {
    let (a, b) = pair();
    for number in 1..=2000 {
        a.peers.send(2, vec![heartbeat(number)]);
        a.peers.send_entries(2, 0, vec![append(10, number, 100)]);
        a.peers.send_entries(2, 1, vec![append(11, number, 100)]);
    }
    let expected: Vec<u64> = (1..=2000).collect();
    for group in [1, 10, 11] {
        let seen = b.seen.wait("all messages of a lane", |events| {
            let seen = commits(events, group);
            (seen.len() >= 2000).then_some(seen)
        });
        assert_eq!(seen, expected, "group {group}");
    }
    let stats = a.peers.stats();
    assert_eq!((stats.messages_sent, stats.messages_dropped), (6000, 0));
    assert!(stats.batches_sent < 6000, "nothing was batched");
}

#[test]
fn a_large_frame_passes_whole() {
    let (a, b) = pair();
    // The message exceeds both the queue and the flow-control window.
    let sent = append(10, 1, SEND_WINDOW_BYTES_MAX + STREAM_WINDOW_BYTES as usize);
    a.peers.send_entries(2, 0, vec![sent.clone()]);
    let received = b.seen.wait("the append", |events| {
        let mut seen = events.iter().filter_map(Event::message);
        seen.next().cloned()
    });
    assert!(received == sent, "the payload has changed");
}

#[test]
fn a_dead_broker_is_reported_and_reconnected() {
    let (a, mut b) = pair();
    b.kill();
    a.seen.wait("the end of the connection", |events| {
        let lost: Vec<_> = events
            .iter()
            .filter(|event| matches!(event, Event::Lost(..)))
            .collect();
        (lost == [&Event::Lost(2, false), &Event::Lost(2, true)]).then_some(())
    });
    a.wait_down(2);
    a.seen.clear();
    assert_eq!(
        a.peers.send_capacity(2, 0).bytes,
        0,
        "entries stay in the log"
    );
    for number in 1..=20 {
        a.peers.send(2, vec![heartbeat(number)]);
    }
    assert_eq!(a.peers.stats().messages_dropped, 20);
    assert_eq!(a.seen.count(&Event::Unreachable(2)), 1);
    let b = b.restart();
    a.wait_connected(2);
    a.peers.send(2, vec![heartbeat(11), append(10, 11, 10)]);
    for group in [1, 10] {
        let seen = b.seen.wait("a message", |events| {
            let seen = commits(events, group);
            (!seen.is_empty()).then_some(seen)
        });
        assert_eq!(seen, [11], "what was dropped must not come");
    }
    // The restarted broker opens the reverse connection itself.
    b.wait_connected(1);
}

#[test]
fn a_stopping_broker_notifies_its_peers() {
    let (a, b) = pair();
    b.peers.close();
    a.seen.wait("the goodbye", |events| {
        events.contains(&Event::Lost(2, false)).then_some(())
    });
    b.serving.wait_end();
}

#[test]
fn a_stalled_receiver_exhausts_send_capacity_without_delaying_priority_messages() {
    let (a, b) = pair();
    b.seen.stall(true);
    a.seen.clear();
    let payload = 1 << 20;
    // This is more data than the send queue, flow-control windows and socket buffers can hold.
    let limit = 20 * (SEND_WINDOW_BYTES_MAX + STREAM_WINDOW_BYTES as usize) / payload;
    let mut sent = 0;
    loop {
        a.seen.clear();
        while a.peers.send_capacity(2, 0).bytes > 0 {
            sent += 1;
            assert!(sent < limit as u64, "there is always room");
            a.peers.send_entries(2, 0, vec![append(10, sent, payload)]);
        }
        a.peers.request_capacity(2, 0);
        if !a.seen.occurs_soon(&Event::CapacityAvailable(0)) {
            break;
        }
    }
    // Bulk entries are blocked, but priority messages and small entries still pass.
    assert_eq!(a.peers.send_capacity(2, 0).priority, PRIORITY_ENTRY_BYTES);
    for number in 1..=100 {
        a.peers.send(2, vec![heartbeat(number)]);
    }
    b.seen.wait("prompt messages", |events| {
        (commits(events, 1).len() == 100).then_some(())
    });
    assert_eq!(commits(&b.seen.events(), 10).len(), 0);
    b.seen.stall(false);
    a.seen.wait("room", |events| {
        events.contains(&Event::CapacityAvailable(0)).then_some(())
    });
    let seen = b.seen.wait("all entries", |events| {
        let seen = commits(events, 10);
        (seen.len() as u64 == sent).then_some(seen)
    });
    assert_eq!(seen, Vec::from_iter(1..=sent));
    assert_eq!(a.peers.stats().messages_dropped, 0);
}

#[test]
fn entries_are_read_only_as_fast_as_they_are_processed() {
    let (a, b) = pair();
    b.seen.hold(true);
    for number in 1..=20 {
        a.peers
            .send_entries(2, 0, vec![append(10, number, 300 << 10)]);
    }
    a.peers.send(2, vec![heartbeat(1)]);
    b.seen.wait("a prompt message", |events| {
        (commits(events, 1) == [1]).then_some(())
    });
    // A read that was already pending still completes.
    assert!(commits(&b.seen.events(), 10).len() <= 1);
    b.seen.hold(false);
    b.seen.wait("all entries", |events| {
        (commits(events, 10).len() == 20).then_some(())
    });
}

#[test]
fn unadmitted_peers_are_rejected_with_a_reason() {
    let b = Node::start(2);
    let rejected = |mut node: Node, expected| {
        node.know(&[(2, &b.address)]);
        let error = node.wait_rejected(2);
        assert_eq!(error.reason, Some(expected), "{error}");
        assert!(!node.peers.state(2).unwrap().priority);
        node.kill();
    };
    let stranger = Node::prepare(1);
    stranger.peers.set_cluster("another");
    rejected(stranger, Reason::WrongCluster);
    rejected(Node::start(9), Reason::UnknownBroker);
    let mut copy = Node::identity(1);
    copy.directory = uuid::Uuid::from_u128(77);
    rejected(Node::start_as(copy), Reason::DuplicateBroker);
    // The address of broker 3 leads to broker 2.
    let mut lost = Node::start(1);
    lost.know(&[(3, &b.address)]);
    assert_eq!(lost.wait_rejected(3).reason, Some(Reason::WrongReceiver));
    assert!(b.seen.events().is_empty(), "{:?}", b.seen.events());
}

#[test]
fn a_removed_peer_is_rejected_without_a_change_notification() {
    let (mut a, b) = (Node::start(1), Node::start(2));
    a.know(&[(2, &b.address)]);
    a.wait_state(2, |state| state.priority.then_some(()));
    b.seen.remove(1);
    assert_eq!(a.wait_rejected(2).reason, Some(Reason::UnknownBroker));
}

#[test]
fn no_peer_is_dialed_before_the_cluster_id_is_set() {
    let b = Node::start(2);
    let mut a = Node::prepare(1);
    a.know(&[(2, &b.address)]);
    // A broker responds to status requests even without a cluster and before it is known.
    let status = a.block_on(a.peers.status(&b.address, pb::StatusRequest::default()));
    assert_eq!(status.unwrap().founded, CLUSTER);
    assert_eq!(a.peers.stats().connections, 0);
    a.peers.set_cluster(CLUSTER);
    a.wait_connected(2);
}

#[test]
fn links_follow_the_known_brokers() {
    let (mut a, b) = pair();
    let c = Node::start(3);
    let mut other = Node::start(2);
    other.know(&[]);
    // Broker 2 has moved, broker 3 is new, and broker 1 does not dial itself.
    a.seen.clear();
    a.know(&[
        (1, &a.address.clone()),
        (2, &other.address),
        (3, &c.address),
    ]);
    a.seen.wait("the end of the old link", |events| {
        events.contains(&Event::Lost(2, false)).then_some(())
    });
    a.wait_connected(2);
    a.wait_connected(3);
    assert_eq!(a.peers.state(1), None);
    a.peers.send(2, vec![heartbeat(5)]);
    other.seen.wait("a message", |events| {
        (commits(events, 1) == [5]).then_some(())
    });
    assert!(commits(&b.seen.events(), 1).is_empty());
    a.know(&[(3, &c.address)]);
    assert_eq!(a.peers.state(2), None);
    a.peers.send(2, vec![heartbeat(6)]);
    assert_eq!(a.peers.stats().messages_dropped, 1);
}

#[test]
fn soft_state_and_calls_pass() {
    let (a, b) = pair();
    let leaderships: Vec<_> = (0..20_000)
        .map(|partition| pb::Leadership {
            topic_id: vec![7; 16].into(),
            partition,
            term: 3,
            broker_id: 1,
            ..Default::default()
        })
        .collect();
    a.peers.gossip(2, leaderships.clone());
    let seen = b.seen.wait("all leaderships", |events| {
        let all: Vec<_> = events.iter().flat_map(Event::leaderships).collect();
        (all.len() == 20_000).then_some(all)
    });
    assert_eq!(seen, leaderships);

    let forward = |method: &str| {
        let request = pb::ForwardRequest {
            caller: None,
            method: method.to_owned(),
            payload: vec![1; 1 << 20].into(),
        };
        a.block_on(a.peers.forward(2, request, Duration::from_secs(10)))
    };
    let done = forward("echo").unwrap();
    assert_eq!(done.revision, 1 << 20);
    for is_broker in [true, false] {
        let request = pb::ForwardRequest {
            caller: Some(pb::Caller {
                is_broker,
                ..Default::default()
            }),
            method: "large".to_owned(),
            ..Default::default()
        };
        let response = a.block_on(a.peers.forward(2, request, Duration::from_secs(10)));
        assert_eq!(response.is_ok(), is_broker);
    }
    let rejected = forward("other").unwrap_err();
    assert_eq!(rejected.reason, Some(Reason::NotLeader));
    assert_eq!(rejected.metadata["leader_id"], "3");
    let never = a.block_on(a.peers.forward(
        2,
        pb::ForwardRequest {
            caller: None,
            method: "never".to_owned(),
            ..Default::default()
        },
        Duration::from_millis(50),
    ));
    assert_eq!(never.unwrap_err().reason, Some(Reason::Timeout));
    let unknown = pb::ForwardRequest::default();
    let unknown = a.block_on(a.peers.forward(8, unknown, Duration::from_secs(1)));
    assert_eq!(unknown.unwrap_err().reason, Some(Reason::UnknownBroker));

    let join = a.block_on(a.peers.join(&b.address, pb::JoinRequest::default()));
    assert_eq!(join.unwrap().cluster_id, CLUSTER);
    let mut b = b;
    b.kill();
    let result = a.block_on(a.peers.status(&b.address, pb::StatusRequest::default()));
    assert_eq!(result.unwrap_err().reason, Some(Reason::PeerUnreachable));
}

#[test]
fn a_handle_that_is_not_started_drops_and_counts() {
    let peers = Peers::new(Node::identity(1), 1, None);
    peers.set_known(BTreeMap::from([(
        2,
        PeerInfo {
            address: "127.0.0.1:1".to_owned(),
            rack: String::new(),
        },
    )]));
    peers.send(2, vec![heartbeat(1)]);
    assert_eq!(peers.stats().messages_dropped, 1);
}

/// A broker of release 0.1.5 is simulated by capping the protocol version.
#[test]
fn brokers_use_the_oldest_brokers_protocol_version_until_it_is_upgraded() {
    let mut a = Node::start(1);
    let mut b = Node::start_as(PeerIdentity {
        version: hello::VERSION_MIN,
        ..Node::identity(2)
    });
    a.know(&[(2, &b.address)]);
    b.know(&[(1, &a.address)]);
    a.wait_connected(2);
    b.wait_connected(1);
    let versions = |common, newest| Versions { common, newest };
    let (oldest, newest) = (hello::VERSION_MIN, VERSION_MAX);
    assert!(oldest < newest);
    assert_eq!(a.peers.versions(), versions(oldest, newest));
    assert_eq!(b.peers.versions(), versions(oldest, oldest));
    a.peers.send(2, vec![heartbeat(1)]);
    a.peers.send_entries(2, 0, vec![append(10, 1, 10)]);
    b.seen.wait("messages of a newer broker", |events| {
        let arrived = |group| !commits(events, group).is_empty();
        (arrived(1) && arrived(10)).then_some(())
    });
    // While the broker is down for its upgrade, its last protocol version still applies.
    b.kill();
    a.wait_down(2);
    assert_eq!(a.peers.versions(), versions(oldest, newest));
    let b = b.upgrade();
    a.wait_connected(2);
    b.wait_connected(1);
    assert_eq!(a.peers.versions(), versions(newest, newest));
    assert_eq!(b.peers.versions(), versions(newest, newest));
}

#[test]
fn a_release_before_the_oldest_peer_is_refused_in_both_directions() {
    let mut a = Node::start(1);
    let mut b = Node::start_as(PeerIdentity {
        version: hello::VERSION_MIN,
        ..Node::identity(2)
    });
    "0.1.4+7daa50fe".clone_into(&mut b.seen.identity.lock().version);
    a.know(&[(2, &b.address)]);
    b.know(&[(1, &a.address)]);
    for (node, other) in [(&a, 2), (&b, 1)] {
        let error = node.wait_state(other, |state| {
            assert!(!state.priority && !state.bulk, "{state:?}");
            (state.last_error).filter(|error| error.reason == Some(Reason::UnsupportedVersion))
        });
        assert!(error.message.starts_with("broker 2 runs 0.1.4,"), "{error}");
    }
    let _b = b.upgrade();
    a.wait_connected(2);
}

#[test]
fn a_broker_of_another_cluster_at_a_known_address_rejects_calls() {
    let (a, b) = pair();
    b.peers.set_cluster("another");
    let request = pb::ForwardRequest {
        method: "echo".to_owned(),
        ..Default::default()
    };
    let forwarded = a.block_on(a.peers.forward(2, request, Duration::from_secs(10)));
    let joined = a.block_on(a.peers.join(&b.address, pb::JoinRequest::default()));
    for rejected in [forwarded.unwrap_err(), joined.unwrap_err()] {
        assert_eq!(rejected.reason, Some(Reason::PeerUnreachable));
        assert!(rejected.message.contains("another cluster"), "{rejected}");
    }
}
