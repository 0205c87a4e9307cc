//! Fills every disk, and frees the space with trims.

use std::path::Path;
use std::time::Duration;

use timberline_client::Position;
use timberline_runtime::RarePath;
use timberline_storage::disk::{Disk, FaultDisk};
use timberline_test_cluster::simulation::next_step;
use tokio::time::timeout;

use super::context::{Context, Feature, pick, retry};
use super::faults::wait;
use super::history::{History, offset, read};
use super::retention::trim;

/// Shorter than the timeout of the applications, which wait for the same space.
const TRIM_TIMEOUT: Duration = Duration::from_mins(2);
/// For a trim that may be unable to free enough.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
const FILLER_BYTES: usize = 250_000;
const RECORDS_PER_SEGMENT: i64 = 4;

/// Sets each disk's capacity. It is set twice, because a crash may be copying a disk.
async fn resize_disks(context: &Context, capacity: impl Fn(&FaultDisk) -> Option<u64>) {
    for _ in 0..2 {
        context
            .disks
            .borrow()
            .values()
            .for_each(|disk| disk.set_capacity(capacity(disk)));
        next_step().await;
        next_step().await;
    }
}

/// Fills all disks with one topic. A trim must then free them, without more space.
pub(super) async fn fill_disks(context: &Context) {
    if !context.has(Feature::FullDisks) {
        return;
    }
    context
        .create(
            "filler",
            1,
            &[
                ("remote.storage.enable", "false"),
                ("segment.bytes", "1048576"),
            ],
        )
        .await;
    let (producer, history) = (context.producer().await, History::new(context, "filler", 0));
    wait(0..=10_000).await;
    for _ in 0..8 {
        history.write(&producer, FILLER_BYTES).await;
    }
    tracing::info!(fault = ?Feature::FullDisks, "fault");
    let root = Path::new("/");
    // With little free space, another program has taken the margin.
    resize_disks(context, |disk| {
        Some(
            disk.total_bytes(root).ok()? - disk.free_bytes(root).ok()?
                + pick(&[0, 1 << 20, 3 << 20]),
        )
    })
    .await;
    while history.write(&producer, FILLER_BYTES).await {}
    if history.end() > 1 && rand::random() {
        // A new leader serves no reads until a majority has room for its entries, which may take a larger trim.
        let _ = timeout(ATTEMPT_TIMEOUT, trim_partly(context, &history)).await;
    }
    let freed = async {
        let start = retry("a trim is committed", async || {
            trim(context, "filler", None).await
        })
        .await;
        assert!(start >= history.end(), "the trim has stopped at {start}");
        context.await_size_on_disk("filler", 3 << 19).await;
    };
    match context.has(Feature::LostDisk) {
        // The only other replica may lack the records, and so have nothing to delete.
        true => drop(timeout(ATTEMPT_TIMEOUT, freed).await),
        false => {
            let either = async {
                tokio::select! {
                    biased;
                    () = freed => {}
                    () = delete_if_no_segment_is_committed(context) => {}
                }
            };
            timeout(TRIM_TIMEOUT, either)
                .await
                .expect("a full cluster is trimmed, and deleted records leave the disks");
        }
    }
    tracing::info!(fault = ?Feature::FullDisks, "a fault ends");
    resize_disks(context, |_| None).await;
}

/// After a crash of all replicas, a leader knows only the commit position of their last checkpoints.
/// If that is in the first segment and no majority has room, only deleting the topic frees space.
async fn delete_if_no_segment_is_committed(context: &Context) {
    tokio::time::sleep(TRIM_TIMEOUT / 2).await;
    let described = retry("a topic is described", async || {
        context.admin.describe_topic("filler").await
    })
    .await;
    if described.partitions[0].high_watermark > RECORDS_PER_SEGMENT {
        return std::future::pending().await;
    }
    let deleted = context.admin.delete_topic("filler", false).await;
    deleted.expect("a topic is deleted from full disks");
    context.await_size_on_disk("filler", 0).await;
}

/// Whether or not a trim is committed, it must keep the records from its offset on.
async fn trim_partly(context: &Context, history: &History) {
    let (topic, end) = (history.topic, history.end());
    let requested = rand::random_range(1..end);
    let trimmed = trim(context, topic, Some(requested)).await;
    let mut records = read(&context.client, topic, 0).await;
    let start = offset(&context.client, topic, 0, Position::Earliest).await;
    assert!(
        start <= requested,
        "a trim to {requested} has deleted the records up to {start}"
    );
    records.retain(|record| record.offset >= requested);
    history.observe_from(requested, &records);
    assert!(
        requested + records.len() as i64 >= end,
        "INV-1: a trim has lost later records"
    );
    if let Ok(trimmed) = trimmed {
        assert_eq!(trimmed, requested);
        RarePath::PartialTrim.reach();
    }
}
