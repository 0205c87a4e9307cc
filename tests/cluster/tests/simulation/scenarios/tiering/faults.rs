//! A store that fails or loses objects, and a copy of the cluster that shares it.

use super::*;

impl Tiered {
    /// Makes every request fail, by putting a file in place of the store's directory.
    fn break_store(&self) {
        let store = self.dir.path().join("store");
        std::fs::rename(&store, self.dir.path().join("away")).unwrap();
        // A concurrent write may recreate the directory.
        while std::fs::write(&store, "").is_err() {
            let _ = std::fs::remove_dir_all(&store);
        }
    }

    fn restore_store(&self) {
        let store = self.dir.path().join("store");
        let _ = std::fs::remove_file(&store);
        while std::fs::rename(self.dir.path().join("away"), &store).is_err() {
            let _ = std::fs::remove_dir_all(&store);
        }
    }

    /// The damaged ranges of partition 0.
    pub(super) async fn verify(&self, deep: bool) -> Vec<(i64, i64)> {
        let report = self.admin.verify_tier("t", 0, deep).await.unwrap();
        report
            .damage
            .iter()
            .map(|damage| (damage.from, damage.to))
            .collect()
    }

    async fn until_intact(&self) {
        until("the leader repairs the objects", async || {
            self.verify(true).await.is_empty().then_some(())
        })
        .await;
    }
}

