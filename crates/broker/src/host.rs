//! Adapts the configuration to the host's resource limits, and warns of limits that the broker will
//! reach.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use timberline_service::Task;
use timberline_service::config::{BrokerConfig, ByteSize, MEMORY_MIN, memory_limit};
use timberline_service::{Lifecycle, WarningSubject, Warnings};
use timberline_storage::disk::{ignores_syncs, is_in_memory};

/// Interval between checks that the blocking pool runs jobs.
const THREAD_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Lowers memory settings to fit the container's limit.
pub(crate) fn fit_into_memory(config: &mut BrokerConfig, warnings: &Warnings) {
    let Some(memory) = memory_limit() else { return };
    for (key, value) in config.fit_into(memory) {
        tracing::info!(key, %value, memory = %ByteSize(memory), "lowered a setting to fit into the memory of this container");
    }
    let text = (memory < MEMORY_MIN).then(|| {
        let (memory, required) = (ByteSize(memory), ByteSize(MEMORY_MIN));
        format!("this container has less memory than a broker needs, {memory} instead of {required}: the broker may be killed under load")
    });
    warnings.set(WarningSubject::Memory, text);
}

/// Bounds the batches that are decompressed at a time: two for each processor, in at most a quarter
/// of the container's memory.
pub(crate) fn bound_decompression(config: &BrokerConfig) {
    let batch_bytes = config.limits.decompressed_bytes_max.as_usize();
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let share = memory_limit().map_or(usize::MAX, |memory| (memory / 4) as usize);
    let bytes = share.min(2 * processors * batch_bytes);
    timberline_record::set_decompression_budget(bytes, batch_bytes, timberline_runtime::may_block);
}

/// Warns about restrictive resource limits on this process.
pub(crate) fn check_limits(warnings: &Warnings) {
    let limit = |resource| getrlimit(resource).current.map(ByteSize);
    let text = limit(Resource::As).map(|limit| {
        format!("the address space is limited to {limit} (ulimit -v, LimitAS=): segments are copied instead of mapped. Limit memory by a control group instead")
    });
    warnings.set(WarningSubject::AddressSpace, text);
    let text = limit(Resource::Fsize).map(|limit| {
        format!("the size of files is limited to {limit} (ulimit -f, LimitFSIZE=): the system kills this broker when its journal or a segment grows beyond that")
    });
    warnings.set(WarningSubject::FileSize, text);
}

/// Warns if the data or the journal is on a file system whose syncs prove nothing.
pub(crate) fn check_data_dir(config: &BrokerConfig, journal_dir: &Path, warnings: &Warnings) {
    let text = durability_warning("data", &config.storage.data_dir)
        .or_else(|| durability_warning("journal", journal_dir));
    warnings.set(WarningSubject::DataDir, text);
}

fn durability_warning(kind: &str, dir: &Path) -> Option<String> {
    let name = dir.display();
    if is_in_memory(dir) {
        return Some(format!(
            "the {kind} directory is in memory: all records in {name} are lost when the machine stops"
        ));
    }
    let option = ignores_syncs(dir)?;
    Some(format!(
        "the {kind} directory is mounted with `{option}`: a power loss can destroy acknowledged records in {name}"
    ))
}

/// Warns while the blocking pool lacks threads. The probe jobs also make the pool spawn a thread as
/// soon as that is possible.
pub(crate) async fn watch_threads(lifecycle: Arc<Lifecycle>, task: Option<Task>) -> Infallible {
    const WARNING: &str = "retention and disk reads wait for a thread; check the process limit (TasksMax=, ulimit -u)";
    loop {
        let job = timberline_runtime::spawn_blocking(|| ());
        tokio::time::sleep(THREAD_CHECK_INTERVAL).await;
        let text = (!job.is_finished()).then(|| WARNING.to_owned());
        match (&task, &text) {
            (Some(task), Some(text)) => task.fails_in_consequence(text),
            (Some(task), None) => task.works(),
            (None, _) => {}
        }
        lifecycle.warnings.set(WarningSubject::Threads, text);
    }
}
