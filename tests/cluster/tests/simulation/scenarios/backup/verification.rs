//! The background check of restore points, and the choice of a complete one.

use std::os::unix::fs::PermissionsExt;

use timberline_client::RestoreRequest;
use timberline_client::v1::ListRestorePointsResponse;

use super::*;

fn damage_of<'a>(listed: &'a ListRestorePointsResponse, point: &RestorePoint) -> Option<&'a str> {
    let point = listed.points.iter().find(|at| at.number == point.number)?;
    point.is_damaged().then_some(&point.damage)
}

impl Site {
    async fn verifying(brokers: i32) -> Site {
        Site::start(brokers, |config| {
            config.backup.verify_interval = Span(1_000)
        })
        .await
    }

    pub(super) async fn until_listed(
        &self,
        holds: impl Fn(&ListRestorePointsResponse) -> bool,
    ) -> ListRestorePointsResponse {
        let listed = async || self.admin.list_restore_points().await.ok().filter(&holds);
        until("the points are listed as expected", listed).await
    }

    /// Waits until the point is reported as damaged, and a later one as verified.
    async fn until_replaced(&self, point: &RestorePoint) -> RestorePoint {
        let is_replaced = |listed: &ListRestorePointsResponse| {
            let newest = listed.points.last().unwrap();
            damage_of(listed, point).is_some()
                && newest.damage.is_empty()
                && newest.verified_ms.is_some()
        };
        self.until_listed(is_replaced).await.points.pop().unwrap()
    }

    async fn until_warning(&self, text: &str, is_expected: bool) {
        until("the health report is as expected", async || {
            let health = self.admin.cluster_health().await.ok()?;
            (format!("{health:?}").contains(text) == is_expected).then_some(())
        })
        .await;
    }
}

#[apply(scenario!)]
async fn a_lost_object_is_reported_and_uploaded_again() {
    let site = Site::verifying(3).await;
    site.create("t", &[]).await;
    site.write("t", 0..10).await;
    site.point(false).await;
    site.write("t", 10..12).await;
    for (copy, suffix) in [".seg", ".pack", ".root"].into_iter().enumerate() {
        let point = site.point(false).await;
        for path in site.objects(suffix) {
            std::fs::remove_file(path).unwrap();
        }
        let repaired = site.until_replaced(&point).await;
        site.restore_topic("t", &format!("copy-{copy}"), &repaired)
            .await;
        site.check(&format!("copy-{copy}"), 0..12).await;
        site.admin
            .delete_topic(&format!("copy-{copy}"), false)
            .await
            .unwrap();
    }
}

#[apply(scenario!)]
async fn corruption_that_a_deep_check_finds_stays_reported_until_the_object_is_put_back() {
    let site = Site::verifying(1).await;
    site.create("t", &[]).await;
    site.write("t", 0..10).await;
    let point = site.point(true).await;
    let path = site.objects(".seg").remove(0);
    let intact = flip_bit(&path);
    let report = site.admin.verify_restore_point(point.number, true).await;
    assert_eq!(report.unwrap().damage.len(), 1);

    let repaired = site.until_replaced(&point).await;
    let is_later = |listed: &ListRestorePointsResponse| {
        listed.points.last().unwrap().verified_ms > repaired.verified_ms
    };
    assert!(damage_of(&site.until_listed(is_later).await, &point).is_some());
    site.until_warning("the pinned restore point", true).await;
    std::fs::write(&path, intact).unwrap();
    site.until_listed(|listed| listed.points.iter().all(|point| point.damage.is_empty()))
        .await;
    site.until_warning("the pinned restore point", false).await;
}

#[apply(scenario!)]
async fn a_point_without_evicted_records_does_not_count() {
    let site = Site::verifying(1).await;
    let tiered = [
        ("remote.storage.enable", "true"),
        ("local.retention.bytes", "0"),
    ];
    site.create("t", &tiered).await;
    site.write("t", 0..12).await;
    site.until_evicted("t", 5).await;
    site.point(false).await;
    std::fs::remove_file(site.objects(".seg").remove(0)).unwrap();
    site.until_warning("the newest restore point", true).await;
    let later = async || site.point(false).await.is_damaged().then_some(());
    until("a new point is damaged from the start", later).await;
    let (_, metrics) = site.cluster.at(1).http("/metrics").await;
    assert!(!metrics.contains("timberline_backup_damaged_points 0\n"));
}

fn flip_byte(path: &Path, at: usize) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[at] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

