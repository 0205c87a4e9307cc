//! Group consumer guarantees under coordinator faults.

mod close;
mod listener;
pub(crate) mod service;

use std::time::Duration;

use timberline_client::{
    ApiError, Error, GroupConsumer, GroupOptions, OffsetCommit, OffsetReset, Position, Reason,
};

use crate::broker::Broker;
use crate::{client, with_timeout};
use service::Received::{self, Applied, Commit, Hello, Leave};

/// Fills a partition with batches of three records: `0`, `1`, `2` | `3`, `4`, `5` | …
fn fill(broker: &Broker, partition: usize, records: std::ops::Range<usize>) {
    for first in records.step_by(3) {
        let values: Vec<_> = (first..first + 3)
            .map(|number| number.to_string())
            .collect();
        let values: Vec<_> = values.iter().map(String::as_str).collect();
        broker.fill(partition, &[&values]);
    }
}

fn options() -> GroupOptions {
    GroupOptions::new("g").topics(["t"])
}

/// Returns options that commit offsets only explicitly or when a partition is released.
fn without_periodic_commits() -> GroupOptions {
    options().auto_commit(Duration::from_hours(1))
}

async fn member(broker: &Broker, options: GroupOptions) -> GroupConsumer {
    let client = client(broker).await;
    let consumer = client.group_consumer(options).await.unwrap();
    broker.state.groups.joined(1).await;
    consumer
}

/// Starts a group member and assigns it the given partitions.
async fn member_of(broker: &Broker, options: GroupOptions, partitions: &[i32]) -> GroupConsumer {
    let consumer = member(broker, options).await;
    broker.state.groups.assign(1, partitions, partitions);
    broker.state.groups.applied(1).await;
    consumer
}

async fn expect(consumer: &mut GroupConsumer, partition: i32, offsets: std::ops::Range<i64>) {
    for offset in offsets {
        let record = with_timeout(consumer.recv()).await.unwrap();
        assert_eq!((record.partition, record.offset), (partition, offset));
    }
}

/// Asserts that no record arrives for a short time.
async fn expect_nothing(consumer: &mut GroupConsumer) {
    let waited = tokio::time::timeout(Duration::from_millis(50), consumer.recv()).await;
    assert!(waited.is_err(), "{waited:?}");
}

