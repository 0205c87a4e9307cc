//! Objects stay while a point or a restored topic needs them, and no longer.

use super::*;

fn expire_at_once(config: &mut BrokerConfig) {
    config.backup.interval = Span(1_000);
    config.backup.retention = Span(1_000);
}

#[apply(scenario!)]
async fn a_pin_keeps_a_deleted_topic_until_it_is_restored() {
    let site = Site::start(1, expire_at_once).await;
    for topic in ["kept", "dropped"] {
        site.create(topic, &[]).await;
    }
    site.write("kept", 0..12).await;
    let point = site.point(true).await;
    let kept = site.objects(".seg");
    site.write("dropped", 0..6).await;
    site.write("kept", 12..18).await;
    site.point(false).await;
    for topic in ["kept", "dropped"] {
        site.admin.delete_topic(topic, false).await.unwrap();
    }
    // The pinned point has both topics, so the objects of a third one show when deletion has run.
    site.create("later", &[]).await;
    let earlier = site.objects(".seg");
    site.write("later", 0..6).await;
    site.point(false).await;
    assert!(site.objects(".seg").len() > earlier.len());
    site.admin.delete_topic("later", false).await.unwrap();
    until("a topic that no point has is deleted", async || {
        site.objects(".seg")
            .iter()
            .all(|path| earlier.contains(path))
            .then_some(())
    })
    .await;
    let report = site
        .admin
        .verify_restore_point(point.number, true)
        .await
        .unwrap();
    assert!(report.objects > 0 && report.damage.is_empty(), "{report:?}");

    site.restore_topic("kept", "kept", &point).await;
    site.admin
        .pin_restore_point(point.number, false)
        .await
        .unwrap();
    until("the point's objects are deleted", async || {
        kept.iter()
            .chain(&earlier)
            .all(|path| !path.exists())
            .then_some(())
    })
    .await;
    site.check("kept", 0..12).await;
    assert!(site.objects(".point").len() < 6);
}

