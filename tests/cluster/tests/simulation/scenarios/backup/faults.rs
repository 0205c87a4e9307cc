//! Requests that must be rejected, damaged objects, and failures during a restore.

use super::*;

async fn rejected(site: &Site, request: RestoreClusterRequest, reason: Reason, text: &str) {
    let error = site.admin.restore_cluster(request).await.unwrap_err();
    assert_eq!(error.reason(), Some(reason), "{error}");
    assert!(error.to_string().contains(text), "{error}");
}

/// A stopped cluster whose topic `t` has two segment objects and a tail.
async fn lost_source() -> Site {
    let mut source = Site::start(1, |_| {}).await;
    source.create("t", &[]).await;
    source.write("t", 0..10).await;
    source.point(false).await;
    source.write("t", 10..12).await;
    source.point(false).await;
    source.kill().await;
    source
}

#[apply(scenario!)]
async fn a_rejected_restore_changes_nothing() {
    let (source, target) = (lost_source().await, Site::start(1, |_| {}).await);
    let with = |change: fn(&mut RestoreClusterRequest)| {
        let mut request = source.request();
        change(&mut request);
        request
    };
    let (missing, refused) = (Reason::NoRestorePoint, Reason::RestoreRejected);
    rejected(
        &target,
        with(|request| request.at_ms = Some(1)),
        missing,
        "before the oldest",
    )
    .await;
    rejected(
        &target,
        with(|request| request.url = "ftp://x".into()),
        missing,
        "invalid URL",
    )
    .await;
    rejected(&target, target.request(), missing, "no restore points").await;
    rejected(
        &target,
        with(|request| request.force = false),
        refused,
        "may still be running",
    )
    .await;

    let future = with(|request| request.at_ms = Some(i64::MAX / 2));
    rejected(&target, future, missing, "in the future").await;
    let unknown = with(|request| request.number = Some(99));
    rejected(&target, unknown, missing, "does not exist").await;

    let newest = with(|request| request.number = Some(3));
    for suffix in [".point", ".pack"] {
        let path = source.objects(suffix).pop().unwrap();
        let intact = std::fs::read(&path).unwrap();
        let mut flipped = intact.clone();
        flipped[intact.len() - 30] ^= 1;
        for bytes in [flipped, intact[..intact.len() / 2].to_vec(), Vec::new()] {
            std::fs::write(&path, bytes).unwrap();
            rejected(&target, newest.clone(), refused, "damaged").await;
        }
        std::fs::write(&path, intact).unwrap();
    }
    assert_eq!(target.admin.list_topics(false).await.unwrap(), []);

    target.create("other", &[]).await;
    rejected(&target, source.request(), refused, "empty").await;
    target.admin.delete_topic("other", false).await.unwrap();
    target
        .admin
        .restore_cluster(source.request())
        .await
        .unwrap();
    target.check("t", 0..12).await;
}

#[apply(scenario!)]
async fn a_restore_adds_quotas_but_changes_none() {
    let quota = |user: &str, bytes| timberline_client::v1::Quota {
        user: Some(user.to_owned()),
        produce_bytes: Some(bytes),
        ..Default::default()
    };
    let (mut source, target) = (Site::start(1, |_| {}).await, Site::start(1, |_| {}).await);
    for user in ["alice", "bob"] {
        source
            .admin
            .clone()
            .preparing_access(true)
            .set_quota(&quota(user, 1 << 20))
            .await
            .unwrap();
    }
    source.point(false).await;
    source.kill().await;
    target
        .admin
        .clone()
        .preparing_access(true)
        .set_quota(&quota("alice", 9 << 20))
        .await
        .unwrap();
    target
        .admin
        .restore_cluster(source.request())
        .await
        .unwrap();
    let expected = [quota("alice", 9 << 20), quota("bob", 1 << 20)];
    assert_eq!(target.admin.list_quotas().await.unwrap(), expected);
}