fn flip_a_bit(path: &PathBuf) {
    let mut bytes = std::fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

#[apply(scenario!)]
async fn while_the_store_fails_nothing_is_lost_and_local_records_are_served() {
    let tiered = Tiered::start(1, |_| {}).await;
    tiered.create(1, 1).await;
    tiered.set(&[("retention.bytes", "7000000")]).await.unwrap();
    tiered.write(0, 0..11).await;
    tiered.evicted(10).await;
    tiered.break_store();
    tiered.write(0, 11..31).await;
    let leader = tiered.leader(0).await;
    until("uploads have failed repeatedly", async || {
        let is_late = metric(leader, "tier_upload_lag_seconds").await > 2.0;
        (is_late && metric(leader, "tier_available").await == 0.0).then_some(())
    })
    .await;
    let (start, status) = tiered
        .until_status("the error", |_, status| !status.error.is_empty())
        .await;
    assert_eq!(
        (start, status.local_start_offset, status.uploaded_offset),
        (0, 10, 10)
    );
    assert!(status.pending_bytes > 4_000_000);
    assert_eq!(
        tiered.fetch(0).await.unwrap_err().reason,
        Some(Reason::TierUnavailable)
    );
    tiered.check(10..31).await;

    // A trim into the middle of a segment that is not uploaded must not block later uploads.
    tiered.trim(17).await;
    tiered.restore_store();
    tiered.evicted(30).await;
    tiered.check(17..31).await;
    tiered.until_objects(".seg", 3).await;
}

#[apply(scenario!)]
async fn the_leftovers_of_a_killed_upload_are_deleted_with_their_topic() {
    let tiered = Tiered::start(1, |_| {}).await;
    tiered.create(1, 1).await;
    tiered.write(0, 0..6).await;
    tiered.evicted(5).await;
    let object = tiered.objects(".seg").remove(0);
    let topic = object.ancestors().nth(2).unwrap();
    std::fs::write(object.with_extension("seg#1"), "a part").unwrap();
    std::fs::create_dir(topic.join("1")).unwrap();
    tiered.admin.delete_topic("t", false).await.unwrap();
    until("the directory is deleted", async || {
        (!topic.exists()).then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn an_empty_mount_point_is_not_mistaken_for_lost_records() {
    let tiered = Tiered::start(1, |_| {}).await;
    tiered.create(1, 1).await;
    tiered.write(0, 0..11).await;
    tiered.evicted(10).await;
    // The manifest is then cached, but the second object is not.
    assert_eq!(tiered.fetch(4).await.unwrap()[0].offset, 4);
    std::fs::rename(
        tiered.dir.path().join("store"),
        tiered.dir.path().join("away"),
    )
    .unwrap();
    tiered.write(0, 11..21).await;
    let error = tiered.fetch(7).await.err();
    assert!(error.is_none_or(|error| error.reason == Some(Reason::TierUnavailable)));
    let is_reported = |_, status: &TierStatus| status.error.contains("tier.url");
    tiered.until_status("the upload fails", is_reported).await;
    assert_eq!(tiered.objects(".seg"), Vec::<PathBuf>::new());
    tiered.restore_store();
    tiered.evicted(20).await;
    tiered.check(0..21).await;
}

#[apply(scenario!)]
async fn lost_records_are_reported_with_their_offsets_and_never_skipped() {
    let tiered = Tiered::start(1, |_| {}).await;
    tiered.create(1, 1).await;
    tiered.write(0, 0..26).await;
    tiered.evicted(25).await;
    let objects = tiered.objects(".seg");
    std::fs::remove_file(&objects[0]).unwrap();
    flip_a_bit(&objects[1]);
    std::fs::write(&objects[2], "").unwrap();
    std::fs::copy(&objects[4], &objects[3]).unwrap();
    for from in [0, 5, 10, 15] {
        let error = tiered.fetch(from + 1).await.unwrap_err();
        assert_eq!(error.reason, Some(Reason::DataDamaged), "{error}");
        assert_eq!(error.metadata["damaged_to"], (from + 5).to_string());
    }
    assert_eq!(tiered.verify(false).await, [(0, 5), (10, 15), (15, 20)]);
    assert_eq!(
        tiered.verify(true).await,
        [(0, 5), (5, 10), (10, 15), (15, 20)]
    );
    let leader = tiered.leader(0).await;
    assert_eq!(metric(leader, "tier_damaged_partitions").await, 1.0);
    tiered.write(0, 26..31).await;
    tiered.evicted(30).await;
    tiered.check(20..31).await;
    tiered.trim(20).await;
    assert_eq!(tiered.verify(true).await, []);
    assert_eq!(metric(leader, "tier_damaged_partitions").await, 0.0);
}

#[apply(scenario!)]
async fn objects_of_local_records_are_uploaded_again_and_a_lost_manifest_is_rebuilt() {
    let tiered = Tiered::start(1, |_| {}).await;
    tiered.create(1, 1).await;
    tiered
        .set(&[("local.retention.bytes", "-2")])
        .await
        .unwrap();
    tiered.write(0, 0..16).await;
    tiered
        .until_status("the upload", |_, status| status.uploaded_offset == 15)
        .await;
    let objects = tiered.objects(".seg");
    flip_a_bit(&objects[0]);
    assert_eq!(tiered.verify(true).await, [(0, 5)]);
    tiered.until_intact().await;
    // Eviction finds this one by itself.
    std::fs::remove_file(&objects[1]).unwrap();
    tiered.set(&[("local.retention.bytes", "0")]).await.unwrap();
    tiered.evicted(15).await;
    assert_eq!(tiered.verify(true).await, []);

    tiered.until_objects(".root", 1).await;
    std::fs::remove_file(&tiered.objects(".root")[0]).unwrap();
    tiered.until_intact().await;
    tiered.check(0..16).await;
    tiered.until_objects(".seg", 3).await;
}

#[apply(scenario!)]
async fn after_unclean_recovery_the_discarded_records_are_not_served_from_the_store() {
    timberline_test_cluster::simulation::suspend_promises();
    let mut tiered = Tiered::start(5, |_| {}).await;
    tiered.create(1, 3).await;
    tiered.write(0, 0..11).await;
    tiered.evicted(10).await;
    let view = tiered.cluster.leader("t", 0).await;
    let survivor = *view
        .replicas
        .iter()
        .find(|id| Some(**id) != view.leader_id)
        .unwrap();
    tiered.cluster.at_mut(survivor).stop().await;
    for _ in 0..10 {
        let request = once("t", 0, &"x".repeat(VALUE_BYTES), None);
        until("a write", async || {
            put(tiered.leader(0).await.channel(), request.clone())
                .await
                .ok()
        })
        .await;
    }
    tiered.evicted(20).await;
    // The survivor's root is deleted.
    tiered.until_objects(".root", 1).await;
    let lost: Vec<_> = view
        .replicas
        .into_iter()
        .filter(|id| *id != survivor)
        .collect();
    for id in &lost {
        tiered.cluster.at_mut(*id).crash(false).await;
    }
    tiered.cluster.at_mut(survivor).start().await.unwrap();
    tiered.cluster.all_live().await;
    let request = v1::ForceRecoverPartitionRequest {
        topic: Some(by_name("t")),
        lost,
        ..Default::default()
    };
    until("the recovery", async || {
        tiered
            .cluster
            .at(survivor)
            .admin()
            .force_recover_partition(request.clone())
            .await
            .ok()
    })
    .await;
    tiered.admin = Tiered::connect(&tiered.cluster).await;
    tiered.write(0, 11..31).await;
    tiered
        .until_status("eviction", |_, status| status.local_start_offset > 22)
        .await;
    tiered.check(0..31).await;
    assert_eq!(tiered.verify(true).await, []);
}

#[apply(scenario!)]
async fn a_copy_of_the_cluster_is_detected_and_stops_deletions() {
    let mut tiered = Tiered::start(1, |_| {}).await;
    tiered.create(1, 1).await;
    tiered.write(0, 0..11).await;
    tiered.evicted(10).await;
    let original = tiered.cluster.at(1);
    let peer = free_peer();
    let mut copy = Member::new(1, &rack(1), &peer, std::slice::from_ref(&peer));
    (copy.config.tier, copy.config.log) =
        (original.config.tier.clone(), original.config.log.clone());
    copy.config.storage.data_dir = original.config.storage.data_dir.clone();
    copy.disk = original.disk.fork(1);
    copy.disk.kill();
    copy.start().await.unwrap();
    for member in [&copy, original] {
        until("the conflict", async || {
            (metric(member, "tier_conflict").await == 1.0).then_some(())
        })
        .await;
        let warnings = format!(
            "{:?}",
            member
                .admin()
                .cluster_info(v1::ClusterInfoRequest::default())
                .await
        );
        assert!(warnings.contains("a copy of this cluster"), "{warnings}");
    }
    copy.crash(false).await;
    // Several delays pass while the trimmed objects are obsolete.
    tiered.trim(10).await;
    let probes = metric(original, "tier_requests_total{operation=\"get\"}").await;
    until("more probes", async || {
        (metric(original, "tier_requests_total{operation=\"get\"}").await > probes + 24.0)
            .then_some(())
    })
    .await;
    assert_eq!(tiered.objects(".seg").len(), 2);
    tiered.cluster.at_mut(1).stop().await;
    tiered.cluster.start_all().await;
    tiered.until_objects(".seg", 0).await;
}

#[apply(scenario!)]
async fn a_queue_delivers_local_records_while_the_store_fails() {
    use crate::scenarios::queues;
    let tiered = Tiered::start(1, |_| {}).await;
    tiered.create(1, 1).await;
    tiered.write(0, 0..11).await;
    tiered.evicted(10).await;
    tiered.break_store();
    let worker = queues::worker(&queues::connect(&tiered.cluster).await, "q").await;
    let local = queues::next(&worker).await;
    assert_eq!(local.offset, 10);
    local.accept().await.unwrap();
    queues::progress(&tiered.admin, |queue| !queue.problem.is_empty()).await;
    tiered.restore_store();
    assert_eq!(queues::next(&worker).await.offset, 0);
}
