//! `timberline backup discard`.

use clap::Args;
use serde_json::json;
use timberline_json as json;

use crate::confirm::confirm;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::print;
use crate::values::count;

/// Give up all restore points that are not pinned, including the newest, to free a full store.
///
/// A point from which a topic is still being restored is kept; delete that topic first.
/// The cluster has no backup until the next point. The records that only these points kept, such as
/// those of deleted topics, leave the store after tier.delete_delay.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  timberline backup discard")]
pub(super) struct DiscardArgs {
    /// Skip the confirmation prompt.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: AdminArgs,
}

pub(super) async fn run(args: DiscardArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let before = admin.list_restore_points().await?.points;
    if !args.yes {
        let unpinned = count(
            before.iter().filter(|at| !at.pinned).count(),
            "restore point",
        );
        confirm(
            &args.common.client.cluster_name(),
            "word",
            "discard",
            &format!("permanently give up {unpinned}"),
        )?;
    }
    let kept = admin.discard_restore_points().await?;
    let is_kept = |number| kept.iter().any(|point| point.number == number);
    let discarded = before.iter().filter(|at| !is_kept(at.number)).count();
    let value = json!({
        "discarded": discarded,
        "kept": json::list(&kept),
    });
    print(args.common.output, &value, || {
        let discarded = count(discarded, "restore point");
        match kept.len() {
            0 => format!("discarded {discarded}\n"),
            kept => format!(
                "discarded {discarded}, and kept {kept}; unpin them, or delete the topics that are being restored from them, and repeat. Below feature level 9, the point of a finished restore is kept too; see `timberline cluster level`\n"
            ),
        }
    })
}
