//! `timberline group repair`.

use clap::Args;
use clap_complete::ArgValueCandidates;
use serde_json::{Value, json};
use timberline_client::Admin;
use timberline_client::v1::RepairGroupResponse;
use timberline_json as json;

use crate::complete::groups;
use crate::confirm::confirm;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::print;
use crate::values::count;

/// Repair damaged groups using their readable state.
///
/// A group is damaged when its log contains unreadable records. Repair keeps the readable committed
/// offsets. If a newer commit was lost, some records are consumed again. Members rejoin
/// automatically.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline group repair --dry-run
  timberline group repair billing
  timberline group repair --yes")]
pub(super) struct RepairArgs {
    /// Groups to repair [default: all that `timberline cluster health` reports].
    #[arg(value_name = "GROUP", add = ArgValueCandidates::new(groups))]
    groups: Vec<String>,
    /// Show the repairs without applying them.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompts.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: AdminArgs,
}

pub(super) async fn repair(args: RepairArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let groups = match args.groups.is_empty() {
        true => damaged(&admin).await?,
        false => args.groups,
    };
    let mut repairs = Vec::with_capacity(groups.len());
    for group in groups {
        let mut repair = admin.repair_group(&group, true).await?;
        if repair.unread_records > 0 && !args.dry_run {
            if !args.yes {
                let offsets = count(repair.offsets, "committed offset");
                let action = format!("repair the group, keeping {offsets}");
                confirm(
                    &args.common.client.cluster_name(),
                    "group ID",
                    &group,
                    &action,
                )?;
            }
            repair = admin.repair_group(&group, false).await?;
        }
        repairs.push((group, repair));
    }
    let value = |(group, repair): &(String, RepairGroupResponse)| {
        let is_damaged = repair.unread_records > 0;
        let head =
            json!({"group": group, "damaged": is_damaged, "repaired": is_damaged && !args.dry_run});
        json::merged(head, json::of(repair))
    };
    let values: Value = repairs.iter().map(value).collect();
    print(args.common.output, &values, || match repairs.is_empty() {
        true => "no group is damaged\n".to_owned(),
        false => repairs
            .iter()
            .map(|entry| line(entry, args.dry_run))
            .collect(),
    })
}

async fn damaged(admin: &Admin) -> Result<Vec<String>, Failure> {
    let status = admin.cluster_info().await?;
    let groups = status.brokers.into_iter();
    let mut groups: Vec<String> = groups.flat_map(|entry| entry.damaged_groups).collect();
    groups.sort_unstable();
    groups.dedup();
    Ok(groups)
}

fn line((group, repair): &(String, RepairGroupResponse), dry_run: bool) -> String {
    if repair.unread_records == 0 {
        return format!("{group} is not damaged\n");
    }
    let done = if dry_run { "would repair" } else { "repaired" };
    format!(
        "{done} {group}: {} kept, {} unreadable and lost\n",
        count(repair.offsets, "committed offset"),
        count(repair.unread_records, "record"),
    )
}
