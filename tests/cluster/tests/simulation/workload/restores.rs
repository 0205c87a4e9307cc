//! Takes restore points during the faults, restores a topic from one, and finally the whole cluster.

use std::ops::RangeInclusive;
use std::time::Duration;

use rand::seq::IndexedRandom;
use timberline_client::v1::{
    OperationKind, OperationState, RestoreClusterRequest, RestorePoint, RestoreTopicRequest,
};
use timberline_client::{Client, Position, Reason};
use timberline_test_cluster::simulation::elapsed;

use super::context::{Attempt, Context, Feature, ensure, pause, retry};
use super::history::{History, offset, read};
use super::{compaction, events, groups, transactions};

/// A point, and the time from its request to its response.
type Taken = (RestorePoint, RangeInclusive<Duration>);

async fn take(context: &Context) -> Attempt<Taken> {
    let requested_at = elapsed();
    let point = context
        .admin
        .create_restore_point(false, rand::random_ratio(1, 5))
        .await?;
    Ok((point, requested_at..=elapsed()))
}

pub(super) async fn run(context: &Context) {
    pause(2000..=10_000).await;
    let first = retry("a restore point is taken", async || take(context).await).await;
    let mut points = vec![first.clone()];
    tokio::join!(restore_topic(context, &first), async {
        while context.continues_after(0..=6000).await {
            points.extend(take(context).await);
        }
    });
    points.push(retry("a restore point is taken", async || take(context).await).await);
    let chosen = points.choose(&mut rand::rng()).unwrap();
    let report = retry("a point is verified", async || {
        context
            .admin
            .verify_restore_point(chosen.0.number, true)
            .await
    })
    .await;
    assert!(report.damage.is_empty(), "INV-15: {report:?}");
    tokio::join!(
        restore_cluster(context, chosen),
        retry("the restore is done", async || {
            let mut operations = context.admin.list_operations(true).await?;
            operations.retain(|operation| operation.kind() == OperationKind::Restore);
            ensure(
                matches!(&operations[..], [only] if only.state() == OperationState::Done),
                &operations,
            )
        })
    );
    let restores = retry("restores are listed", async || {
        context.admin.list_restores().await
    })
    .await;
    assert!(
        matches!(&restores[..], [only] if only.copied),
        "{restores:?}"
    );
}

async fn restore_topic(context: &Context, (point, window): &Taken) {
    let mut request = RestoreTopicRequest::new(events::TOPIC, "restored");
    (request.number, request.download) = (Some(point.number), rand::random());
    retry("a topic is restored", async || {
        match context.admin.restore_topic(request.clone()).await {
            Err(error) if error.reason() != Some(Reason::TopicExists) => Err(error),
            _ => Ok(()),
        }
    })
    .await;
    let mut window = window.clone();
    for history in events::histories(context) {
        check_copy(history, &context.client, "restored", &mut window).await;
    }
}

async fn restore_cluster(context: &Context, (point, window): &Taken) {
    let mut cluster = super::cluster(1, &[Feature::Restores]);
    cluster.start_all().await;
    let target = Context::new(&cluster, Vec::new(), 1).await;
    let mut request = RestoreClusterRequest::new(&context.store);
    (request.number, request.force, request.download) = (Some(point.number), true, rand::random());
    retry("the cluster is restored", async || {
        target.admin.restore_cluster(request.clone()).await
    })
    .await;

    let topics = retry("the topics are listed", async || {
        target.admin.list_topics(false).await
    })
    .await;
    let exists = |name| topics.iter().any(|topic| topic.name == name);
    let (histories, mut window) = (context.histories.borrow().clone(), window.clone());
    for history in histories.into_values() {
        match exists(history.topic) {
            true => check_copy(history, &target.client, history.topic, &mut window).await,
            false => narrow(&mut window, history, 0),
        }
    }
    if context.has(Feature::Transactions) && exists(transactions::TOPIC) {
        let copies = transactions::count_copies(&target.client).await;
        retry(
            "the restored offsets match the restored transactions",
            async || {
                let offsets = groups::committed(target, transactions::GROUP).await;
                ensure(
                    *offsets.as_ref().unwrap_or(&[0; 2]) == copies,
                    (&offsets, copies),
                )
            },
        )
        .await;
    }
}

async fn check_copy(
    history: &History,
    client: &Client,
    topic: &str,
    window: &mut RangeInclusive<Duration>,
) {
    let end = offset(client, topic, history.partition, Position::Latest).await;
    if history.topic == compaction::TOPIC {
        compaction::check(history, client, topic).await;
    } else {
        let mut records = read(client, topic, history.partition).await;
        let start = offset(client, topic, history.partition, Position::Earliest).await;
        assert!(
            start <= history.start_max.get(),
            "INV-15: the copy of {history} starts at {start}"
        );
        records.retain(|record| record.offset >= start);
        history.observe_from(start, &records);
        assert_eq!(
            start + records.len() as i64,
            end,
            "INV-15: the copy of {history} is incomplete"
        );
    }
    narrow(window, history, end);
}

/// Narrows the time at which a point can have been taken, if its copy of a partition ends at `end`.
fn narrow(window: &mut RangeInclusive<Duration>, history: &History, end: i64) {
    for write in history.writes.borrow().iter() {
        match write.seen {
            Some((_, offset)) if offset < end => {
                *window = write.sent_at.max(*window.start())..=*window.end()
            }
            Some((seen_at, _)) => *window = *window.start()..=seen_at.min(*window.end()),
            None => {}
        }
    }
    assert!(
        !window.is_empty(),
        "INV-15: {history} ends at {end}, which fits no moment: {window:?}"
    );
}
