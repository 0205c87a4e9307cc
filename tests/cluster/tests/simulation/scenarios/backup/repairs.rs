//! Objects that are lost before, during or after a restore.

use timberline_proto::v1::{self, tier_service_client::TierServiceClient};

use super::*;

const TIERED: [(&str, &str); 2] = [
    ("remote.storage.enable", "true"),
    ("local.retention.bytes", "0"),
];

fn keep_objects(config: &mut BrokerConfig) {
    config.tier.delete_delay = Span(3_600_000);
}

impl Site {
    /// Starts a cluster whose topic `t` has offsets 0 to 15, of which three objects are evicted.
    async fn with_evicted_topic() -> Site {
        let site = Site::start(1, keep_objects).await;
        site.create("t", &TIERED).await;
        site.write("t", 0..16).await;
        site.until_evicted("t", 15).await;
        site
    }

    /// Removes an object and all roots beside it. Returns the object's content.
    fn lose_with_roots(&self, object: &Path) -> Vec<u8> {
        let content = std::fs::read(object).unwrap();
        std::fs::remove_file(object).unwrap();
        self.lose_roots(object.parent().unwrap());
        content
    }

    fn lose_roots(&self, below: &Path) {
        for root in self
            .objects(".root")
            .iter()
            .filter(|at| at.starts_with(below))
        {
            std::fs::remove_file(root).unwrap();
        }
    }

    fn segments_since(&self, earlier: &[PathBuf]) -> Vec<PathBuf> {
        let mut objects = self.objects(".seg");
        objects.retain(|path| !earlier.contains(path));
        objects
    }

    async fn until_restore_is_damaged(&self, topic: &str) {
        until("the restore reports the loss", async || {
            let mut restores = self.admin.list_restores().await.ok()?.into_iter();
            restores.find(|at| at.topic == topic)?.damaged.then_some(())
        })
        .await;
    }

    /// Starts another cluster with its own store, and restores this one's last point there.
    async fn restore_elsewhere(&self) -> Site {
        let target = Site::start(1, keep_objects).await;
        target.admin.restore_cluster(self.request()).await.unwrap();
        target
    }
}

#[apply(scenario!)]
async fn a_lost_root_is_rebuilt_in_another_store_and_again_without_the_source() {
    let mut source = Site::with_evicted_topic().await;
    source.point(false).await;
    source.kill().await;
    source.lose_roots(&source.store());
    let mut target = source.restore_elsewhere().await;
    target.until_copied().await;

    target.kill().await;
    std::fs::remove_dir_all(source.store()).unwrap();
    target.lose_roots(&target.store());
    target.restart().await;
    until("the rebuild", async || target.objects(".root").pop()).await;
    target.check("t", 0..16).await;
}

#[apply(scenario!)]
async fn an_object_that_is_back_in_the_source_fills_the_gap() {
    let mut source = Site::with_evicted_topic().await;
    source.kill().await;
    let lost = source.objects(".seg").remove(1);
    let content = source.lose_with_roots(&lost);
    source.restart().await;
    source.point(false).await;
    source.kill().await;
    let target = source.restore_elsewhere().await;
    target.until_restore_is_damaged("t").await;

    std::fs::write(&lost, content).unwrap();
    let skipped = target.admin.skip_lost_records("t", 0, 0..16).await.unwrap();
    assert_eq!(skipped, []);
    target.until_copied().await;
    target.check("t", 0..16).await;
}

#[apply(scenario!)]
async fn a_skip_gives_up_a_lost_object_of_the_source_but_not_an_unmounted_source() {
    let mut source = Site::with_evicted_topic().await;
    source.point(false).await;
    source.kill().await;
    std::fs::remove_file(&source.objects(".seg")[1]).unwrap();
    let target = source.restore_elsewhere().await;
    target.until_restore_is_damaged("t").await;

    let unmounted = source.dir.path().join("unmounted");
    std::fs::rename(source.store(), &unmounted).unwrap();
    std::fs::create_dir(source.store()).unwrap();
    // The client library retries, and its last attempt could still run when the source returns.
    let request = v1::SkipLostRecordsRequest {
        topic: Some(by_name("t")),
        partition: 0,
        from: 0,
        to: 16,
    };
    let mut service = TierServiceClient::new(target.cluster.at(1).channel());
    let refusal = service.skip_lost_records(request).await.unwrap_err();
    assert!(refusal.message().contains("has no objects"), "{refusal}");
    std::fs::rename(&unmounted, source.store()).unwrap();
    let skipped = target.admin.skip_lost_records("t", 0, 0..16).await.unwrap();
    assert_eq!(
        Vec::from_iter(skipped.into_iter().flatten()),
        [5, 6, 7, 8, 9]
    );
    target.until_copied().await;
    let read = target.read("t").await.into_iter().map(|record| record.0);
    assert_eq!(Vec::from_iter(read), Vec::from_iter((0..5).chain(10..16)));
}

