//! Rollbacks, and the state of a restored cluster's topics, groups and producers.

use timberline_broker::config::Maybe;
use timberline_client::v1::RollBackClusterRequest;
use timberline_client::{PointChoice, ResetTarget, ResetTo, RestoreRequest};

use super::*;

fn choice(point: &RestorePoint) -> PointChoice {
    PointChoice {
        number: Some(point.number),
        ..Default::default()
    }
}

impl Site {
    async fn roll_back(&self, point: &RestorePoint) {
        let rollback = RollBackClusterRequest {
            number: Some(point.number),
            ..RollBackClusterRequest::default()
        };
        self.admin.roll_back_cluster(rollback).await.unwrap();
        self.until_copied().await;
    }

    async fn reconnect(&mut self) {
        self.client = Site::connect(&self.cluster).await;
        self.admin = self.client.admin();
    }

    async fn seek(&self, offset: i64) {
        let targets = [ResetTarget {
            topic: "t".to_owned(),
            partitions: Vec::new(),
            to: ResetTo::Offset(offset),
        }];
        let reset = async || {
            self.admin
                .reset_group_offsets("g", &targets, false)
                .await
                .ok()
        };
        until("the group is reset", reset).await;
        assert_eq!(self.committed().await, [offset]);
    }

    async fn committed(&self) -> Vec<i64> {
        let offsets = async || self.admin.group_offsets("g", &[]).await.ok();
        let offsets = until("the offsets are read", offsets).await;
        offsets.iter().filter_map(|at| at.offset).collect()
    }
}

#[apply(scenario!)]
async fn a_rollback_restores_topics_and_positions_and_can_be_undone() {
    let mut site = Site::start(3, |config| config.backup.retention = Span(2_000)).await;
    site.create("t", &[]).await;
    site.write("t", 0..12).await;
    site.seek(4).await;
    let worker = site
        .client
        .queue_consumer(QueueOptions::new("q", "t"))
        .await
        .unwrap();
    next(&worker).await.accept().await.unwrap();
    progress(&site.admin, |queue| queue.totals().accepted == 1).await;
    worker.close().await;
    let good = site.point(true).await;
    site.write("t", 12..20).await;
    site.seek(20).await;
    site.create("later", &[]).await;
    let attempts = [ConfigChange::set(DEAD_LETTER_TOPIC, "later")];
    site.admin.alter_queue_config("q", &attempts).await.unwrap();
    let bad = site.point(true).await;

    site.roll_back(&good).await;
    site.reconnect().await;
    assert_eq!(site.admin.list_topics(false).await.unwrap().len(), 1);
    assert_eq!(site.committed().await, [4]);
    let settings = site.admin.describe_queue_config("q").await.unwrap();
    assert!(
        !format!("{settings:?}").contains("\"later\""),
        "{settings:?}"
    );
    let worker = site
        .client
        .queue_consumer(QueueOptions::new("q", "t"))
        .await
        .unwrap();
    assert_eq!(next(&worker).await.offset, 1);
    drop(worker);
    site.check("t", 0..12).await;
    let listed = site.admin.list_restore_points().await.unwrap();
    let abandoned = listed.points.iter().filter(|point| point.abandoned);
    assert_eq!(
        Vec::from_iter(abandoned.map(|point| point.number)),
        [bad.number]
    );

    // Several sweeps pass.
    for _ in 0..4 {
        site.point(false).await;
        tokio::time::sleep(Duration::from_millis(1_500)).await;
    }
    for point in [&good, &bad] {
        let report = site.admin.verify_restore_point(point.number, true).await;
        assert_eq!(report.unwrap().damage, []);
    }
    site.roll_back(&bad).await;
    site.kill().await;
    site.restart().await;
    site.check("t", 0..20).await;
    site.check("later", 0..0).await;
    assert_eq!(site.committed().await, [20]);
}

