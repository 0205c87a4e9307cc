//! Stores that are late or lose objects, and the objects that either cluster needs.

use std::time::Duration;

use timberline_client::v1::{FailOverRequest, RoleState};
use timberline_client::{NewTopic, ProducerRecord, Reason};
use timberline_test_cluster::*;
use tokio::time::sleep;

use super::region::Region;
use super::{MINUTE, catch_up, reason, write};

/// Writes enough for a segment object.
async fn write_large(region: &Region) -> Vec<String> {
    let values = Vec::from(["a", "b", "c"].map(|letter| letter.repeat(500_000)));
    for value in &values {
        region
            .write(ProducerRecord::value("t", value.clone()))
            .await
            .unwrap();
    }
    values
}

async fn start() -> [Region; 2] {
    let regions = Region::pair([1, 1]).await;
    regions[0]
        .admin
        .create_topic(NewTopic::new("t", 1))
        .await
        .unwrap();
    regions
}

#[apply(scenario!)]
async fn a_switchover_works_with_a_lag_of_minutes() {
    let regions @ [primary, standby] = &start().await;
    write(primary, "a").await;
    for region in regions {
        region.lag_ms.set(Some(120_000));
    }
    sleep(6 * MINUTE).await;
    primary.until_ready(RoleState::Primary).await;
    let loss_ms = standby
        .until_ready(RoleState::Standby)
        .await
        .loss_ms
        .unwrap();
    let loss = Duration::from_millis(loss_ms.unsigned_abs());
    assert!(loss > Duration::from_secs(10), "{loss:?}");
    write(primary, "b").await;
    primary.admin.switch_over(10 * MINUTE).await.unwrap();
    sleep(12 * MINUTE).await;
    assert_eq!(
        primary.until_state(RoleState::Standby).await.saved_point,
        None
    );
    assert_eq!(standby.read("t", 0).await, ["a", "b"]);
}

#[apply(scenario!)]
async fn a_lost_object_is_reported_and_prevents_a_switchover_before_writes_stop() {
    let [primary, standby] = start().await;
    write_large(&primary).await;
    catch_up(&primary, &standby).await;
    assert!(primary.lose_segments() > 0);
    primary
        .admin
        .switch_over(Duration::from_secs(10))
        .await
        .unwrap();
    let cancellation = until("the switchover is cancelled", async || {
        let status = primary.admin.describe_role().await.unwrap();
        assert!(matches!(
            status.state(),
            RoleState::Preparing | RoleState::Primary
        ));
        Some(status.cancellation).filter(|text| !text.is_empty())
    });
    assert!(cancellation.await.contains("is incomplete: t/0"));
    let problems = standby.admin.describe_role().await.unwrap().problems;
    assert!(problems[0].contains("has lost objects"), "{problems:?}");
}

#[apply(scenario!)]
async fn a_failover_continues_from_the_newest_complete_point() {
    fail_over_without_segments(false).await;
}

#[apply(scenario!)]
async fn a_failover_continues_from_the_chosen_point() {
    fail_over_without_segments(true).await;
}

async fn fail_over_without_segments(chooses: bool) {
    let [mut old, new] = start().await;
    write(&old, "first").await;
    let first = old.admin.create_restore_point(true, false).await.unwrap();
    write(&old, "second").await;
    catch_up(&old, &new).await;
    write_large(&old).await;
    catch_up(&old, &new).await;
    let verified = new.admin.describe_role().await.unwrap().verified_point;
    old.crash().await;
    assert!(old.lose_segments() > 0);
    let mut failover = FailOverRequest {
        number: Some(verified.unwrap().number),
        ..Default::default()
    };
    assert_eq!(
        reason(new.admin.fail_over(failover).await),
        Some(Reason::NoRestorePoint)
    );
    failover.number = chooses.then_some(first.number);
    new.admin.fail_over(failover).await.unwrap();
    let read = new.read("t", 0).await;
    assert!(
        read[0] == "first" && (read.len() == 1) == chooses,
        "{}",
        read.len()
    );
}

#[apply(scenario!)]
async fn the_point_of_a_promotion_cannot_be_unpinned_while_it_is_read() {
    let [first, second] = start().await;
    let values = write_large(&first).await;
    first.admin.switch_over(MINUTE).await.unwrap();
    let point = first
        .until_state(RoleState::Standby)
        .await
        .replaced_at
        .unwrap();
    let unpinned = first.admin.pin_restore_point(point.number, false).await;
    assert_eq!(reason(unpinned), Some(Reason::InvalidArgument));
    second.until_ready(RoleState::Primary).await;
    second.admin.switch_over(MINUTE).await.unwrap();
    first.until_ready(RoleState::Primary).await;
    sleep(3 * MINUTE).await;
    for region in [&first, &second] {
        let points = region.admin.list_restore_points().await.unwrap().points;
        assert!(points.iter().all(|point| !point.pinned), "{points:?}");
    }
    let point = first
        .admin
        .create_restore_point(false, false)
        .await
        .unwrap();
    let report = first.admin.verify_restore_point(point.number, true).await;
    assert_eq!(report.unwrap().damage, []);
    assert!(first.read("t", 0).await == values);
}

#[apply(scenario!)]
async fn a_failover_returns_to_the_handover_if_no_later_point_has_arrived() {
    let [first, second] = start().await;
    let mut kept = write_large(&first).await;
    catch_up(&first, &second).await;
    first.admin.switch_over(MINUTE).await.unwrap();
    first.until_state(RoleState::Standby).await;
    second.lag_ms.set(None);
    second.lose_objects("point");
    write(&second, "lost").await;
    let plan = first
        .admin
        .fail_over(FailOverRequest::default())
        .await
        .unwrap();
    assert!(plan.notes.concat().contains("own point"), "{plan:?}");
    write(&first, "later").await;
    kept.push("later".to_owned());
    second.lag_ms.set(Some(0));
    first.until_ready(RoleState::Primary).await;
    assert!(
        second
            .until_ready(RoleState::Standby)
            .await
            .saved_point
            .is_some()
    );
    // The handover expires meanwhile.
    sleep(5 * MINUTE).await;
    first.admin.switch_over(MINUTE).await.unwrap();
    assert_eq!(second.read("t", 0).await, kept);
}
