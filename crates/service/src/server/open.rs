//! Opens the data directory, and decides whether data that the disk cannot read is given up
//! (ADR 0052).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_base::lifecycle::Lifecycle;
use timberline_config::BrokerConfig;
use timberline_peer::ask_status;
use timberline_proto::internal as pb;
use timberline_storage::disk::Disk;
use timberline_storage::{Error as StorageError, Opened, Store, StoreOptions};
use timberline_tls::BrokerTls;

use super::Descriptors;
use super::identity::directory_of;
use crate::Error;

/// Disk space reserved so that topics can be deleted when the disk is full.
const SPARE_BYTES: u64 = 4 << 20;
/// Interval between attempts after a read error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Recovers the data directory. After a read error, a broker with peers waits until the error has
/// passed or they can supply everything that it holds.
pub(super) async fn open_store(
    config: &BrokerConfig,
    disk: Arc<dyn Disk>,
    journal_dir: Option<PathBuf>,
    tls: Option<&Arc<BrokerTls>>,
    lifecycle: &Lifecycle,
) -> Result<Opened, Error> {
    let (started, mut options) = (Instant::now(), options(config));
    options.journal_dir = journal_dir.map(|dir| resolve(&dir, &config.storage.data_dir));
    let opened = loop {
        let (disk, dir) = (Arc::clone(&disk), config.storage.data_dir.clone());
        let attempt = options.clone();
        let opened = timberline_runtime::spawn_blocking(move || {
            let opened = Store::open(disk, &dir, attempt)?;
            opened.store.move_journal()?;
            opened.store.measure_space();
            match opened.store.resize_journal() {
                Err(StorageError::StorageFull { .. }) => {
                    tracing::warn!(dir = %opened.store.journal_dir().display(), "the journal keeps its size, because storage.journal_bytes does not fit");
                }
                resized => resized?,
            }
            Ok(opened)
        })
        .await;
        match opened.map_err(|error| Error::Start(error.to_string()))? {
            Err(
                error
                @ (StorageError::Unreadable { .. } | StorageError::UnreadableDirectory { .. }),
            ) if !options.alone => {
                let alternative = match error {
                    StorageError::Unreadable { .. } => ", or other brokers have all of its data",
                    _ => "",
                };
                let reason = format!(
                    "{error}. The broker continues by itself once the error has passed{alternative}"
                );
                if lifecycle.wait_reason().as_ref() != Some(&reason) {
                    tracing::error!("{reason}");
                    lifecycle.set_wait_reason(Some(reason));
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
                options.accept_read_errors = can_be_repaired(config, tls).await;
            }
            opened => break opened?,
        }
    };
    lifecycle.set_wait_reason(None);
    report(&opened, options.alone, started.elapsed());
    Ok(opened)
}

/// Returns `data_dir` if `dir` is another name for it, and otherwise an absolute path.
fn resolve(dir: &Path, data_dir: &Path) -> PathBuf {
    let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| absolute(path));
    match real(dir) == real(data_dir) {
        true => data_dir.to_owned(),
        false => absolute(dir),
    }
}

/// Whether a seed confirms that other brokers have everything that this one holds.
async fn can_be_repaired(config: &BrokerConfig, tls: Option<&Arc<BrokerTls>>) -> bool {
    let tls = tls.filter(|_| config.tls.peer.dials());
    let request = pb::StatusRequest {
        damaged_broker_id: Some(config.broker.id),
        ..pb::StatusRequest::default()
    };
    let seeds = config.cluster.seeds.0.iter();
    let responses = seeds.map(|seed| ask_status(seed, tls, request.clone()));
    let responses = futures::future::join_all(responses).await;
    let mut responses = responses.iter().flatten();
    responses.any(|response| response.can_repair)
}

fn options(config: &BrokerConfig) -> StoreOptions {
    let alone = config.cluster.seeds.0.is_empty();
    let options = StoreOptions {
        journal_bytes: config.storage.journal_bytes.0,
        direct_sync_bytes: config.storage.direct_sync_bytes.0,
        checkpoint_bytes: config.storage.checkpoint_bytes.0,
        open_files_max: config.storage.open_files_max,
        cached_bytes_max: StoreOptions::default()
            .cached_bytes_max
            .min(config.limits.broker_in_flight_bytes.0 / 4),
        group_commit_interval: config.storage.sync_interval.duration(),
        sync_threads: config.storage.sync_threads,
        compaction_threads: config.compaction.threads,
        compaction_memory_bytes: config.compaction.memory.0,
        compaction_bytes_per_second: config.compaction.rate.0,
        follower_cache_bytes: Some(config.storage.follower_cache_bytes.0),
        pool_bytes: config.storage.pool_bytes.0,
        snapshot_bytes_min: (config.cluster.transfer_rate.0 / 5 * 4).clamp(1 << 20, 64 << 20),
        spare_bytes: SPARE_BYTES,
        alone,
        tiered: !config.tier.url.is_empty(),
        identify: alone.then(|| directory_of(config.broker.id)),
        ..StoreOptions::default()
    };
    Descriptors::of_process().limit_open_segments(config, options)
}

fn report(opened: &Opened, alone: bool, took: Duration) {
    for what in &opened.report.damage {
        tracing::error!(what, "the data directory is damaged");
    }
    if opened.report.ends_lost {
        match alone {
            true => tracing::error!(
                "the last acknowledged records may be missing; serving the remaining data"
            ),
            false => tracing::error!(
                "replicas may lack their last acknowledged records; they will rejoin after repair from their peers"
            ),
        }
    }
    let report = &opened.report;
    tracing::info!(
        directory = %opened.store.directory_id(), boot = opened.store.boot(), replicas = opened.logs.len(),
        journal_dir = %opened.store.journal_dir().display(),
        cycles = report.group_commits, bytes_read = report.bytes_scanned, ?took, "data directory opened"
    );
}