#[apply(scenario!)]
async fn expired_records_leave_the_store_with_their_last_point() {
    let site = Site::start(3, expire_at_once).await;
    site.create("t", &[]).await;
    site.write("t", 0..12).await;
    site.point(false).await;
    let has_records = || {
        files(&site.store())
            .values()
            .any(|bytes| bytes.len() > VALUE_BYTES)
    };
    assert!(has_records());
    let retention = [timberline_client::ConfigChange::set("retention.ms", "1")];
    site.admin
        .alter_config("t", &retention, false)
        .await
        .unwrap();
    until("the records are deleted", async || {
        (!has_records()).then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn the_audit_trail_names_created_and_discarded_points() {
    let site = Site::start(1, |config| {
        config.access.audit_file.0 = Some(config.storage.data_dir.with_extension("audit"));
    })
    .await;
    let (pinned, last) = (
        site.point(true).await.number,
        site.point(false).await.number,
    );
    site.admin.discard_restore_points().await.unwrap();
    let expected = [
        format!("\"CreateRestorePoint {pinned}\""),
        format!("\"DiscardRestorePoints up to {last} except [{pinned}]\""),
    ];
    until("the lines are written", async || {
        let trail = std::fs::read_to_string(site.dir.path().join("1.audit")).ok()?;
        (expected.iter().all(|line| trail.contains(line))).then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn discarding_the_points_frees_all_that_no_pin_keeps() {
    let site = Site::start(3, |_| {}).await;
    site.create("pinned", &[]).await;
    site.write("pinned", 0..6).await;
    let (point, kept) = (site.point(true).await, site.objects(".seg"));
    site.create("other", &[]).await;
    site.write("other", 0..12).await;
    site.write("pinned", 6..12).await;
    site.point(false).await;
    site.admin.delete_topic("other", false).await.unwrap();
    let all = [timberline_client::v1::TrimPartition {
        partition: 0,
        before_offset: None,
    }];
    site.admin.trim("pinned", &all, false).await.unwrap();
    assert!(site.objects(".seg").len() > kept.len() + 2);
    let remaining = site.admin.discard_restore_points().await.unwrap();
    let remaining = Vec::from_iter(remaining.iter().map(|at| (at.number, at.pinned)));
    assert_eq!(remaining, [(point.number, true)]);
    let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
    loop {
        let (segments, points) = (site.objects(".seg"), site.objects(".point"));
        // An upload may have ended just after the point.
        if segments.iter().all(|path| kept.contains(path)) && points.len() == 1 {
            break;
        }
        assert!(
            tokio::time::Instant::now() < deadline,
            "{segments:?}, {points:?}; pinned: {kept:?}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    site.restore_topic("pinned", "before", &point).await;
    site.check("before", 0..6).await;
    let next = site.point(false).await;
    let report = site.admin.verify_restore_point(next.number, true).await;
    assert_eq!(report.unwrap().damage, []);
}

#[apply(scenario!)]
async fn a_pin_does_not_keep_a_topic_that_it_lacks() {
    let site = Site::start(1, |_| {}).await;
    site.point(true).await;
    site.create("t", &[]).await;
    site.write("t", 0..6).await;
    site.point(false).await;
    site.admin.discard_restore_points().await.unwrap();
    site.admin.delete_topic("t", false).await.unwrap();
    until("the topic's objects are deleted", async || {
        site.objects(".seg").is_empty().then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn a_discard_keeps_the_point_of_a_restore_only_until_its_topic_is_deleted() {
    let site = Site::start(1, |_| {}).await;
    site.create("t", &[]).await;
    site.write("t", 0..6).await;
    let point = site.point(false).await;
    // The copy then never ends.
    std::fs::remove_file(&site.objects(".seg")[0]).unwrap();
    site.restore_topic("t", "copy", &point).await;
    assert_eq!(
        site.admin.discard_restore_points().await.unwrap(),
        std::slice::from_ref(&point)
    );
    site.admin.delete_topic("copy", false).await.unwrap();
    assert_eq!(site.admin.discard_restore_points().await.unwrap(), []);
}

#[apply(scenario!)]
async fn the_last_point_expires_only_if_backup_is_off_on_all_brokers() {
    let mut site = Site::start(3, |config| config.backup.retention = Span(1_000)).await;
    site.point(false).await;
    let controller = site.cluster.controller().await;
    let other = controller % 3 + 1;
    site.kill().await;
    for member in site.cluster.members.values_mut() {
        member.config.backup.enable = member.id == other;
    }
    // Without that broker at first, one of the others becomes the controller.
    site.cluster.start_all_but(other).await;
    site.cluster.controller().await;
    site.cluster.at_mut(other).start().await.unwrap();
    site.client = Site::connect(&site.cluster).await;
    site.admin = site.client.admin();
    let listed = async || Some(site.admin.list_restore_points().await.ok()?.points.len());
    until("the earlier points expire", async || {
        listed().await.filter(|count| *count <= 1)
    })
    .await;
    // Several rounds of the expiry.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(until("the list", listed).await, 1);

    let member = site.cluster.at_mut(other);
    member.stop().await;
    member.config.backup.enable = false;
    member.start().await.unwrap();
    until("the last point is deleted", async || {
        site.objects(".point").is_empty().then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn with_backup_off_the_point_of_a_finished_restore_expires() {
    let mut site = Site::start(1, |_| {}).await;
    site.create("t", &[]).await;
    site.write("t", 0..12).await;
    let point = site.point(false).await;
    site.kill().await;
    site.cluster.at_mut(1).config.backup.enable = false;
    site.restart().await;
    site.restore_topic("t", "copy", &point).await;
    site.until_copied().await;
    site.kill().await;
    site.cluster.at_mut(1).config.backup.retention = Span(1_000);
    site.restart().await;
    until("the point and its packs are deleted", async || {
        (site.objects(".point").is_empty() && site.objects(".pack").is_empty()).then_some(())
    })
    .await;
    site.check("copy", 0..12).await;
}

impl Site {
    /// Returns once a topic that no point has was deleted from the store.
    async fn until_purged(&self) {
        let earlier = self.objects(".seg");
        let tiered = [("remote.storage.enable", "true")];
        self.create("unsaved", &tiered).await;
        self.write("unsaved", 0..6).await;
        let has_objects = || (self.objects(".seg").iter()).any(|path| !earlier.contains(path));
        until("an upload", async || has_objects().then_some(())).await;
        self.admin.delete_topic("unsaved", false).await.unwrap();
        self.admin.discard_restore_points().await.unwrap();
        self.point(false).await;
        until("a purge", async || (!has_objects()).then_some(())).await;
    }
}

#[apply(scenario!)]
async fn a_discard_keeps_the_topics_of_every_pinned_point() {
    let site = Site::start(1, |_| {}).await;
    site.point(true).await;
    site.create("t", &[]).await;
    site.write("t", 0..6).await;
    let is_uploaded = async || site.objects(".root").pop();
    until("the upload", is_uploaded).await;
    let point = site.point(true).await;
    site.admin.delete_topic("t", false).await.unwrap();
    site.until_purged().await;
    site.restore_topic("t", "t", &point).await;
    site.check("t", 0..6).await;
}

#[apply(scenario!)]
async fn a_damaged_pinned_point_does_not_keep_topics_that_it_lacks() {
    let site = Site::start(1, |_| {}).await;
    site.create("t", &[]).await;
    site.write("t", 0..6).await;
    let is_uploaded = async || site.objects(".root").pop();
    until("the upload", is_uploaded).await;
    site.point(true).await;
    let (pack, kept) = (site.objects(".pack").pop().unwrap(), site.objects(".seg"));
    // The next point must not depend on the pack.
    site.admin.delete_topic("t", false).await.unwrap();
    site.point(false).await;
    std::fs::remove_file(pack).unwrap();
    site.until_purged().await;
    assert_eq!(site.objects(".seg"), kept);
}

#[apply(scenario!)]
async fn a_pinned_point_survives_the_loss_of_its_root() {
    let mut site = Site::start(1, |_| {}).await;
    site.create("t", &[]).await;
    site.write("t", 0..12).await;
    let (point, kept) = (site.point(true).await, site.objects(".seg"));
    let roots = site.objects(".root");
    site.write("t", 12..24).await;
    site.point(false).await;
    site.kill().await;
    for root in roots.iter().filter(|root| root.exists()) {
        std::fs::remove_file(root).unwrap();
    }
    site.restart().await;
    let all = [timberline_client::v1::TrimPartition {
        partition: 0,
        before_offset: None,
    }];
    until("a trim", async || {
        site.admin.trim("t", &all, false).await.ok()
    })
    .await;
    site.admin.discard_restore_points().await.unwrap();
    until("the later objects are deleted", async || {
        site.objects(".seg")
            .iter()
            .all(|path| kept.contains(path))
            .then_some(())
    })
    .await;
    site.restore_topic("t", "before", &point).await;
    site.until_copied().await;
    site.check("before", 0..12).await;
}

#[apply(scenario!)]
async fn an_object_that_fills_a_gap_completes_a_restore_and_stays_for_later_points() {
    let mut site = Site::start(1, |_| {}).await;
    let tiered = [
        ("remote.storage.enable", "true"),
        ("local.retention.bytes", "0"),
    ];
    site.create("t", &tiered).await;
    site.write("t", 0..16).await;
    let status = async |site: &Site| {
        let mut topic = site.admin.describe_topic("t").await.ok()?;
        topic.partitions.pop()?.tier
    };
    let is_evicted = async || (status(&site).await?.local_start_offset == 15).then_some(());
    until("the eviction", is_evicted).await;
    site.kill().await;
    let lost = site.objects(".seg").remove(0);
    let content = std::fs::read(&lost).unwrap();
    for path in site.objects(".root").iter().chain([&lost]) {
        std::fs::remove_file(path).unwrap();
    }
    site.restart().await;
    let with_gap = site.point(false).await;
    site.restore_topic("t", "copy", &with_gap).await;
    until("the restore reports the gap", async || {
        let restore = site.admin.list_restores().await.ok()?.remove(0);
        assert!(!restore.copied);
        restore.damaged.then_some(())
    })
    .await;
    site.admin.delete_topic("copy", false).await.unwrap();
    site.admin.discard_restore_points().await.unwrap();

    let with_gap = site.point(false).await;
    std::fs::write(&lost, content).unwrap();
    until("the gap is filled", async || {
        let report = site.admin.verify_tier("t", 0, false).await.ok()?;
        report.damage.is_empty().then_some(())
    })
    .await;
    let all = [timberline_client::v1::TrimPartition {
        partition: 0,
        before_offset: None,
    }];
    site.admin.trim("t", &all, false).await.unwrap();
    // A new leader sweeps at once.
    let orphan = lost.with_file_name(format!("{:016x}-{:016x}.root", 1, 0));
    site.kill().await;
    std::fs::write(&orphan, "").unwrap();
    site.restart().await;
    until("a sweep", async || (!orphan.exists()).then_some(())).await;
    site.restore_topic("t", "whole", &with_gap).await;
    site.until_copied().await;
    site.check("whole", 0..16).await;
}

#[apply(scenario!)]
async fn turning_tiering_off_keeps_restored_records() {
    let site = Site::start(1, |_| {}).await;
    site.create("t", &[]).await;
    site.write("t", 0..12).await;
    site.restore_topic("t", "copy", &site.point(false).await)
        .await;
    site.until_copied().await;
    let consent = [timberline_client::ConfigChange::set(
        "remote.log.delete.on.disable",
        "true",
    )];
    site.admin
        .alter_config("copy", &consent, false)
        .await
        .unwrap();
    // A deletion would precede the upload that this point waits for.
    site.write("copy", 12..24).await;
    site.point(false).await;
    site.check("copy", 0..24).await;
}

#[apply(scenario!)]
async fn a_trim_of_restored_records_does_not_delete_later_evicted_ones() {
    use timberline_client::ConfigChange;
    use timberline_client::v1::TrimPartition;
    let site = Site::start(1, |_| {}).await;
    let tiered = [
        ("remote.storage.enable", "true"),
        ("local.retention.bytes", "0"),
    ];
    site.create("t", &tiered).await;
    site.write("t", 0..12).await;
    site.restore_topic("t", "copy", &site.point(false).await)
        .await;
    site.until_copied().await;
    site.write("copy", 12..36).await;
    until("the eviction", async || {
        let mut topic = site.admin.describe_topic("copy").await.ok()?;
        let status = topic.partitions.pop()?.tier?;
        (status.local_start_offset >= 25).then_some(())
    })
    .await;
    let off = [
        ConfigChange::set("remote.storage.enable", "false"),
        ConfigChange::set("remote.log.delete.on.disable", "true"),
    ];
    site.admin.alter_config("copy", &off, false).await.unwrap();
    let target = [TrimPartition {
        partition: 0,
        before_offset: Some(15),
    }];
    site.admin.trim("copy", &target, false).await.unwrap();
    // A deletion would precede the upload that this point waits for.
    site.write("copy", 36..48).await;
    site.point(false).await;
    site.check("copy", 15..48).await;
}
