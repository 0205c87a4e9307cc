//! `timberline cluster leader-racks`.

use clap::Args;
use serde_json::json;

use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{print, printable};

/// Show or set the racks that should lead, in order of preference.
///
/// The list applies to the controller, and to the topics that do not set leader.racks. Leadership
/// moves in the background. If no listed rack can lead a partition, another rack does.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline cluster leader-racks eu-west,eu-central\n  timberline cluster leader-racks --clear"
)]
pub(super) struct LeaderRacksArgs {
    /// The new list.
    #[arg(value_name = "RACK,…", value_delimiter = ',')]
    racks: Vec<String>,
    /// Prefer no rack. `timberline partition balance` then spreads the leaders again.
    #[arg(long, conflicts_with = "racks")]
    clear: bool,
    #[command(flatten)]
    common: AdminArgs,
}

pub(super) async fn run(args: LeaderRacksArgs) -> Result<(), Failure> {
    let (admin, mut racks) = (args.common.admin().await?, args.racks);
    match args.clear || !racks.is_empty() {
        true => admin.set_leader_racks(racks.clone()).await?,
        false => racks = admin.leader_racks().await?,
    }
    print(
        args.common.output,
        &json!({"leader_racks": racks}),
        || match racks.is_empty() {
            true => "no rack is preferred\n".to_owned(),
            false => format!("leader racks: {}\n", printable(&racks.join(", "))),
        },
    )
}