#[apply(scenario!)]
async fn a_rollback_fences_running_producers_until_they_restart() {
    let mut site = Site::start(1, |_| {}).await;
    site.create("t", &[]).await;
    let point = site.point(false).await;
    let options = TransactionOptions::default();
    let mut old = site
        .client
        .transactional_producer("p", options.clone())
        .await
        .unwrap();
    let open = old.transaction().await.unwrap();
    open.send(ProducerRecord::value("t", "lost")).await.unwrap();
    open.flush().await.unwrap();
    site.roll_back(&point).await;
    assert_eq!(
        open.commit().await.unwrap_err().reason(),
        Some(Reason::ProducerFenced)
    );

    site.reconnect().await;
    let mut new = site
        .client
        .transactional_producer("p", options)
        .await
        .unwrap();
    let transaction = new.transaction().await.unwrap();
    transaction
        .send(ProducerRecord::value("t", "new"))
        .await
        .unwrap();
    transaction.commit().await.unwrap();
    assert_eq!(site.read("t").await, [(0, Some("new".to_owned()))]);
}

#[apply(scenario!)]
async fn a_surviving_producer_is_fenced_in_a_later_topic() {
    let site = Site::start(1, |_| {}).await;
    site.create("t", &[]).await;
    let point = site.point(false).await;
    let producer = site.cluster.at(1).new_producer().await;
    site.roll_back(&point).await;
    site.create("later", &[]).await;
    site.write("later", 0..1).await;
    let request = once("later", 0, "old", Some((producer, 0)));
    let rejected = put(site.cluster.at(1).channel(), request).await;
    assert_eq!(rejected.unwrap_err().reason, Some(Reason::ProducerFenced));
}

#[apply(scenario!)]
async fn a_rollback_from_a_copy_of_the_directory_keeps_the_later_points_apart() {
    let mut site = Site::start(1, |_| {}).await;
    site.create("t", &[]).await;
    site.write("t", 0..6).await;
    site.point(false).await;
    site.cluster.at_mut(1).stop().await;
    let copy = site.cluster.at(1).disk.fork(7);
    site.restart().await;
    site.write("t", 6..18).await;
    let pinned = site.point(true).await;
    site.point(false).await;
    site.kill().await;

    site.cluster.at_mut(1).disk = copy;
    site.cluster.at_mut(1).config.backup.retention = Span(1_000);
    site.restart().await;
    site.write("t", 6..8).await;
    for _ in 0..4 {
        assert!(site.point(false).await.number > pinned.number + 1);
        tokio::time::sleep(Duration::from_millis(1_500)).await;
    }
    let listed = site.admin.list_restore_points().await.unwrap();
    let first = &listed.points[0];
    assert_eq!(
        (first.number, first.pinned, first.abandoned),
        (pinned.number, true, true)
    );
    site.kill().await;

    let (target, mut request) = (Site::start(1, |_| {}).await, source_topic(&site, "current"));
    target.admin.restore_topic(request).await.unwrap();
    target.check("current", 0..8).await;
    request = source_topic(&site, "abandoned");
    request.number = Some(pinned.number);
    target.admin.restore_topic(request).await.unwrap();
    target.check("abandoned", 0..18).await;
}

#[apply(scenario!)]
async fn a_redrive_finds_its_originals_after_a_rollback() {
    let mut site = Site::start(1, |_| {}).await;
    site.create("t", &[]).await;
    site.create("dead", &[]).await;
    site.write("t", 0..1).await;
    let settings = [ConfigChange::set(DEAD_LETTER_TOPIC, "dead")];
    site.admin.alter_queue_config("q", &settings).await.unwrap();
    let worker = site
        .client
        .queue_consumer(QueueOptions::new("q", "t"))
        .await
        .unwrap();
    next(&worker).await.reject("invalid").await.unwrap();
    progress(&site.admin, |queue| queue.totals().dead_lettered == 1).await;
    worker.close().await;
    let point = site.point(true).await;
    site.roll_back(&point).await;
    site.reconnect().await;
    let redrive = site.admin.redrive_queue("q", Default::default()).await;
    assert_eq!(redrive.unwrap().reopened, 1);
}

fn source_topic(source: &Site, new_name: &str) -> RestoreTopicRequest {
    let mut request = RestoreTopicRequest::new("t", new_name);
    request.url = source.request().url;
    request
}

