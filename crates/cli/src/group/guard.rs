//! The preview and confirmation of a reset that skips records.

use clap::Args;
use timberline_client::v1::ResetOffsetsResult;
use timberline_client::{ResetTarget, ResetTo};

use crate::confirm::confirm;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::warn;
use crate::values::count;

#[derive(Debug, Args)]
pub(crate) struct ResetGuard {
    /// Show the changes without applying them.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Skip the confirmation of a move that skips records.
    #[arg(short, long)]
    yes: bool,
}

impl ResetGuard {
    /// Calls `reset`, whose second argument asks for a dry run. `noun` and `name` are what the user
    /// has to type.
    pub(crate) async fn reset(
        &self,
        common: &AdminArgs,
        (noun, name): (&str, &str),
        mut targets: Vec<ResetTarget>,
        reset: impl AsyncFn(&[ResetTarget], bool) -> Result<Vec<ResetOffsetsResult>, Failure>,
    ) -> Result<Vec<ResetOffsetsResult>, Failure> {
        // A move to the beginning passes only records that are already deleted.
        let is_rewind = targets.iter().all(|target| target.to == ResetTo::Earliest);
        if is_rewind || self.yes && !self.dry_run {
            return reset(&targets, self.dry_run).await;
        }
        let preview = reset(&targets, true).await?;
        let skipped = |outcome: &ResetOffsetsResult| {
            let ahead = outcome.result().ok()? - outcome.offset_before?;
            usize::try_from(ahead).ok().filter(|ahead| *ahead > 0)
        };
        let skipped: Vec<usize> = preview.iter().filter_map(skipped).collect();
        if !skipped.is_empty() {
            warn(&format!(
                "{name} skips {} in {}",
                count(skipped.iter().sum::<usize>(), "offset"),
                count(skipped.len(), "partition")
            ));
        }
        if self.dry_run {
            return Ok(preview);
        }
        if !skipped.is_empty() {
            confirm(&common.client.cluster_name(), noun, name, "skip them")?;
        }
        // Records that have arrived since the preview are not skipped.
        if let Some(previewed) = preview.into_iter().map(exact_target).collect() {
            targets = previewed;
        }
        reset(&targets, false).await
    }
}

fn exact_target(outcome: ResetOffsetsResult) -> Option<ResetTarget> {
    Some(ResetTarget {
        to: ResetTo::Offset(outcome.result().ok()?),
        partitions: vec![outcome.partition],
        topic: outcome.topic,
    })
}
