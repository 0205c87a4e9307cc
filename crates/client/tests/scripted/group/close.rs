//! What `close` reports: lost commits and unfinished listeners, unless the application knows.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use timberline_client::{
    ApiError, AssignedPartition, Error, GroupConsumer, GroupOptions, ListenerFuture, OffsetCommit,
    Position, Reason, RebalanceListener, Revocation,
};

use super::{expect, expect_nothing, fill, member_of, options, without_periodic_commits};
use crate::broker::Broker;
use crate::{client, with_timeout};

async fn after_three_records(options: GroupOptions) -> (Broker, GroupConsumer) {
    let broker = Broker::start(1).await;
    fill(&broker, 0, 0..3);
    let mut consumer = member_of(&broker, options, &[0]).await;
    expect(&mut consumer, 0, 0..3).await;
    (broker, consumer)
}

fn reject_next_commit(broker: &Broker, reason: Reason) {
    let error = ApiError::new(reason, "scripted");
    broker
        .state
        .groups
        .script(|script| script.reject_commits.push_back(error));
}

async fn close(consumer: GroupConsumer) -> Result<(), Option<Reason>> {
    with_timeout(consumer.close())
        .await
        .map_err(|error| error.reason())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_commit_is_reported_once() {
    const REFUSED: Reason = Reason::InvalidArgument;
    let (broker, consumer) = after_three_records(without_periodic_commits()).await;
    reject_next_commit(&broker, REFUSED);
    assert_eq!(close(consumer).await, Err(Some(REFUSED)));

    let (broker, mut consumer) = after_three_records(options().auto_commit(None)).await;
    reject_next_commit(&broker, REFUSED);
    drop(consumer.commit_async());
    assert_eq!(close(consumer).await, Err(Some(REFUSED)));

    let (broker, mut consumer) = after_three_records(options().auto_commit(None)).await;
    reject_next_commit(&broker, REFUSED);
    assert!(with_timeout(consumer.commit()).await.is_err());
    assert_eq!(close(consumer).await, Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_may_no_longer_commit_stops() {
    for reason in [Reason::Unauthenticated, Reason::PermissionDenied] {
        let (broker, mut consumer) = after_three_records(options().auto_commit(None)).await;
        reject_next_commit(&broker, reason);
        drop(consumer.commit_async());
        let stopped = with_timeout(consumer.recv()).await.unwrap_err();
        assert_eq!(stopped.reason(), Some(reason));
        assert_eq!(close(consumer).await, Ok(()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_later_commit_makes_up_for_a_rejected_one() {
    let (broker, mut consumer) = after_three_records(options().auto_commit(None)).await;
    reject_next_commit(&broker, Reason::InvalidArgument);
    drop(consumer.commit_async());
    broker
        .state
        .groups
        .until("the rejection", |script| script.reject_commits.is_empty())
        .await;
    drop(consumer.commit_async());
    assert_eq!(close(consumer).await, Ok(()));
    assert_eq!(broker.state.groups.0.lock().committed[&0], 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreachable_coordinator_matters_only_with_uncommitted_records() {
    for is_committed in [false, true] {
        let options = without_periodic_commits().leave_timeout(Duration::from_millis(200));
        let (mut broker, mut consumer) = after_three_records(options).await;
        if is_committed {
            with_timeout(consumer.commit()).await.unwrap();
        }
        broker.kill();
        let mut membership = consumer.membership();
        with_timeout(membership.wait_for(|state| !state.connected))
            .await
            .unwrap();
        let closed = with_timeout(consumer.close()).await;
        assert!(
            matches!(
                (is_committed, &closed),
                (true, Ok(())) | (false, Err(Error::Timeout { .. }))
            ),
            "{closed:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_partitions_are_reported_until_the_application_consumes_again() {
    for consumes_again in [false, true] {
        let (broker, mut consumer) = after_three_records(without_periodic_commits()).await;
        let groups = &broker.state.groups;
        groups.fail(Reason::MemberFenced);
        groups.joined(2).await;
        if consumes_again {
            expect_nothing(&mut consumer).await;
        }
        groups.assign(2, &[], &[]);
        groups.applied(2).await;
        let expected = if consumes_again {
            Ok(())
        } else {
            Err(Some(Reason::MemberFenced))
        };
        assert_eq!(close(consumer).await, expected);
    }
}

#[tokio::test]
async fn commits_that_were_never_sent_are_reported() {
    let (_broker, consumer) = after_three_records(options().auto_commit(None)).await;
    drop(consumer.commit_offsets_async([OffsetCommit::new("t", 7, 1)]));
    assert!(matches!(
        with_timeout(consumer.close()).await,
        Err(Error::NotAssigned { .. })
    ));

    // On this runtime, the driver cannot run during the loop.
    let (_broker, consumer) = after_three_records(options().auto_commit(None)).await;
    for offset in std::iter::repeat_n(1, 10_000).chain([3]) {
        drop(consumer.commit_offsets_async([OffsetCommit::new("t", 0, offset)]));
    }
    assert!(matches!(
        with_timeout(consumer.close()).await,
        Err(Error::TooManyCommits { .. })
    ));
}

/// Counts its calls. Its first `revoked` panics or never returns.
struct Faulty {
    panics: bool,
    assigned: AtomicUsize,
    revoked: AtomicUsize,
}

impl RebalanceListener for Faulty {
    fn assigned<'a>(&'a self, _: &'a mut [AssignedPartition]) -> ListenerFuture<'a> {
        self.assigned.fetch_add(1, Ordering::SeqCst);
        Box::pin(async {})
    }

    fn revoked<'a>(&'a self, _: &'a Revocation) -> ListenerFuture<'a> {
        if self.revoked.fetch_add(1, Ordering::SeqCst) > 0 {
            return Box::pin(async {});
        }
        assert!(!self.panics, "as scripted");
        Box::pin(std::future::pending())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unfinished_listener_is_reported() {
    for panics in [false, true] {
        let broker = Broker::start(2).await;
        let groups = &broker.state.groups;
        fill(&broker, 1, 0..3);
        let listener = Arc::new(Faulty {
            panics,
            assigned: AtomicUsize::new(0),
            revoked: AtomicUsize::new(0),
        });
        let leave_timeout = Duration::from_millis(if panics { 20_000 } else { 200 });
        let options = options().auto_commit(None).leave_timeout(leave_timeout);
        let mut consumer = client(&broker)
            .await
            .group_consumer_with(options, listener.clone())
            .await
            .unwrap();
        groups.joined(1).await;
        groups.assign(1, &[0], &[0]);
        groups
            .until("the listener", |_| {
                listener.assigned.load(Ordering::SeqCst) == 1
            })
            .await;
        if panics {
            // The listener is still called after its panic.
            groups.assign(2, &[1], &[1]);
            expect(&mut consumer, 1, 0..3).await;
            assert_eq!(listener.assigned.load(Ordering::SeqCst), 2);
        }
        let error = with_timeout(consumer.close()).await.unwrap_err();
        std::assert_matches!(
            error,
            Error::ListenerUnfinished {
                method: "revoked",
                ..
            }
        );
        assert_eq!(error.to_string().contains("as scripted"), panics, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_beyond_the_end_does_not_replay_the_partition() {
    let (_broker, mut consumer) = after_three_records(options().auto_commit(None)).await;
    consumer.seek("t", 0, Position::Offset(4)).await.unwrap();
    let next = with_timeout(consumer.recv()).await;
    std::assert_matches!(next, Err(Error::OffsetOutOfRange { offset: 4, .. }));
}
