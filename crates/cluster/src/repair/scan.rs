//! Checks every segment once after a start, to find damage before the data is needed.
//!
//! Invariant: the scan goes from new segments to old ones, and continues where the previous process
//! stopped. Frequent restarts therefore neither repeat it nor keep it from reaching a segment.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use timberline_base::tasks::Task;
use timberline_replication::damage::Damage;
use timberline_storage::{Store, check_file};

use super::blocking;

/// Delay before the scan, which is less urgent than startup work.
const DELAY: Duration = Duration::from_secs(2);
/// The scan is spread over a week, but reads `burst_bytes` at least this often.
const WEEK_SECONDS: u64 = 7 * 86_400;
const BURST_SECONDS: u64 = 120;

/// The first `burst_bytes` are read without pauses.
pub async fn run(damage: Arc<Damage>, store: Store, burst_bytes: u64, task: Task) {
    tokio::time::sleep(DELAY).await;
    let (mut segments, mut total_bytes) = (Vec::new(), 0);
    for log in store.logs() {
        total_bytes += log.segments().size_bytes();
        segments.extend(
            log.segments()
                .file_ids()
                .into_iter()
                .map(|file| (file, log.spec().replica)),
        );
    }
    let saved = store.clone();
    let position = blocking(move || Ok(saved.scan_position()))
        .await
        .ok()
        .flatten();
    segments.sort_by_key(|(file, _)| (Some(*file) >= position, Reverse(*file)));
    let rate = (total_bytes / WEEK_SECONDS)
        .max(burst_bytes / BURST_SECONDS)
        .max(1);
    let (started, mut read, mut failure) = (tokio::time::Instant::now(), 0, None);
    for (file, replica) in segments {
        if read > burst_bytes {
            task.report(failure.clone());
            tokio::time::sleep_until(started + Duration::from_secs((read - burst_bytes) / rate))
                .await;
        }
        let present = || {
            store
                .log(replica)
                .filter(|log| log.segments().file_ids().contains(&file))
        };
        let (Some(log), store) = (present(), store.clone()) else {
            continue;
        };
        let checked = blocking(move || {
            let mut bytes = 0;
            let gaps = log
                .budget()
                .run_deferred(|| check_file(&log, file, |frame| bytes += frame))?;
            store.save_scan_position(file);
            Ok((bytes, gaps.is_empty()))
        });
        match checked.await {
            Ok((bytes, true)) => read += bytes,
            Ok((_, false)) => damage.record(replica),
            // Retention or compaction may have removed the segment meanwhile.
            Err(_) if present().is_none() => {}
            Err(error) => {
                failure = Some(format!(
                    "a segment of replica {replica} could not be checked: {error}"
                ))
            }
        }
    }
    task.report(failure);
}
