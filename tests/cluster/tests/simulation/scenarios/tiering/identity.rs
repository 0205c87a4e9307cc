//! A broker uses only the cluster's own store (INV-16).

use std::path::Path;

use super::*;

/// Copies a directory with its content.
fn copy(from: &Path, to: &Path) {
    let status = std::process::Command::new("cp")
        .arg("-R")
        .args([from, to])
        .status();
    assert!(status.unwrap().success());
}

fn is_empty(dir: &Path) -> bool {
    std::fs::read_dir(dir).unwrap().next().is_none()
}

impl Tiered {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Restarts a broker with another directory as its store.
    async fn point_at(&mut self, broker: i32, name: &str) {
        let (path, member) = (self.path(name), self.cluster.at_mut(broker));
        member.stop().await;
        std::fs::create_dir_all(&path).unwrap();
        member.config.tier.url = path.display().to_string();
        self.restart().await;
    }

    async fn until_warned(&self, broker: i32, text: &str) {
        until("the warning", async || {
            let request = v1::ClusterInfoRequest::default();
            let info = self.cluster.at(broker).admin().cluster_info(request).await;
            format!("{:?}", info.ok()?).contains(text).then_some(())
        })
        .await;
    }

    async fn until_available(&self) {
        for member in self.cluster.up() {
            until("the store is available", async || {
                (metric(member, "tier_available").await == 1.0).then_some(())
            })
            .await;
        }
    }

    /// The brokers and the names of the checks that fail.
    async fn failed_checks(&self) -> Vec<(i32, String)> {
        let mut failed = Vec::new();
        for broker in self.admin.verify_store().await.unwrap().brokers {
            let checks = broker.checks.into_iter().filter(|at| !at.error.is_empty());
            failed.extend(checks.map(|check| (broker.broker_id, check.name)));
        }
        failed
    }
}

#[apply(scenario!)]
async fn an_empty_mount_point_receives_nothing_after_a_restart() {
    let without_marker: fn(&mut BrokerConfig) = |config| config.cluster.bootstrap_level = 8;
    let with_backup: fn(&mut BrokerConfig) = |config| {
        (config.cluster.bootstrap_level, config.backup.enable) = (8, true);
    };
    for tweak in [|_: &mut BrokerConfig| {}, without_marker, with_backup] {
        let mut tiered = Tiered::start(1, tweak).await;
        tiered.create(1, 1).await;
        // While nothing is evicted, the leader could rebuild everything elsewhere.
        let local = |bytes| [("local.retention.bytes", bytes)];
        tiered.set(&local("-2")).await.unwrap();
        tiered.write(0, 0..11).await;
        let is_uploaded = |_, status: &TierStatus| status.uploaded_offset >= 10;
        tiered.until_status("the upload", is_uploaded).await;
        tiered.point_at(1, "empty").await;
        tiered.set(&local("0")).await.unwrap();
        tiered.write(0, 11..21).await;
        // Raising the level must not make the wrong location the store.
        if tiered.cluster.at(1).config.cluster.bootstrap_level < 9 {
            tiered.admin.set_feature_level(9).await.unwrap();
        }
        tiered.until_warned(1, "is not this cluster's store").await;
        let has_failed = |_, status: &TierStatus| !status.error.is_empty();
        let (_, status) = tiered.until_status("the error", has_failed).await;
        assert_eq!(status.local_start_offset, 0);
        assert_eq!(tiered.failed_checks().await, [(1, "identity".to_owned())]);
        assert!(is_empty(&tiered.path("empty")));

        tiered.point_at(1, "store").await;
        tiered.evicted(20).await;
        tiered.check(0..21).await;
        assert!(tiered.admin.verify_store().await.unwrap().store_id.len() > 1);
    }
}

#[apply(scenario!)]
async fn the_broker_that_sees_another_location_is_named() {
    let mut tiered = Tiered::start(3, |_| {}).await;
    tiered.until_available().await;
    assert_eq!(tiered.failed_checks().await, []);
    assert_eq!(std::fs::read_dir(tiered.path("store")).unwrap().count(), 1);
    tiered.point_at(2, "empty").await;
    tiered.until_warned(2, "is not this cluster's store").await;
    assert_eq!(tiered.failed_checks().await, [(2, "identity".to_owned())]);
    // The others are unaffected.
    for broker in [1, 3] {
        assert_eq!(
            metric(tiered.cluster.at(broker), "tier_available").await,
            1.0
        );
    }

    copy(&tiered.path("store"), &tiered.path("copy"));
    tiered.point_at(2, "copy").await;
    tiered.until_warned(2, "uses a copy of their store").await;
    assert_eq!(tiered.failed_checks().await, [(2, "identity".to_owned())]);
    let adopted = until("a controller that sees the store", async || {
        let adopted = tiered.admin.adopt_store(false, false).await;
        if adopted.is_err() && tiered.cluster.controller().await == 2 {
            tiered.point_at(2, "copy").await;
        }
        adopted.ok()
    });
    assert_eq!(adopted.await.excluded, ["broker 2 sees another location"]);
    tiered.until_warned(2, "is not this cluster's store").await;
    tiered.cluster.at_mut(2).stop().await;
    assert_eq!(tiered.failed_checks().await, [(2, "response".to_owned())]);
}