#[apply(scenario!)]
async fn a_rebuild_does_not_make_a_copied_topic_depend_on_its_origin() {
    let mut site = Site::with_evicted_topic().await;
    let (point, original) = (site.point(false).await, site.objects(".seg"));
    site.restore_topic("t", "copy", &point).await;
    site.until_copied().await;
    site.kill().await;
    site.lose_with_roots(&site.segments_since(&original)[1]);
    site.restart().await;
    until("the loss is reported", async || {
        let damage = site.admin.verify_tier("copy", 0, false).await.ok()?.damage;
        let is_gap = damage.len() == 1 && (damage[0].from, damage[0].to) == (5, 10);
        is_gap.then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn a_second_restore_does_not_serve_later_records_of_the_first_origin() {
    let mut site = Site::with_evicted_topic().await;
    let point = site.point(false).await;
    site.write("t", 16..36).await;
    site.until_evicted("t", 35).await;
    // The first copy cannot end without this object.
    let original = site.objects(".seg");
    let content = std::fs::read(&original[0]).unwrap();
    std::fs::remove_file(&original[0]).unwrap();
    site.restore_topic("t", "first", &point).await;
    site.write("first", 116..136).await;
    site.until_evicted("first", 35).await;
    let point = site.point(false).await;
    site.kill().await;
    std::fs::write(&original[0], content).unwrap();
    site.lose_with_roots(&site.segments_since(&original)[2]);
    site.restart().await;
    site.restore_topic("first", "second", &point).await;
    site.until_restore_is_damaged("second").await;
}

#[apply(scenario!)]
async fn a_new_leader_uploads_a_lost_object_of_an_untiered_topic_again() {
    let mut site = Site::start(1, keep_objects).await;
    site.create("t", &[]).await;
    site.write("t", 0..16).await;
    site.point(false).await;
    site.kill().await;
    std::fs::remove_file(&site.objects(".seg")[1]).unwrap();
    site.restart().await;
    until("an intact point", async || {
        let point = site.point(false).await;
        let report = site.admin.verify_restore_point(point.number, true).await;
        report.unwrap().damage.is_empty().then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn an_object_that_is_lost_for_good_does_not_hide_those_that_the_leader_has() {
    let site = Site::start(1, |config| config.backup.verify_interval = Span(1_000)).await;
    site.create("t", &[]).await;
    site.write("t", 0..12).await;
    let point = site.point(false).await;
    site.restore_topic("t", "copy", &point).await;
    site.until_copied().await;
    site.admin.delete_topic("t", false).await.unwrap();
    site.write("copy", 12..24).await;
    site.point(false).await;
    for object in site.objects(".seg") {
        std::fs::remove_file(object).unwrap();
    }
    let uploaded = || site.objects(".seg").into_iter().flat_map(std::fs::read);
    let wanted = &value(13).into_bytes()[..30];
    until("the local records are uploaded again", async || {
        (uploaded().any(|object| object.windows(wanted.len()).any(|at| at == wanted))).then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn a_partition_that_is_added_during_a_copy_has_no_origin() {
    let site = Site::with_evicted_topic().await;
    let point = site.point(false).await;
    // The copies cannot end without this object.
    std::fs::remove_file(&site.objects(".seg")[0]).unwrap();
    site.restore_topic("t", "first", &point).await;
    for (topic, from) in [("t", 100), ("first", 0)] {
        site.admin.add_partitions(topic, 2, false).await.unwrap();
        let record = |offset| ProducerRecord::value(topic, value(offset)).with_partition(1);
        site.send((from..from + 12).map(record)).await;
    }
    // The second point has the added partition in a topic with two origins.
    for (topic, copy) in [("first", "second"), ("second", "third")] {
        let point = site.point(false).await;
        let report = site.admin.verify_restore_point(point.number, false).await;
        let damage = report.unwrap().damage;
        assert!(damage.iter().all(|at| at.partition == 0), "{damage:?}");
        site.restore_topic(topic, copy, &point).await;
        let mut consumer = site
            .client
            .consumer(ConsumerOptions::default())
            .await
            .unwrap();
        consumer.assign(copy, 1, Position::Earliest).await.unwrap();
        for offset in 0..12 {
            let next = tokio::time::timeout(TEST_TIMEOUT, consumer.recv()).await;
            assert!(next.unwrap().unwrap().value.unwrap() == value(offset));
        }
    }
}

#[apply(scenario!)]
async fn a_lost_pack_affects_only_the_topics_that_it_has() {
    let site = Site::start(3, keep_objects).await;
    for (topic, leader) in [("one", 1), ("two", 2)] {
        site.create(topic, &[]).await;
        site.cluster.in_sync(topic, 3).await;
        transfer(&site.cluster, topic, leader).await;
    }
    site.write("one", 0..1).await;
    site.write("two", 0..3).await;
    let point = site.point(false).await;
    let size = |path: &PathBuf| path.metadata().unwrap().len() as usize;
    for pack in site
        .objects(".pack")
        .iter()
        .filter(|path| size(path) / VALUE_BYTES == 1)
    {
        std::fs::remove_file(pack).unwrap();
    }
    let error = site
        .admin
        .restore_topic(RestoreTopicRequest::new("one", "lost"))
        .await
        .unwrap_err();
    assert!(error.to_string().contains(".pack"), "{error}");
    site.restore_topic("two", "copy", &point).await;
    site.check("copy", 0..3).await;
}
