//! A lost object costs only its own offsets.

use super::*;

impl Tiered {
    /// Evicts offsets 0 to 25, and loses the last segment object and the root during a restart.
    /// Returns the object's path and content.
    async fn lose_last_upload(&mut self) -> (PathBuf, Vec<u8>) {
        self.create(1, 1).await;
        self.write(0, 0..26).await;
        self.evicted(25).await;
        self.cluster.at_mut(1).stop().await;
        let path = self.objects(".seg").pop().unwrap();
        let content = std::fs::read(&path).unwrap();
        for lost in [&path, &self.objects(".root").pop().unwrap()] {
            std::fs::remove_file(lost).unwrap();
        }
        self.restart().await;
        (path, content)
    }

    async fn until_damage(&self, expected: &[(i64, i64)]) {
        until("the expected damage", async || {
            (self.verify(true).await == expected).then_some(())
        })
        .await;
    }
}

#[apply(scenario!)]
async fn a_lost_upload_leaves_a_gap_that_its_object_can_fill_again() {
    let mut tiered = Tiered::start(1, |_| {}).await;
    let (path, content) = tiered.lose_last_upload().await;
    tiered.write(0, 26..36).await;
    tiered.evicted(35).await;
    assert_eq!(
        metric(tiered.leader(0).await, "tier_damaged_partitions").await,
        1.0
    );
    assert_eq!(tiered.verify(true).await, [(20, 25)]);
    assert_eq!(
        tiered.fetch(22).await.unwrap_err().reason,
        Some(Reason::DataDamaged)
    );
    tiered.check(0..20).await;
    tiered.check(25..36).await;

    // An object that cannot be read may only be archived, so sweeps keep it. They delete others.
    std::fs::write(&path, "").unwrap();
    let first = tiered.objects(".seg").remove(0);
    tiered.trim(5).await;
    until("a sweep", async || (!first.exists()).then_some(())).await;
    assert!(path.exists());
    std::fs::write(&path, content).unwrap();
    tiered.until_damage(&[]).await;
    tiered.check(5..36).await;
    until("the damage is no longer reported", async || {
        (metric(tiered.leader(0).await, "tier_damaged_partitions").await == 0.0).then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn skipping_lost_records_keeps_all_others() {
    let mut tiered = Tiered::start(1, |_| {}).await;
    tiered.lose_last_upload().await;
    tiered.until_damage(&[(20, 25)]).await;
    std::fs::remove_file(&tiered.objects(".seg")[1]).unwrap();
    let skipped = tiered.admin.skip_lost_records("t", 0, 0..26).await.unwrap();
    assert_eq!(skipped, [5..10, 20..25]);
    assert_eq!(tiered.verify(true).await, []);
    tiered.cluster.at_mut(1).stop().await;
    tiered.restart().await;
    let options = timberline_client::ConsumerOptions::default();
    let client = Client::connect(ClientOptions::default().bootstrap(tiered.cluster.addresses()));
    let mut consumer = client.await.unwrap().consumer(options).await.unwrap();
    let earliest = timberline_client::Position::Earliest;
    consumer.assign("t", 0, earliest).await.unwrap();
    for offset in (0..5).chain(10..20).chain([25]) {
        assert_eq!(consumer.recv().await.unwrap().offset, offset);
    }
}

#[apply(scenario!)]
async fn a_gap_waits_for_its_feature_level() {
    let mut tiered = Tiered::start(1, |config| config.cluster.bootstrap_level = 8).await;
    tiered.lose_last_upload().await;
    let is_blocked = |_, status: &TierStatus| !status.error.is_empty();
    tiered.until_status("the rebuild fails", is_blocked).await;
    assert_eq!(tiered.verify(false).await, [(0, 25)]);
    let error = tiered.admin.skip_lost_records("t", 0, 0..25).await;
    assert_eq!(error.unwrap_err().reason(), Some(Reason::NotSupported));
    tiered.admin.set_feature_level(9).await.unwrap();
    tiered.until_damage(&[(20, 25)]).await;
    tiered.check(0..20).await;
}

#[apply(scenario!)]
async fn a_skip_spares_objects_that_are_back_and_survives_a_rebuild() {
    let mut tiered = Tiered::start(1, |config| config.tier.delete_delay = Span(3_600_000)).await;
    let (path, content) = tiered.lose_last_upload().await;
    tiered.until_damage(&[(20, 25)]).await;
    for lost in &tiered.objects(".seg")[1..3] {
        std::fs::remove_file(lost).unwrap();
    }
    // The search that the verification requested has ended once a later upload has.
    tiered.write(0, 26..31).await;
    tiered.evicted(30).await;
    std::fs::write(path, content).unwrap();
    let skipped = tiered.admin.skip_lost_records("t", 0, 0..25).await.unwrap();
    assert_eq!(skipped, [5..10, 10..15]);
    for root in tiered.objects(".root") {
        std::fs::remove_file(root).unwrap();
    }
    tiered.until_damage(&[]).await;
    // One read passes both objects, which a Kafka consumer depends on.
    assert_eq!(tiered.fetch(5).await.unwrap()[0].offset, 15);
    tiered.check(15..31).await;
}

#[apply(scenario!)]
async fn all_lost_objects_of_local_records_are_uploaded_again() {
    let tiered = Tiered::start(1, |_| {}).await;
    tiered.create(1, 1).await;
    tiered
        .set(&[("local.retention.bytes", "3000000")])
        .await
        .unwrap();
    tiered.write(0, 0..26).await;
    tiered.evicted(10).await;
    let is_uploaded = |_, status: &TierStatus| status.uploaded_offset == 25;
    tiered.until_status("the upload", is_uploaded).await;
    for lost in &tiered.objects(".seg")[1..] {
        std::fs::remove_file(lost).unwrap();
    }
    tiered.verify(false).await;
    tiered.fetch(5).await.unwrap_err();
    tiered.until_objects(".seg", 4).await;
    tiered.write(0, 26..31).await;
    tiered.evicted(15).await;
    assert_eq!(
        metric(tiered.leader(0).await, "tier_damaged_partitions").await,
        1.0
    );
    assert_eq!(tiered.verify(true).await, [(5, 10)]);
}

#[apply(scenario!)]
async fn a_new_leader_finds_missing_objects_without_a_read() {
    let mut tiered = Tiered::start(1, |_| {}).await;
    tiered.create(1, 1).await;
    tiered.write(0, 0..26).await;
    tiered.evicted(25).await;
    tiered.cluster.at_mut(1).stop().await;
    std::fs::remove_file(&tiered.objects(".seg")[1]).unwrap();
    tiered.restart().await;
    until("the damage is reported", async || {
        (metric(tiered.leader(0).await, "tier_damaged_partitions").await == 1.0).then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn a_cached_read_does_not_clear_damage() {
    let tiered = Tiered::start(1, |_| {}).await;
    tiered.create(1, 1).await;
    tiered.write(0, 0..26).await;
    tiered.evicted(25).await;
    tiered.check(0..26).await;
    std::fs::remove_file(&tiered.objects(".seg")[1]).unwrap();
    tiered.until_damage(&[(5, 10)]).await;
    tiered.check(0..26).await;
    let damaged = metric(tiered.leader(0).await, "tier_damaged_partitions");
    assert_eq!(damaged.await, 1.0);
}

#[apply(scenario!)]
async fn a_skip_first_uses_other_objects_with_the_same_records() {
    let tiered = Tiered::start(1, |config| config.tier.delete_delay = Span(3_600_000)).await;
    tiered.create(1, 1).await;
    tiered.write(0, 0..26).await;
    tiered.evicted(25).await;
    // An earlier upload of the same segment, whose pointer was not committed.
    let lost = tiered.objects(".seg").remove(1);
    let orphan =
        lost.file_name().unwrap().to_str().unwrap()[..17].to_owned() + "0000000000000000.seg";
    std::fs::rename(&lost, lost.with_file_name(orphan)).unwrap();
    let skipped = tiered.admin.skip_lost_records("t", 0, 0..26).await.unwrap();
    assert_eq!(skipped, []);
    assert_eq!(tiered.verify(true).await, []);
    tiered.check(0..26).await;
}

#[apply(scenario!)]
async fn a_sweep_keeps_other_objects_with_the_records_of_a_damaged_one() {
    let mut tiered = Tiered::start(1, |_| {}).await;
    tiered.create(1, 1).await;
    tiered.write(0, 0..26).await;
    tiered.evicted(25).await;
    tiered.cluster.at_mut(1).stop().await;
    let objects = tiered.objects(".seg");
    let orphan =
        objects[1].file_name().unwrap().to_str().unwrap()[..17].to_owned() + "0000000000000000.seg";
    std::fs::rename(&objects[1], objects[1].with_file_name(orphan)).unwrap();
    tiered.restart().await;
    tiered.until_damage(&[(5, 10)]).await;
    tiered.trim(5).await;
    until("a sweep", async || (!objects[0].exists()).then_some(())).await;
    assert_eq!(
        tiered.admin.skip_lost_records("t", 0, 5..26).await.unwrap(),
        []
    );
    tiered.check(5..26).await;
}

#[apply(scenario!)]
async fn a_queue_delivers_the_records_before_a_lost_change_of_leader() {
    use crate::scenarios::queues::{connect, next, progress, worker};

    let mut tiered = Tiered::start(1, |_| {}).await;
    tiered.create(1, 1).await;
    tiered.write(0, 0..7).await;
    let first = worker(&connect(&tiered.cluster).await, "q").await;
    next(&first).await.accept().await.unwrap();
    progress(&tiered.admin, |at| at.start_offset == 1).await;
    drop(first);
    // An interrupted upload would leave an object that no manifest has.
    tiered.evicted(5).await;
    tiered.cluster.at_mut(1).stop().await;
    tiered.restart().await;
    tiered.write(0, 7..31).await;
    tiered.evicted(25).await;
    tiered.cluster.at_mut(1).stop().await;
    for lost in &tiered.objects(".seg")[1..3] {
        std::fs::remove_file(lost).unwrap();
    }
    tiered.restart().await;
    let second = worker(&connect(&tiered.cluster).await, "q").await;
    assert_eq!(next(&second).await.offset, 1);
}
