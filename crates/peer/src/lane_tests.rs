//! Tests how a send queue accepts, drops and delivers messages, without a network.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use futures::StreamExt;
use futures::task::noop_waker;
use prost::Message;
use timberline_consensus::{Append, Body};
use tokio::sync::oneshot;

use super::*;
use crate::convert::read_batch;
use crate::lane::{Bounds, LaneStream};
use crate::limits::{
    BATCH_BYTES, BATCH_FRAMES, BATCH_MESSAGES, ENVELOPE_OVERHEAD_BYTES, SEND_WINDOW_BYTES_MIN,
};

const SMALL: Bounds = Bounds {
    items: 8,
    bytes: 8 * ENVELOPE_OVERHEAD_BYTES,
    gossip: 4,
};

fn heartbeat(commit: u64) -> Envelope {
    Envelope {
        group: 1,
        from: 1,
        to: 2,
        term: 1,
        body: Body::Heartbeat {
            commit,
            quiesce: false,
        },
    }
}

fn heartbeats(commits: std::ops::Range<u64>) -> Vec<Envelope> {
    commits.map(heartbeat).collect()
}

fn mark(bytes: usize) -> Envelope {
    let mark = timberline_consensus::SnapshotMark {
        index: 1,
        term: 1,
        membership: vec![0; bytes].into(),
    };
    Envelope {
        body: Body::Snapshot(mark),
        ..heartbeat(0)
    }
}

fn lane(bounds: Bounds) -> (Arc<Lane>, Arc<Counters>) {
    let counters = Arc::new(Counters::default());
    (Lane::priority(bounds, Arc::clone(&counters)), counters)
}

/// Opens an accepted stream and consumes its hello.
fn open(lane: &Arc<Lane>) -> LaneStream {
    let (accept, accepted) = oneshot::channel();
    let mut stream = lane.stream(pb::PeerHello::default(), accepted);
    accept.send(()).unwrap();
    assert!(matches!(poll(&mut stream), Poll::Ready(Some(_))));
    stream
}

fn poll(stream: &mut LaneStream) -> Poll<Option<pb::OutgoingPeerMessage>> {
    stream.poll_next_unpin(&mut Context::from_waker(&noop_waker()))
}

fn next_batch(stream: &mut LaneStream) -> Option<pb::PeerBatch> {
    match poll(stream) {
        Poll::Pending => None,
        Poll::Ready(Some(pb::OutgoingPeerMessage {
            message: Some(pb::outgoing_peer_message::Message::Batch(batch)),
            checksum: Some(_),
        })) => Some(batch),
        other => panic!("not a batch: {other:?}"),
    }
}

fn commits(batch: &pb::PeerBatch) -> Vec<u64> {
    let alone = pb::PeerBatch {
        beats: batch.beats.clone(),
        ..pb::PeerBatch::default()
    };
    let received = read_batch(alone.encode_to_vec().into(), None).unwrap();
    let commit = |message: &Envelope| match message.body {
        Body::Heartbeat { commit, .. } => commit,
        ref other => panic!("not a beat: {other:?}"),
    };
    received.messages.iter().map(commit).collect()
}

#[test]
fn queued_messages_are_sent_in_one_ordered_batch() {
    let (lane, counters) = lane(SMALL);
    let mut stream = open(&lane);
    assert_eq!(next_batch(&mut stream), None);
    assert!(!lane.offer(heartbeats(0..3)));
    assert!(!lane.offer(heartbeats(3..5)));
    lane.offer_gossip(vec![pb::Leadership::default(); 2]);
    let batch = next_batch(&mut stream).unwrap();
    assert_eq!(commits(&batch), [0, 1, 2, 3, 4]);
    assert_eq!(batch.leaderships.len(), 2);
    assert_eq!(next_batch(&mut stream), None);
    assert_eq!(
        (
            counters.totals().messages_sent,
            counters.totals().batches_sent
        ),
        (5, 1)
    );
}

#[test]
fn drops_are_reported_once_until_there_is_space() {
    let (lane, counters) = lane(SMALL);
    let mut stream = open(&lane);
    assert!(lane.offer(heartbeats(0..10)), "two do not fit");
    assert!(!lane.offer(heartbeats(10..11)), "told before");
    assert_eq!(counters.totals().messages_dropped, 3);
    assert_eq!(
        commits(&next_batch(&mut stream).unwrap()),
        (0..8).collect::<Vec<_>>()
    );
    assert!(!lane.offer(heartbeats(0..8)));
    assert!(lane.offer(heartbeats(8..9)), "a new episode");
    lane.offer_gossip(vec![pb::Leadership::default(); 5]);
    assert_eq!(counters.totals().leaderships_dropped, 1);
}