#[apply(scenario!)]
async fn a_restore_reports_damage_and_resumes_after_all_brokers_crash() {
    let (source, mut target) = (lost_source().await, Site::start(3, |_| {}).await);
    let paths = [source.pack_with_records(), source.objects(".seg").remove(0)];
    let intact = paths.each_ref().map(|path| flip_bit(path));
    target
        .admin
        .restore_cluster(source.request())
        .await
        .unwrap();
    for (loading, (path, bytes)) in [1, 0].into_iter().zip(paths.iter().zip(intact)) {
        until("the damage is reported", async || {
            let topics = target.admin.list_restores().await.ok()?;
            let status = topics.into_iter().find(|status| status.topic == "t")?;
            assert!(!status.copied);
            (status.damaged && status.loading_partitions == loading).then_some(())
        })
        .await;
        target.kill().await;
        std::fs::write(path, bytes).unwrap();
        target.restart().await;
    }
    target.until_copied().await;
    std::fs::remove_dir_all(source.store()).unwrap();
    target.check("t", 0..12).await;
}

#[apply(scenario!)]
async fn a_transaction_that_ends_during_a_restore_displaces_no_record() {
    let (source, target) = (lost_source().await, Site::start(1, |_| {}).await);
    let pack = source.pack_with_records();
    let intact = flip_bit(&pack);
    target
        .admin
        .restore_cluster(source.request())
        .await
        .unwrap();
    let timeout = Duration::from_secs(2);
    let options = TransactionOptions::default().timeout(timeout);
    let mut producer = target
        .client
        .transactional_producer("p", options)
        .await
        .unwrap();
    let transaction = producer.transaction().await.unwrap();
    transaction
        .send(ProducerRecord::value("t", "refused"))
        .await
        .unwrap();
    // The coordinator aborts the transaction meanwhile.
    tokio::time::sleep(5 * timeout).await;
    std::fs::write(&pack, intact).unwrap();
    target.until_copied().await;
    target.check("t", 0..12).await;
    until("the transaction has ended", async || {
        let open = target
            .admin
            .list_transactions("", Some(timeout))
            .await
            .ok()?;
        open.transactions.is_empty().then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn points_continue_without_the_controller() {
    let mut site = Site::start(3, |_| {}).await;
    site.create("t", &[]).await;
    site.write("t", 0..3).await;
    site.point(false).await;
    let controller = site.cluster.controller().await;
    site.cluster.at_mut(controller).crash(false).await;
    site.write("t", 3..4).await;
    let point = site.point(false).await;
    site.kill().await;
    let target = Site::start(1, |_| {}).await;
    let restore = target.admin.restore_cluster(site.request()).await.unwrap();
    assert_eq!(restore.point(), &point);
    target.check("t", 0..4).await;
}

#[apply(scenario!)]
async fn backup_needs_a_store_and_the_feature_level() {
    let without_store: fn(&mut BrokerConfig) = |config| config.tier.url.clear();
    for (tweak, advice) in [
        (without_store, "tier.url"),
        (|config| config.backup.enable = false, "backup.enable"),
        (|config| config.cluster.bootstrap_level = 6, "level 7"),
    ] {
        let site = Site::start(1, tweak).await;
        let error = site
            .admin
            .create_restore_point(false, false)
            .await
            .unwrap_err();
        assert!(error.to_string().contains(advice), "{error}");
        assert_eq!(site.objects(".point"), [] as [PathBuf; 0]);
    }
}

#[apply(scenario!)]
async fn failing_attempts_do_not_stop_compaction() {
    let mut site = Site::start(3, |config| config.backup.interval = Span(1_000)).await;
    let spread = NewTopic::new("spread", 3).replication_factor(1);
    site.admin.create_topic(spread).await.unwrap();
    // This broker rejects every pause.
    let member = site.cluster.non_controller().await;
    site.cluster.at_mut(member).stop().await;
    site.cluster.at_mut(member).config.backup.enable = false;
    site.cluster.at_mut(member).start().await.unwrap();
    let settings = [
        ("cleanup.policy", "compact"),
        ("min.cleanable.dirty.ratio", "0.01"),
    ];
    site.create("t", &settings).await;
    site.cluster.in_sync("t", 3).await;
    transfer(&site.cluster, "t", site.cluster.controller().await).await;
    site.send((0..11).map(|offset| ProducerRecord::value("t", value(offset)).with_key("a")))
        .await;
    let is_compacted = async || (site.read("t").await.len() <= 2).then_some(());
    until("the compaction", is_compacted).await;
}
