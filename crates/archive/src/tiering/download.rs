//! Brings the records of restored topics back to the disks, unless the topics are tiered.
//!
//! A restored log starts after its uploaded records, so that it is usable at once. Each replica then
//! downloads their objects by itself, and keeps them until retention has passed them.

use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use timberline_base::lifecycle::Lifecycle;
use timberline_base::tasks::Task;
use timberline_base::warnings::WarningSubject;
use timberline_replication::downloads::evicted;
use timberline_replication::partition::Partition;
use timberline_replication::replicas::LocalReplicas;
use timberline_runtime::spawn_blocking;
use timberline_storage::ReplicaId;
use timberline_tier::{Error, LocalCopy};

const INTERVAL: Duration = Duration::from_secs(1);
/// Replicas that download at a time. Each holds up to three parts of an object.
const CONCURRENCY: usize = 4;
/// Downloads leave this fraction of the disk free.
const FREE_DIVISOR: u64 = 20;

/// The local replicas that should have a copy.
fn wanted(replicas: &LocalReplicas) -> Vec<Arc<Partition>> {
    let topics = replicas.directory.topics().into_iter();
    let untiered = topics.filter(|topic| !topic.config.load().tiering.is_enabled);
    let mut hosted = Vec::from_iter(untiered.flat_map(|topic| topic.hosted()));
    hosted.retain(|partition| {
        let restored = partition.restored.as_ref();
        restored.is_some_and(|at| !at.topic.stays_remote) && !evicted(partition).is_empty()
    });
    hosted.sort_by_key(|partition| partition.replica);
    hosted
}

/// Runs until the broker stops.
pub(super) async fn run(replicas: Arc<LocalReplicas>, lifecycle: Arc<Lifecycle>, task: Task) {
    let (mut kept, mut failure) = (None, None);
    loop {
        let hosted = wanted(&replicas);
        let ids = HashSet::from_iter(hosted.iter().map(|partition| partition.replica));
        if kept.as_ref() != Some(&ids) {
            let (replicas, needed) = (Arc::clone(&replicas), ids.clone());
            match spawn_blocking(move || delete_others(&replicas, &needed)).await {
                Ok(Ok(is_complete)) => {
                    task.works();
                    kept = is_complete.then_some(ids);
                }
                Ok(Err(error)) => task.fails(format!("cannot delete downloaded records: {error}")),
                Err(_) => return,
            }
        }
        let mut failed = None;
        for partition in &hosted {
            failed = failed.or(open(&replicas, partition).await.err());
        }
        let downloads = &replicas.tier.downloads;
        let is_due = |partition: &Arc<Partition>| {
            (downloads.of(partition)).is_some_and(|copy| !copy.is_current(evicted(partition)))
        };
        let text = remaining(&replicas, &hosted, failure.take().as_ref());
        lifecycle.warnings.update(WarningSubject::OnlyInStore, text);
        let due = Vec::from_iter(hosted.into_iter().filter(is_due));
        let steps = stream::iter(due).map(|partition| step(Arc::clone(&replicas), partition));
        let results: Vec<_> = steps.buffered(CONCURRENCY).collect().await;
        let has_progress = results.iter().any(Result::is_ok);
        failure = failed.or(results.into_iter().find_map(Result::err));
        if !has_progress {
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

async fn open(replicas: &LocalReplicas, partition: &Partition) -> Result<(), Error> {
    let downloads = &replicas.tier.downloads;
    if downloads.of(partition).is_some() {
        return Ok(());
    }
    let dir = downloads.dir.join(partition.replica.0.to_string());
    let (mut builder, path) = (std::fs::DirBuilder::new(), dir.clone());
    let created = spawn_blocking(move || builder.recursive(true).mode(0o700).create(path)).await;
    let created = created.map_err(io::Error::other).flatten();
    created.map_err(|error| Error::Unavailable(format!("{}: {error}", dir.display())))?;
    let copy = LocalCopy::open(
        &dir,
        (partition.objects_id, partition.number.unsigned_abs()),
    )
    .await?;
    (downloads.copies.lock()).insert(partition.replica, Arc::new(copy));
    Ok(())
}

async fn step(replicas: Arc<LocalReplicas>, partition: Arc<Partition>) -> Result<(), Error> {
    let store = replicas.store.clone();
    let stats = spawn_blocking(move || store.stats()).await.ok();
    let room = stats.and_then(|stats| {
        let reserve = stats.disk_total_bytes? / FREE_DIVISOR;
        Some(stats.disk_free_bytes?.saturating_sub(reserve))
    });
    let remote = replicas.tier.remote(&partition)?;
    Box::pin(remote.download(room.unwrap_or(u64::MAX) / CONCURRENCY as u64)).await
}

/// The warning while some records are not on this broker's disk.
fn remaining(
    replicas: &LocalReplicas,
    hosted: &[Arc<Partition>],
    failure: Option<&Error>,
) -> Option<String> {
    let mut incomplete = hosted.iter().filter_map(|partition| {
        let end = replicas.tier.downloads.local_start(partition);
        (end > evicted(partition).start).then_some((partition, end))
    });
    let ((first, end), count) = (incomplete.next()?, 1 + incomplete.count());
    let state = failure.map_or("The broker is downloading them".to_owned(), |error| {
        format!("The download fails: {error}")
    });
    Some(format!(
        "restored records of {count} replica(s) are only in the store, such as those of {}/{} below offset {end}. {state}",
        replicas.topology.topic_name(first.topic),
        first.number
    ))
}

/// Deletes the copies that are not needed. Returns false if some were kept, because their replicas are
/// on disk, but not in the metadata. Blocking.
fn delete_others(replicas: &LocalReplicas, needed: &HashSet<ReplicaId>) -> io::Result<bool> {
    let downloads = &replicas.tier.downloads;
    downloads.copies.lock().retain(|id, _| needed.contains(id));
    let entries = match std::fs::read_dir(&downloads.dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
        entries => entries?,
    };
    let (unknown, mut is_complete) = (replicas.metadata.quarantined(), true);
    for entry in entries {
        let entry = entry?;
        let id = entry.file_name().to_str().and_then(|id| id.parse().ok());
        match id.map(ReplicaId).filter(|id| !needed.contains(id)) {
            Some(id) if unknown.contains(&id) => is_complete = false,
            Some(_) => std::fs::remove_dir_all(entry.path())?,
            None => {}
        }
    }
    Ok(is_complete)
}