#[apply(scenario!)]
async fn a_new_point_inherits_the_corruption_of_every_topic() {
    let mut site = Site::start(1, |_| {}).await;
    let tiered = [
        ("remote.storage.enable", "true"),
        ("local.retention.bytes", "0"),
    ];
    for topic in ["a", "b"] {
        site.create(topic, &tiered).await;
        site.write(topic, 0..12).await;
        site.until_evicted(topic, 5).await;
    }
    let point = site.point(false).await;
    for path in site.objects(".seg") {
        flip_byte(&path, 1_000);
    }
    let report = site.admin.verify_restore_point(point.number, true).await;
    assert!(report.unwrap().damage.len() >= 2);
    site.until_listed(|listed| damage_of(listed, &point).is_some())
        .await;
    let later = site.point(false).await;
    let listed = site.admin.list_restore_points().await.unwrap();
    assert!(
        damage_of(&listed, &later)
            .unwrap()
            .starts_with("several partitions")
    );
    site.kill().await;
    site.restart().await;
    site.admin.delete_topic("a", false).await.unwrap();
    assert!(site.point(false).await.is_damaged());
}

#[apply(scenario!)]
async fn a_point_does_not_share_a_pack_that_was_reported_as_corrupt() {
    let site = Site::start(1, |_| {}).await;
    site.create("t", &[]).await;
    site.write("t", 0..1).await;
    let point = site.point(false).await;
    flip_byte(&site.pack_with_records(), 1_000);
    let report = site.admin.verify_restore_point(point.number, true).await;
    assert_eq!(report.unwrap().damage.len(), 1);
    let next = site.point(false).await;
    let report = site.admin.verify_restore_point(next.number, true).await;
    assert_eq!(report.unwrap().damage.len(), 0);
}

#[apply(scenario!)]
async fn a_copy_of_the_store_that_lags_restores_its_newest_complete_point() {
    let mut source = Site::start(1, |_| {}).await;
    source.create("t", &[]).await;
    source.write("t", 0..10).await;
    let (complete, copied) = (source.point(false).await, source.objects(".seg"));
    source.write("t", 10..20).await;
    let newest = source.point(false).await;
    source.kill().await;
    for path in source
        .objects(".seg")
        .iter()
        .filter(|at| !copied.contains(at))
    {
        std::fs::remove_file(path).unwrap();
    }

    let (target, mut named) = (Site::start(1, |_| {}).await, source.request());
    named.number = Some(newest.number);
    let named = RestoreRequest::Cluster(named);
    let plan = target.admin.plan_restore(&named);
    assert!(plan.await.unwrap().notes[0].contains("is incomplete"));
    let newest = RestoreRequest::Cluster(source.request());
    let plan = target.admin.plan_restore(&newest).await.unwrap();
    assert!(
        plan.notes[0].contains("is the newest complete one"),
        "{plan:?}"
    );
    assert_eq!(
        (plan.point().number, plan.topics[0].offsets),
        (complete.number, 10)
    );
    assert_eq!(target.admin.list_topics(false).await.unwrap(), []);
    // A repeated command would choose the same point.
    for _ in 0..2 {
        let restore = target.admin.restore_cluster(source.request()).await;
        assert_eq!(restore.unwrap().point().number, complete.number);
    }
    target.check("t", 0..10).await;
}

#[apply(scenario!)]
async fn points_name_their_source_until_one_follows_the_copy() {
    wait_for_a_point_after_the_copy(Site::start(1, |_| {}).await).await;
    wait_for_a_point_after_the_copy(
        Site::start(1, |config| config.cluster.bootstrap_level = 9).await,
    )
    .await;
}

async fn wait_for_a_point_after_the_copy(mut target: Site) {
    let mut source = Site::start(1, |_| {}).await;
    source.create("t", &[]).await;
    source.write("t", 0..10).await;
    source.point(false).await;
    source.kill().await;
    let path = source.objects(".seg").remove(0);
    let (intact, mut request) = (std::fs::read(&path).unwrap(), source.request());
    std::fs::remove_file(&path).unwrap();
    request.number = Some(2);
    target.admin.restore_cluster(request).await.unwrap();
    let early = target.point(true).await;
    let listed = target.admin.list_restore_points().await.unwrap().points;
    if target.cluster.at(1).config.cluster.bootstrap_level >= 10 {
        let point = listed.iter().find(|at| at.number == early.number).unwrap();
        assert!(point.sources[0].starts_with(&source.request().url));
    }

    std::fs::write(&path, intact).unwrap();
    until("a point needs no source", async || {
        let topics = target.admin.list_restores().await.ok()?;
        (topics.iter().all(|at| at.copied && !at.awaits_point)).then_some(())
    })
    .await;
    std::fs::remove_dir_all(source.store()).unwrap();
    target.kill().await;
    let third = Site::start(1, |_| {}).await;
    third.admin.restore_cluster(target.request()).await.unwrap();
    third.check("t", 0..10).await;
}

#[apply(scenario!)]
async fn other_users_cannot_read_a_directory_store() {
    let site = Site::start(1, |_| {}).await;
    for object in site.objects("") {
        let paths = object.ancestors().take_while(|path| *path != site.store());
        for path in paths.filter(|path| path.exists()) {
            assert_eq!(
                path.metadata().unwrap().permissions().mode() & 0o7,
                0,
                "{path:?}"
            );
        }
    }
}