#[apply(scenario!)]
async fn adopting_a_moved_store_retires_the_old_location() {
    let mut tiered = Tiered::start(1, |_| {}).await;
    tiered.create(1, 1).await;
    tiered.write(0, 0..11).await;
    tiered.evicted(10).await;
    tiered.cluster.at_mut(1).stop().await;
    copy(&tiered.path("store"), &tiered.path("moved"));
    tiered.restart().await;
    tiered.point_at(1, "moved").await;
    let adopted = tiered.admin.adopt_store(false, false).await.unwrap();
    assert_eq!(
        (adopted.incomplete_partitions, adopted.lost_points),
        (0, vec![])
    );
    tiered.check(0..11).await;
    tiered.point_at(1, "store").await;
    tiered.until_warned(1, "is not this cluster's store").await;
}

#[apply(scenario!)]
async fn adopting_an_empty_store_needs_consent_and_loses_only_evicted_records() {
    let mut tiered = Tiered::start(1, |config| config.backup.enable = true).await;
    tiered.create(1, 1).await;
    let local = [("local.retention.bytes", "1500000")];
    tiered.set(&local).await.unwrap();
    tiered.write(0, 0..21).await;
    tiered.evicted(10).await;
    let create = async |admin: &Admin| {
        until("a point", async || {
            admin.create_restore_point(true, false).await.ok()
        })
        .await
    };
    let lost = create(&tiered.admin).await;
    tiered.point_at(1, "empty").await;
    let error = tiered.admin.adopt_store(false, false).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::StoreRejected));
    assert!(is_empty(&tiered.path("empty")));

    let adopted = tiered.admin.adopt_store(true, false).await.unwrap();
    assert!(adopted.lost_points.contains(&lost.number) && adopted.incomplete_partitions == 1);
    let point = create(&tiered.admin).await;
    let points = tiered.admin.list_restore_points().await.unwrap().points;
    assert!(points.iter().all(|at| at.number > lost.number));
    let report = tiered.admin.verify_restore_point(point.number, true).await;
    let damage = report.unwrap().damage.into_iter();
    assert_eq!(Vec::from_iter(damage.map(|at| (at.from, at.to))), [(0, 10)]);
    assert_eq!(tiered.verify(true).await, [(0, 10)]);
    tiered.check(10..21).await;
}

#[apply(scenario!)]
async fn a_partition_that_cannot_be_checked_prevents_adoption() {
    let mut tiered = Tiered::start(3, |_| {}).await;
    tiered.create(1, 1).await;
    tiered.write(0, 0..6).await;
    let is_evicted = |_, status: &TierStatus| status.local_start_offset == 5;
    tiered.until_status("the eviction", is_evicted).await;
    let leader = tiered.leader(0).await.id;
    tiered.cluster.at_mut(leader).stop().await;
    let planned = until("a response", async || {
        tiered.admin.adopt_store(false, true).await.ok()
    });
    assert_eq!(planned.await.incomplete_partitions, 1);
}

#[apply(scenario!)]
async fn an_upload_to_an_empty_mount_point_does_not_make_it_the_store() {
    let mut tiered = Tiered::start(1, |config| config.cluster.bootstrap_level = 8).await;
    tiered.create(1, 1).await;
    tiered.write(0, 0..11).await;
    tiered.evicted(10).await;
    // An upload that was in progress when the mount disappeared.
    let object = tiered.objects(".seg").pop().unwrap();
    let object = tiered
        .path("empty")
        .join(object.strip_prefix(tiered.path("store")).unwrap());
    let name =
        object.file_name().unwrap().to_str().unwrap()[..17].to_owned() + "ffffffffffffffff.seg";
    std::fs::create_dir_all(object.parent().unwrap()).unwrap();
    std::fs::write(object.with_file_name(name), "").unwrap();
    tiered.point_at(1, "empty").await;
    tiered.until_warned(1, "is not this cluster's store").await;
}
