//! Backup does not change which records a topic retains.

use timberline_client::v1::TrimPartition;

use super::*;

/// Twenty records fill a segment.
const SEGMENT: (&str, &str) = ("segment.bytes", "4100000");

impl Site {
    /// Writes enough records that a restore point must upload them, which follows any expiry.
    async fn write_and_upload(&self, topic: &str, from: i64) -> i64 {
        self.write(topic, from..from + 6).await;
        self.point(false).await;
        from + 6
    }

    async fn log_start(&self, topic: &str) -> i64 {
        let described = self.admin.describe_topic(topic).await.unwrap();
        described.partitions[0].log_start_offset
    }
}

#[apply(scenario!)]
async fn a_trim_deletes_only_the_records_before_its_offset() {
    let site = Site::start(1, |_| {}).await;
    let settings = [
        ("segment.bytes", "16000000"),
        ("retention.bytes", "10000000"),
    ];
    site.create("t", &settings).await;
    for from in (0..42).step_by(6) {
        site.write_and_upload("t", from).await;
    }
    let first = [TrimPartition {
        partition: 0,
        before_offset: Some(1),
    }];
    site.admin.trim("t", &first, false).await.unwrap();
    site.write_and_upload("t", 42).await;
    site.check("t", 1..48).await;
}

#[apply(scenario!)]
async fn size_retention_keeps_its_limit_in_tiered_and_untiered_topics() {
    let site = Site::start(1, |_| {}).await;
    let limit = ("retention.bytes", "3000000");
    let tiered = ("remote.storage.enable", "true");
    for (topic, settings) in [
        ("untiered", &[SEGMENT, limit][..]),
        ("tiered", &[SEGMENT, limit, tiered]),
        (
            "evicted",
            &[SEGMENT, limit, tiered, ("local.retention.bytes", "0")],
        ),
    ] {
        site.create(topic, settings).await;
        let mut end = 0;
        while end < 42 {
            end = site.write_and_upload(topic, end).await;
            let start = site.log_start(topic).await;
            assert!(start == 0 || end - start >= 15, "{topic}: {start}..{end}");
        }
        until("the first segment expires", async || {
            (site.log_start(topic).await >= 20).then_some(())
        })
        .await;
    }
}

impl Site {
    async fn set(&self, topic: &str, settings: &[(&str, &str)]) {
        let changes = settings
            .iter()
            .map(|(key, value)| ConfigChange::set(*key, *value));
        let changes: Vec<_> = changes.collect();
        self.admin
            .alter_config(topic, &changes, false)
            .await
            .unwrap();
    }

    /// Returns the number of segment objects, once the records below `offset` are evicted.
    pub(super) async fn until_evicted(&self, topic: &str, offset: i64) -> i64 {
        until("the eviction", async || {
            let mut topic = self.admin.describe_topic(topic).await.ok()?;
            let status = topic.partitions.pop()?.tier?;
            (status.local_start_offset >= offset).then_some(status.remote_segments)
        })
        .await
    }
}

const EVICTED: [(&str, &str); 3] = [
    ("cleanup.policy", "delete"),
    ("remote.storage.enable", "true"),
    ("local.retention.bytes", "0"),
];

#[apply(scenario!)]
async fn values_that_compaction_removed_do_not_return_with_tiering() {
    let site = Site::start(1, |_| {}).await;
    let settings = [
        ("cleanup.policy", "compact"),
        ("min.compaction.lag.ms", "3600000"),
        ("min.cleanable.dirty.ratio", "0.01"),
    ];
    site.create("t", &settings).await;
    let keyed = |offset| ProducerRecord::value("t", value(offset)).with_key("key");
    site.send((0..11).map(keyed)).await;
    site.point(false).await;
    site.set("t", &[("min.compaction.lag.ms", "0")]).await;
    let compacted = until("the compaction", async || {
        let records = site.read("t").await;
        (records[0].0 >= 9).then_some(records[0].0)
    });
    let first = compacted.await;
    site.set("t", &EVICTED).await;
    site.until_evicted("t", 10).await;
    assert!(site.read("t").await[0].0 >= first);
}

#[apply(scenario!)]
async fn the_small_objects_of_restore_points_are_merged_before_eviction() {
    let site = Site::start(1, |_| {}).await;
    site.create("t", &[SEGMENT]).await;
    site.set("t", &EVICTED).await;
    for from in [0, 7] {
        site.write("t", from..from + 7).await;
        site.point(false).await;
    }
    assert_eq!(site.objects(".seg").len(), 2);
    let point = site.point(false).await;
    site.write("t", 14..21).await;
    assert_eq!(site.until_evicted("t", 20).await, 1);
    site.check("t", 0..21).await;
    site.restore_topic("t", "before", &point).await;
    site.check("before", 0..14).await;
}

#[apply(scenario!)]
async fn a_point_does_not_divide_a_large_segment_for_retention() {
    let site = Site::start(1, |_| {}).await;
    site.create("t", &[("segment.bytes", "20100000")]).await;
    site.set("t", &EVICTED).await;
    site.write("t", 0..50).await;
    site.point(false).await;
    site.write("t", 50..101).await;
    assert_eq!(site.until_evicted("t", 100).await, 1);
}
