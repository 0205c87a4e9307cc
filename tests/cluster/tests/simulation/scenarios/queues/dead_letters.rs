//! Dead letters and redrives.

use timberline_client::DEAD_LETTER_TOPIC;
use timberline_client::v1::MissingOriginal;

use super::*;

const SETTINGS: &[(&str, &str)] = &[(DEAD_LETTER_TOPIC, "dead")];

impl Site {
    /// Rejects records, and waits until the queue has copied `total`.
    async fn reject(&self, worker: &QueueConsumer, count: usize, total: i64) {
        for _ in 0..count {
            next(worker).await.reject("invalid").await.unwrap();
        }
        progress(&self.admin, |queue| queue.totals().dead_lettered == total).await;
    }
}

#[apply(scenario!)]
async fn redrive_is_invisible_to_other_groups() {
    let site = Site::start(3, SETTINGS).await;
    site.write(&["a", "b"]).await;
    let (own, other) = (site.worker().await, worker(&site.client, "other").await);
    site.reject(&own, 1, 1).await;
    accept(&own, "b", 1).await;
    for value in ["a", "b"] {
        accept(&other, value, 1).await;
    }
    for expected in [1, 0] {
        let redrive = site.admin.redrive_queue("q", MissingOriginal::Stop).await;
        assert_eq!(redrive.unwrap().reopened, expected);
    }
    accept(&own, "a", 1).await;
    site.write(&["c"]).await;
    accept(&own, "c", 1).await;
    accept(&other, "c", 1).await;
    assert_eq!(site.cluster.read("t", 0).await.len(), 3);
}

#[apply(scenario!)]
async fn a_redrive_stops_at_a_missing_original_unless_it_may_republish() {
    let site = Site::start(1, SETTINGS).await;
    site.write(&["a", "b"]).await;
    let worker = site.worker().await;
    site.reject(&worker, 2, 2).await;
    site.trim(1).await;
    let redrive = async |missing| site.admin.redrive_queue("q", missing).await.unwrap();
    let stopped = redrive(MissingOriginal::Stop).await;
    assert_eq!((stopped.reopened, stopped.stopped.len()), (0, 1));
    let done = redrive(MissingOriginal::Republish).await;
    assert_eq!((done.reopened, done.republished), (1, 1));
    let (first, second) = (next(&worker).await, next(&worker).await);
    let mut values = [first.value.clone(), second.value.clone()];
    values.sort();
    assert_eq!(values, [Some("a".into()), Some("b".into())]);
}

/// After an unclean recovery, a dead letter can name an offset that has another record.
#[apply(scenario!)]
async fn a_redrive_does_not_reopen_another_record_at_the_same_offset() {
    let site = Site::start(1, SETTINGS).await;
    site.write(&["a"]).await;
    let worker = site.worker().await;
    site.reject(&worker, 1, 1).await;
    let topic_id = site.client.metadata("t").await.unwrap().id().to_string();
    let origin = [
        ("group", "q"),
        ("topic", "t"),
        ("topic.id", &topic_id),
        ("partition", "0"),
        ("offset", "0"),
    ];
    let letter = ProducerRecord::value("dead", "lost");
    let letter = origin.iter().fold(letter, |letter, (name, value)| {
        letter.with_header(
            format!("__dlq.errors.{name}"),
            Some(value.to_string().into()),
        )
    });
    site.send([letter]).await;
    let redrive = site.admin.redrive_queue("q", MissingOriginal::Republish);
    let done = redrive.await.unwrap();
    assert_eq!((done.reopened, done.republished), (1, 1));
    let mut values = [next(&worker).await, next(&worker).await].map(|job| job.value.clone());
    values.sort();
    assert_eq!(values, [Some("a".into()), Some("lost".into())]);
}

#[apply(scenario!)]
async fn a_copy_that_is_too_large_stops_a_redrive_without_repeating_the_others() {
    let site = Site::start(1, SETTINGS).await;
    let values = ["small".to_owned(), "x".repeat(200_000)];
    site.send(values.map(|value| ProducerRecord::value("t", value)))
        .await;
    site.reject(&site.worker().await, 2, 2).await;
    site.trim(2).await;
    let limit = [ConfigChange::set("max.message.bytes", "100000")];
    site.admin.alter_config("t", &limit, false).await.unwrap();
    for republished in [1, 0] {
        let redrive = site
            .admin
            .redrive_queue("q", MissingOriginal::Republish)
            .await
            .unwrap();
        assert_eq!(
            (redrive.republished, redrive.stopped.len()),
            (republished, 1)
        );
    }
    let worker = site.worker().await;
    site.write(&["last"]).await;
    accept(&worker, "small", 1).await;
    accept(&worker, "last", 1).await;
}

#[apply(scenario!)]
async fn dead_letters_wait_for_their_topic_without_blocking_other_records() {
    let site = Site::start(3, SETTINGS).await;
    site.admin.delete_topic("dead", false).await.unwrap();
    site.write(&["a", "b"]).await;
    let worker = site.worker().await;
    site.reject(&worker, 1, 0).await;
    accept(&worker, "b", 1).await;
    worker.close().await;
    let queue = progress(&site.admin, |queue| !queue.problem.is_empty()).await;
    assert_eq!((queue.dead_letters_pending, queue.lag), (1, Some(1)));
    // The new leader has no worker, and must still copy the record.
    transfer(&site.cluster, "t", site.leader().await % 3 + 1).await;
    site.cluster.topic("dead", 1, 3).await;
    progress(&site.admin, |queue| queue.totals().dead_lettered == 1).await;
    assert_eq!(site.cluster.read("dead", 0).await, [(0, "a".to_owned())]);
}

/// Each round crashes the leader at a later point after a rejection. The simulator covers every
/// order of the steps.
#[apply(scenario!)]
async fn forwarding_copies_once_with_a_crash_at_every_step() {
    let mut site = Site::start(3, SETTINGS).await;
    let values = ["a", "b", "c", "d", "e", "f"];
    for (round, value) in (0..).zip(values) {
        site.client = connect(&site.cluster).await;
        site.write(&[value]).await;
        let leader = site.leader().await;
        let receipt = receive(site.cluster.at(leader), "q", "t").await.receipt;
        let rejected = acknowledge(site.cluster.at(leader), &receipt, AcknowledgeType::Reject);
        assert_eq!(rejected.await, None);
        tokio::time::sleep(Duration::from_millis(round * round)).await;
        site.cluster.at_mut(leader).crash(true).await;
        site.cluster.start_all().await;
        site.cluster.in_sync("t", 3).await;
    }
    let admin = connect(&site.cluster).await.admin();
    assert_eq!(
        progress(&admin, |queue| queue.lag == Some(0))
            .await
            .totals()
            .dead_lettered,
        6
    );
    let copies = site.cluster.read("dead", 0).await;
    let mut copies = Vec::from_iter(copies.into_iter().map(|(_, value)| value));
    copies.sort();
    assert_eq!(copies, values);
}

#[apply(scenario!)]
async fn concurrent_redrives_return_each_dead_letter_once() {
    let site = Site::start(3, SETTINGS).await;
    site.write(&["a", "b", "c"]).await;
    site.reject(&site.worker().await, 3, 3).await;
    let redrives = [(); 4].map(|()| site.admin.redrive_queue("q", MissingOriginal::Stop));
    let done = futures::future::try_join_all(redrives).await.unwrap();
    assert_eq!(done.iter().map(|one| one.reopened).sum::<i64>(), 3);
}