#[test]
fn batches_are_bounded_and_a_large_envelope_goes_alone() {
    let (lane, _) = lane(Bounds::PRIORITY);
    let mut stream = open(&lane);
    lane.offer(heartbeats(0..BATCH_MESSAGES as u64 + 1));
    let mut next_commits = || commits(&next_batch(&mut stream).unwrap()).len();
    assert_eq!([next_commits(), next_commits()], [BATCH_MESSAGES, 1]);
    lane.offer(vec![mark(10), mark(3 * BATCH_BYTES), mark(10), mark(10)]);
    let sizes = std::iter::from_fn(|| next_batch(&mut stream)).map(|b| b.messages.len());
    assert_eq!(sizes.collect::<Vec<_>>(), [1, 1, 2]);
}

#[test]
fn an_empty_queue_accepts_a_message_above_its_capacity() {
    let (lane, counters) = lane(SMALL);
    assert!(!lane.offer(vec![mark(1 << 20)]));
    assert!(lane.offer(heartbeats(0..1)));
    assert_eq!(counters.totals().messages_dropped, 1);
}

#[test]
fn oversized_messages_are_not_sent() {
    let (lane, counters) = lane(SMALL);
    let frames = Vec::new();
    let mut append = Append {
        prev_index: 0,
        prev_term: 0,
        commit: 0,
        frames,
    };
    let frame = timberline_consensus::Frame {
        header: timberline_storage::FrameHeader {
            kind: timberline_storage::EntryKind::Noop,
            payload_len: 0,
            payload_crc: 0,
            term: 1,
            index: 1,
            base_offset: 0,
            record_count: 0,
            append_time_ms: 0,
            chain: 0,
        },
        payload: bytes::Bytes::new(),
    };
    append.frames = vec![frame; BATCH_FRAMES + 1];
    let body = Body::Append(append);
    assert!(lane.offer(vec![Envelope {
        body,
        ..heartbeat(0)
    }]));
    assert_eq!(counters.totals().messages_dropped, 1);
    let mut stream = open(&lane);
    assert_eq!(next_batch(&mut stream), None);
}

#[test]
fn messages_for_a_disconnected_broker_are_dropped() {
    let (lane, counters) = lane(SMALL);
    assert!(
        !lane.offer(heartbeats(0..2)),
        "the first attempt is under way"
    );
    assert!(lane.down());
    assert!(!lane.offer(heartbeats(2..3)), "told before");
    assert!(!lane.down());
    assert_eq!(counters.totals().messages_dropped, 3);
    let mut stream = open(&lane);
    assert!(lane.up(), "some were dropped");
    assert!(!lane.up());
    lane.offer(heartbeats(3..4));
    assert_eq!(commits(&next_batch(&mut stream).unwrap()), [3]);
}

#[test]
fn nothing_is_sent_before_the_hello_is_accepted_or_on_an_old_stream() {
    let (lane, _) = lane(SMALL);
    lane.offer(heartbeats(0..1));
    let (accept, accepted) = oneshot::channel();
    let mut old = lane.stream(pb::PeerHello::default(), accepted);
    assert!(matches!(poll(&mut old), Poll::Ready(Some(_))));
    assert!(poll(&mut old).is_pending());
    let mut new = open(&lane);
    accept.send(()).unwrap();
    assert!(matches!(poll(&mut old), Poll::Ready(None)));
    assert_eq!(commits(&next_batch(&mut new).unwrap()), [0]);
    // The peer rejects the stream.
    let (accept, accepted) = oneshot::channel();
    let mut rejected = lane.stream(pb::PeerHello::default(), accepted);
    assert!(matches!(poll(&mut rejected), Poll::Ready(Some(_))));
    drop(accept);
    assert!(matches!(poll(&mut rejected), Poll::Ready(None)));
}

/// Creates a bulk send queue and a counter of its free-space notifications.
fn bulk() -> (Arc<Lane>, Arc<AtomicUsize>) {
    let notifications = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&notifications);
    let on_capacity = move || {
        counter.fetch_add(1, Ordering::Relaxed);
    };
    (
        Lane::bulk(Box::new(on_capacity), Arc::default()),
        notifications,
    )
}

#[test]
fn a_bulk_lane_notifies_once_and_drops_only_when_disconnected() {
    let (lane, notifications) = bulk();
    let notifications = || notifications.load(Ordering::Relaxed);
    let mut stream = open(&lane);
    while lane.send_capacity() > 0 {
        lane.offer(vec![mark(SEND_WINDOW_BYTES_MIN / 4)]);
    }
    lane.request_capacity();
    assert_eq!(notifications(), 0);
    while next_batch(&mut stream).is_some() {}
    assert_eq!(
        (notifications(), lane.send_capacity()),
        (1, SEND_WINDOW_BYTES_MIN)
    );
    lane.request_capacity();
    assert_eq!(notifications(), 2, "there is room already");
    lane.offer(vec![mark(10)]);
    assert!(lane.down());
    assert_eq!((lane.send_capacity(), lane.queued_bytes()), (0, 0));
    lane.request_capacity();
    assert_eq!(notifications(), 2);
    lane.up();
    assert_eq!(
        (notifications(), lane.send_capacity()),
        (3, SEND_WINDOW_BYTES_MIN)
    );
}
