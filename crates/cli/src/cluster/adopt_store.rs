//! `timberline cluster adopt-store`.

use clap::Args;
use timberline_client::v1::AdoptStoreResponse;
use timberline_json as json;

use crate::confirm::confirm;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{key_values, present, print};

/// Make the location in the brokers' tier.url the cluster's store.
///
/// Use it after the store was moved or lost. The location gets a new marker, and brokers that still
/// see another location stop using it. Do not use it for a missing mount or a mistyped URL: correct
/// that instead.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline cluster adopt-store --dry-run\n  timberline cluster adopt-store"
)]
pub(super) struct AdoptArgs {
    /// Proceed even if the location lacks objects. This gives up the restore points that it lacks,
    /// and the evicted records that are not there.
    #[arg(long)]
    accept_loss: bool,
    /// Only show what the location lacks.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt of --accept-loss.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: AdminArgs,
}

fn summary(store: &AdoptStoreResponse) -> String {
    let mut rows = vec![
        ("url", store.url.clone()),
        (
            "missing restore points",
            store.lost_points.len().to_string(),
        ),
        (
            "incomplete partitions",
            store.incomplete_partitions.to_string(),
        ),
    ];
    rows.extend(present(&store.store_id).map(|id| ("adopted as", id)));
    rows.extend(store.excluded.iter().map(|why| ("excluded", why.clone())));
    key_values(&rows)
}

pub(super) async fn run(args: AdoptArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    if args.accept_loss && !args.yes && !args.dry_run {
        let planned = admin.adopt_store(true, true).await?;
        eprint!("{}", summary(&planned));
        confirm(
            &args.common.client.cluster_name(),
            "URL",
            &planned.url,
            "give up what it lacks",
        )?;
    }
    let store = admin.adopt_store(args.accept_loss, args.dry_run).await?;
    print(args.common.output, &json::of(&store), || summary(&store))
}
