//! Process metrics from `/proc`, under the standard Prometheus client names.

use timberline_base::metrics::catalog::{
    CPU, MAX_FDS, OPEN_FDS, RESIDENT, STARTED, THREADS, VIRTUAL,
};
use timberline_base::metrics::text::Text;

/// Clock ticks per second in `/proc/self/stat`: 100 on every supported Linux platform.
const TICKS_PER_SECOND: f64 = 100.0;

/// Writes the metrics that could be read.
pub(super) fn write(text: &mut Text) {
    // Count fields after the process name, which is in parentheses and may contain anything.
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields: Vec<&str> = stat
        .rsplit_once(')')
        .map(|(_, rest)| rest.split_whitespace().collect())
        .unwrap_or_default();
    let number = |at: usize| fields.get(at).and_then(|text| text.parse::<f64>().ok());
    if let (Some(user), Some(system)) = (number(11), number(12)) {
        text.unlabeled(&CPU, (user + system) / TICKS_PER_SECOND);
    }
    if let Some(threads) = number(17) {
        text.unlabeled(&THREADS, threads);
    }
    if let (Some(ticks), Some(boot)) = (number(19), boot_time()) {
        text.unlabeled(&STARTED, boot + ticks / TICKS_PER_SECOND);
    }
    if let Some(bytes) = number(20) {
        text.unlabeled(&VIRTUAL, bytes);
    }
    if let Some(bytes) = resident_bytes() {
        text.unlabeled(&RESIDENT, bytes);
    }
    if let Ok(entries) = std::fs::read_dir("/proc/self/fd") {
        text.unlabeled(&OPEN_FDS, entries.count());
    }
    if let Some(limit) = open_files_limit() {
        text.unlabeled(&MAX_FDS, limit);
    }
}

/// The host's boot time, cached because it does not change.
fn boot_time() -> Option<f64> {
    static BOOT: std::sync::OnceLock<Option<f64>> = std::sync::OnceLock::new();
    *BOOT.get_or_init(|| {
        let stat = std::fs::read_to_string("/proc/stat").ok()?;
        let line = stat.lines().find_map(|line| line.strip_prefix("btime "))?;
        line.trim().parse().ok()
    })
}

fn resident_bytes() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: f64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024.0)
}

fn open_files_limit() -> Option<f64> {
    let limits = std::fs::read_to_string("/proc/self/limits").ok()?;
    let line = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"))?;
    line.split_whitespace().next()?.parse().ok()
}