#[apply(scenario!)]
async fn a_point_has_the_positions_of_a_group_and_a_queue_in_a_restored_topic() {
    let site = Site::start(1, |_| {}).await;
    site.create("t", &[]).await;
    site.write("t", 0..6).await;
    site.seek(4).await;
    let worker = site
        .client
        .queue_consumer(QueueOptions::new("q", "t"))
        .await
        .unwrap();
    next(&worker).await.accept().await.unwrap();
    progress(&site.admin, |queue| queue.totals().accepted == 1).await;
    let point = site.point(false).await;
    site.seek(6).await;
    site.restore_topic("t", "copy", &point).await;
    site.admin.delete_topic("t", false).await.unwrap();
    site.create("t", &[]).await;
    site.admin.add_partitions("copy", 2, false).await.unwrap();

    for (group, is_queue, offset) in [("g", false, 4), ("q", true, 1)] {
        let saved = site
            .admin
            .saved_positions(group, is_queue, choice(&point))
            .await;
        let saved = saved.unwrap();
        assert_eq!(saved.replaced_topics, ["t"]);
        let positions = saved.positions.into_iter();
        let positions = Vec::from_iter(positions.map(|at| (at.topic, at.saved_topic, at.offset)));
        let expected = [Some(offset), None].map(|at| ("copy".to_owned(), "t".to_owned(), at));
        assert_eq!(positions, expected);
    }
    let unknown = site.admin.saved_positions("q", false, choice(&point)).await;
    assert_eq!(unknown.unwrap_err().reason(), Some(Reason::UnknownGroup));
}

#[apply(scenario!)]
async fn the_pause_of_retention_ends_with_retention_ms_or_on_request() {
    let site = Site::start(1, |_| {}).await;
    site.create("t", &[]).await;
    let point = site.point(false).await;
    for name in ["shortened", "resumed", "paused"] {
        site.restore_topic("t", name, &point).await;
    }
    let change = [ConfigChange::set("retention.ms", "1000")];
    site.admin
        .alter_config("shortened", &change, false)
        .await
        .unwrap();
    let resumed = site
        .admin
        .resume_retention(vec!["resumed".to_owned()])
        .await;
    assert_eq!(resumed.unwrap(), ["resumed"]);
    until("only one topic is paused", async || {
        let mut topics = site.admin.list_restores().await.ok()?;
        topics.retain(|topic| topic.retention_paused);
        (topics.len() == 1 && topics[0].topic == "paused").then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn a_restore_keeps_inherited_retention_and_says_what_differs() {
    let mut source = Site::start(3, |config| config.log.retention_time = Maybe(None)).await;
    source.create("t", &[]).await;
    source.write("t", 0..12).await;
    source.point(false).await;
    source.kill().await;
    let (target, mut request) = (Site::start(1, |_| {}).await, source.request());
    request.download = true;
    let restore = RestoreRequest::Cluster(request.clone());
    let plan = target.admin.plan_restore(&restore);
    let notes = plan.await.unwrap().notes.join("\n");
    assert!(
        notes.contains("retention.ms=-1") && notes.contains("t (3 to 1)"),
        "{notes}"
    );

    target.admin.restore_cluster(request).await.unwrap();
    target.until_copied().await;
    assert!(!target.admin.list_restores().await.unwrap()[0].retention_paused);
    for store in [source.store(), target.store()] {
        std::fs::rename(&store, store.with_extension("gone")).unwrap();
    }
    target.check("t", 0..12).await;
}

#[apply(scenario!)]
async fn compaction_is_refused_while_restored_records_are_only_in_the_store() {
    let site = Site::start(1, |_| {}).await;
    site.create("t", &[]).await;
    site.write("t", 0..12).await;
    site.restore_topic("t", "copy", &site.point(false).await)
        .await;
    site.until_copied().await;
    let set = async |topic, policy| {
        let change = [ConfigChange::set("cleanup.policy", policy)];
        site.admin.alter_config(topic, &change, true).await
    };
    let error = set("copy", "compact").await.unwrap_err().to_string();
    assert!(error.contains("--download"), "{error}");
    let both = [ConfigChange::set("cleanup.policy", "compact,delete")];
    site.admin.alter_config("copy", &both, false).await.unwrap();
    set("copy", "compact").await.unwrap_err();
    set("t", "compact").await.unwrap();
    let all = [timberline_client::v1::TrimPartition {
        partition: 0,
        before_offset: None,
    }];
    site.admin.trim("copy", &all, false).await.unwrap();
    set("copy", "compact").await.unwrap();
}