fn commits(broker: &Broker) -> Vec<Received> {
    let received = broker.state.groups.received();
    let is_commit = |message: &Received| matches!(message, Commit(..));
    received.into_iter().filter(is_commit).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_partitions_are_committed_before_the_acknowledgement() {
    let broker = Broker::start(2).await;
    fill(&broker, 0, 0..30);
    let groups = &broker.state.groups;
    let mut consumer = member_of(&broker, without_periodic_commits(), &[0]).await;
    expect(&mut consumer, 0, 0..5).await;
    // The application is still processing record 4.
    groups.assign(2, &[1], &[1]);
    fill(&broker, 1, 0..3);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(!groups.received().contains(&Applied(2)));
    // The next poll returns records of the new assignment.
    expect(&mut consumer, 1, 0..3).await;
    let received = groups.received();
    let tail = received
        .iter()
        .filter(|message| !matches!(message, Applied(1) | Hello(..)));
    let tail: Vec<_> = tail.cloned().collect();
    assert_eq!(tail, [Commit(0, 5, false), Applied(2)]);
    assert_eq!(consumer.position("t", 0), None);
    assert_eq!(consumer.assignment().len(), 1);
    assert_eq!(consumer.membership().borrow().epoch, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_loss_and_go_away_do_not_interrupt_consumption() {
    let broker = Broker::start(2).await;
    fill(&broker, 0, 0..300);
    let groups = &broker.state.groups;
    let mut consumer = member_of(&broker, without_periodic_commits(), &[0, 1]).await;
    for round in 0..4_i64 {
        match round % 2 {
            0 => groups.break_stream(),
            _ => {
                let reason = "draining".to_owned();
                let kind = timberline_proto::v1::JoinGoAway { reason };
                groups.send(timberline_proto::v1::join_response::Kind::GoAway(kind));
            }
        }
        expect(&mut consumer, 0, round * 30..(round + 1) * 30).await;
        groups.joined(round as usize + 2).await;
        // The assignment is unchanged.
        groups.assign(1, &[0, 1], &[]);
    }
    let back = groups.received();
    let back = back
        .iter()
        .filter(|message| matches!(message, Hello(Some(_), _)));
    let expected = Hello(Some("m1".to_owned()), vec![0, 1]);
    assert!(back.clone().count() == 4 && back.into_iter().all(|message| *message == expected));
    expect(&mut consumer, 0, 120..150).await;
    assert_eq!(commits(&broker), []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fenced_or_expired_member_resumes_at_the_committed_offset() {
    let broker = Broker::start(1).await;
    fill(&broker, 0, 0..60);
    let groups = &broker.state.groups;
    groups.script(|script| script.session_ms = 2_000);
    let mut consumer = member_of(&broker, without_periodic_commits(), &[0]).await;
    expect(&mut consumer, 0, 0..9).await;
    with_timeout(consumer.commit()).await.unwrap();
    expect(&mut consumer, 0, 9..12).await;
    groups.fail(Reason::MemberFenced);
    groups.joined(2).await;
    assert_eq!(groups.received().last(), Some(&Hello(None, vec![])));
    groups.assign(7, &[0], &[0]);
    groups.applied(7).await;
    expect(&mut consumer, 0, 9..15).await;
    // Heartbeats get no response, so the session expires.
    groups.script(|script| script.unresponsive = true);
    groups
        .until("it comes back holding nothing", |script| {
            script
                .received
                .contains(&Hello(Some("m2".to_owned()), vec![]))
        })
        .await;
    expect_nothing(&mut consumer).await;
    let hellos = groups.0.lock().hellos.len();
    groups.script(|script| script.unresponsive = false);
    groups.joined(hellos + 1).await;
    groups.assign(8, &[0], &[0]);
    groups.applied(8).await;
    expect(&mut consumer, 0, 9..12).await;
    assert_eq!(commits(&broker), [Commit(0, 9, false)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_coordinator_does_not_change_membership_or_position() {
    let broker = Broker::start(1).await;
    fill(&broker, 0, 0..60);
    let groups = &broker.state.groups;
    let mut consumer = member_of(&broker, without_periodic_commits(), &[0]).await;
    expect(&mut consumer, 0, 0..9).await;
    with_timeout(consumer.commit()).await.unwrap();
    // The member is fenced, and at first gets neither the topic nor its committed offsets.
    groups.fail(Reason::MemberFenced);
    groups.joined(2).await;
    groups.fail(Reason::UnknownTopic);
    groups.joined(3).await;
    let unknown = ApiError::new(Reason::UnknownTopic, "never heard of it");
    groups.script(|script| script.reject_offset_fetches.push_back(unknown));
    groups.assign(7, &[0], &[]);
    groups.applied(7).await;
    expect(&mut consumer, 0, 9..15).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn poll_timeout_is_reported_and_the_member_rejoins() {
    let broker = Broker::start(1).await;
    fill(&broker, 0, 0..6);
    let groups = &broker.state.groups;
    groups.script(|script| script.session_ms = 2_000);
    let mut consumer = member_of(&broker, without_periodic_commits(), &[0]).await;
    expect(&mut consumer, 0, 0..2).await;
    groups
        .until("its age is told", |script| script.since_poll_ms > 100)
        .await;
    groups.fail(Reason::PollTimeout);
    let reported = with_timeout(async {
        loop {
            match consumer.recv().await {
                Ok(_) => {}
                Err(error) => break error,
            }
        }
    });
    assert_eq!(reported.await.reason(), Some(Reason::PollTimeout));
    assert_eq!(groups.received().last(), Some(&Applied(1)));
    // Polling again rejoins the group.
    expect_nothing(&mut consumer).await;
    groups.joined(2).await;
    assert_eq!(groups.received().last(), Some(&Hello(None, vec![])));
    groups.assign(2, &[0], &[0]);
    expect(&mut consumer, 0, 0..6).await;
    groups
        .until("it polls", |script| script.since_poll_ms == 0)
        .await;
    // Replacement by another instance is fatal.
    groups.fail(Reason::InstanceFenced);
    for _ in 0..2 {
        let error = with_timeout(consumer.recv()).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::InstanceFenced));
    }
    with_timeout(consumer.close()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reset_policy_applies_but_added_partitions_start_at_the_beginning() {
    let broker = Broker::start(1).await;
    fill(&broker, 0, 0..9);
    let groups = &broker.state.groups;
    let latest = without_periodic_commits().offset_reset(OffsetReset::Latest);
    let mut consumer = member_of(&broker, latest, &[0]).await;
    expect_nothing(&mut consumer).await;
    // The reset offset is committed so that the next owner uses it too.
    groups
        .until("the choice is committed", |script| {
            script.committed.contains_key(&0)
        })
        .await;
    assert_eq!(commits(&broker), [Commit(0, 9, false)]);
    // A partition is added.
    broker.add_partition();
    fill(&broker, 1, 0..3);
    groups.assign(2, &[0, 1], &[1]);
    groups.applied(2).await;
    expect(&mut consumer, 1, 0..3).await;
    fill(&broker, 0, 9..12);
    expect(&mut consumer, 0, 9..12).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_reset_policy_lets_the_application_choose() {
    let broker = Broker::start(2).await;
    fill(&broker, 0, 0..9);
    fill(&broker, 1, 0..3);
    broker.state.groups.script(|script| {
        script.committed.insert(1, 0);
    });
    let strict = without_periodic_commits().offset_reset(OffsetReset::Error);
    let mut consumer = member_of(&broker, strict, &[0, 1]).await;
    let mut read = 0;
    let error = loop {
        match with_timeout(consumer.recv()).await {
            Ok(record) => {
                assert_eq!(record.partition, 1);
                read += 1;
            }
            Err(error) => break error,
        }
    };
    let (group, topic, partition) = ("g".to_owned(), "t".to_owned(), 0);
    let expected = Error::NoCommittedOffset {
        group,
        topic,
        partition,
    };
    assert_eq!(error, expected);
    assert_eq!(consumer.position("t", 0), None);
    expect(&mut consumer, 1, read..3).await;
    // The other partition has no position, so it is not committed.
    with_timeout(consumer.commit()).await.unwrap();
    assert_eq!(commits(&broker), [Commit(1, 3, false)]);
    consumer.seek("t", 0, Position::Offset(6)).await.unwrap();
    expect(&mut consumer, 0, 6..9).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_are_retried_and_rewind_only_explicitly() {
    let broker = Broker::start(2).await;
    fill(&broker, 0, 0..30);
    let groups = &broker.state.groups;
    let manual = options().auto_commit(None);
    let mut consumer = member_of(&broker, manual, &[0]).await;
    let first = with_timeout(consumer.recv()).await.unwrap();
    expect(&mut consumer, 0, 1..6).await;
    // Commit by record and by position.
    with_timeout(consumer.commit_offsets([OffsetCommit::after(&first)]))
        .await
        .unwrap();
    groups.script(|script| {
        for reason in [
            Reason::NotCoordinator,
            Reason::NoCoordinator,
            Reason::Overloaded,
        ] {
            script
                .reject_commits
                .push_back(ApiError::new(reason, "again"));
        }
    });
    with_timeout(consumer.commit()).await.unwrap();
    assert_eq!(commits(&broker), [Commit(0, 1, false), Commit(0, 6, false)]);
    let older = OffsetCommit::new("t", 0, 2);
    let error = with_timeout(consumer.commit_offsets([older.clone()]))
        .await
        .unwrap_err();
    assert_eq!(error.reason(), Some(Reason::CommitBehind));
    with_timeout(consumer.commit_offsets([older.rewind()]))
        .await
        .unwrap();
    // A seek allows the commit to rewind.
    consumer.seek("t", 0, Position::Earliest).await.unwrap();
    expect(&mut consumer, 0, 0..1).await;
    with_timeout(consumer.commit()).await.unwrap();
    assert_eq!(
        commits(&broker)[2..],
        [Commit(0, 2, true), Commit(0, 1, true)]
    );
    // Commit from another task, asynchronously, and for an unassigned partition.
    let committer = consumer.committer();
    let elsewhere = tokio::spawn(async move {
        drop(committer.commit_async([OffsetCommit::new("t", 0, 3)]));
        let last = committer.commit([OffsetCommit::new("t", 0, 4).metadata("x")]);
        last.await.unwrap();
        committer.commit([OffsetCommit::new("t", 1, 4)]).await
    });
    let error = with_timeout(elsewhere).await.unwrap().unwrap_err();
    std::assert_matches!(error, Error::NotAssigned { partition: 1, .. });
    assert_eq!(groups.0.lock().committed[&0], 4);
    // Without auto-commit, `close` commits nothing.
    expect(&mut consumer, 0, 1..9).await;
    with_timeout(consumer.close()).await.unwrap();
    assert_eq!(groups.0.lock().committed[&0], 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn processed_records_are_auto_committed() {
    let broker = Broker::start(1).await;
    fill(&broker, 0, 0..30);
    let groups = &broker.state.groups;
    let often = options().auto_commit(Duration::from_millis(10));
    let mut consumer = member_of(&broker, often, &[0]).await;
    expect(&mut consumer, 0, 0..4).await;
    // The last record is still being processed.
    groups
        .until("a commit", |script| script.committed.get(&0) == Some(&3))
        .await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(groups.0.lock().committed[&0], 3);
    let batch = with_timeout(consumer.recv_batch()).await.unwrap();
    assert_eq!((batch.first_offset(), batch.next_offset()), (4, 6));
    groups
        .until("a commit", |script| script.committed.get(&0) == Some(&4))
        .await;
    // `close` marks all returned records as processed.
    with_timeout(consumer.close()).await.unwrap();
    let received = groups.received();
    assert_eq!(
        received[received.len() - 2..],
        [Commit(0, 6, false), Leave(false)]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pausing_a_partition_does_not_affect_others() {
    let broker = Broker::start(2).await;
    fill(&broker, 0, 0..9);
    let mut consumer = member_of(&broker, without_periodic_commits(), &[0, 1]).await;
    expect(&mut consumer, 0, 0..4).await;
    consumer.pause("t", 0).unwrap();
    assert_eq!(consumer.is_paused("t", 0), Some(true));
    expect_nothing(&mut consumer).await;
    fill(&broker, 1, 0..3);
    expect(&mut consumer, 1, 0..3).await;
    assert_eq!(consumer.lag("t", 1), Some(0));
    consumer.resume("t", 0).unwrap();
    expect(&mut consumer, 0, 4..9).await;
    let error = consumer.pause("t", 7).unwrap_err();
    std::assert_matches!(error, Error::NotAssigned { .. });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leaving_static_member_announces_its_return() {
    let broker = Broker::start(1).await;
    fill(&broker, 0, 0..3);
    let mut consumer = member_of(
        &broker,
        without_periodic_commits().instance_id("i".to_owned()),
        &[0],
    )
    .await;
    expect(&mut consumer, 0, 0..3).await;
    let hello = broker.state.groups.0.lock().hellos[0].clone();
    assert_eq!(hello.instance_id.as_deref(), Some("i"));
    with_timeout(consumer.close()).await.unwrap();
    let received = broker.state.groups.received();
    assert_eq!(
        received[received.len() - 2..],
        [Commit(0, 3, false), Leave(true)]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_consumer_does_not_commit_its_current_record() {
    let broker = Broker::start(1).await;
    fill(&broker, 0, 0..3);
    let mut consumer = member_of(&broker, without_periodic_commits(), &[0]).await;
    expect(&mut consumer, 0, 0..3).await;
    drop(consumer);
    let groups = &broker.state.groups;
    groups
        .until("it leaves", |script| {
            script.received.contains(&Leave(false))
        })
        .await;
    assert_eq!(commits(&broker), [Commit(0, 2, false)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_options_are_rejected() {
    let broker = Broker::start(1).await;
    let client = client(&broker).await;
    for (options, named) in [
        (GroupOptions::new("").topics(["t"]), "group"),
        (GroupOptions::new("g"), "topics, topic_pattern"),
        (
            options().session_timeout(Duration::from_millis(1)),
            "session_timeout",
        ),
        (options().auto_commit(Duration::ZERO), "auto_commit"),
    ] {
        match client.group_consumer(options).await.err() {
            Some(Error::InvalidOption { option, .. }) => assert_eq!(option, named),
            other => panic!("{other:?}"),
        }
    }
}
