//! Turns the failures of uploads and deletions into warnings, which last as long as they do.

use std::time::Duration;

use crate::backup::Backup;
use crate::base::warnings::{WarningSubject, Warnings};

/// The interval between updates of the warnings.
const INTERVAL: Duration = Duration::from_millis(500);

const FULL: &str = "the store is full. Add capacity, lower the retention of topics or delete some";
const FULL_WITH_POINTS: &str =
    ". Restore points keep deleted records in the store; `timberline backup discard` gives them up";

/// Describes some failures by their number and the first of them.
fn summary(what: &str, failures: &[String]) -> Option<String> {
    let first = failures.iter().min()?;
    Some(match failures.len() - 1 {
        0 => format!("{what}: {first}"),
        more => format!("{what}: {first}, and {more} more"),
    })
}

/// Runs until the broker stops.
pub(super) async fn run(backup: &Backup, warnings: &Warnings) {
    let replicas = &*backup.replicas;
    let tier = &replicas.tier;
    loop {
        tokio::time::sleep(INTERVAL).await;
        // An unavailable store has a warning of its own, and makes everything else fail.
        let store = tier.store.as_ref().filter(|store| store.is_readable());
        let (uploads, deletions) = match store {
            Some(_) => (tier.failing_uploads(), tier.failing_deletions()),
            None => Default::default(),
        };
        let uploads = summary("uploads or evictions fail", &uploads);
        warnings.update(WarningSubject::TierUploads, uploads);
        let deletions = summary("the store grows, because deletions fail", &deletions);
        warnings.update(WarningSubject::TierDeletions, deletions);
        let full = store.filter(|store| store.service.stats().is_full());
        let points = if backup.has_points() {
            FULL_WITH_POINTS
        } else {
            ""
        };
        warnings.set(
            WarningSubject::TierFull,
            full.map(|_| format!("{FULL}{points}")),
        );
    }
}
