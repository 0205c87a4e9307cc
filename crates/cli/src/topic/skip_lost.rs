//! `timberline topic skip-lost`.

use std::time::{Duration, Instant};

use clap::Args;
use clap_complete::ArgValueCandidates;
use serde_json::json;
use timberline_client::Admin;
use timberline_client::v1::VerifyTierResponse;

use crate::complete::topics;
use crate::confirm::confirm_for;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, print};

/// How long the command waits for a leader to rebuild a manifest, and how often it checks.
const REBUILD_WAIT: Duration = Duration::from_secs(15);
const REBUILD_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Give up the records that tiered storage has lost, so that consumers continue after them.
///
/// Only offsets whose object is missing or corrupt are affected. Earlier and later records stay.
/// This cannot be undone, so first try to restore the objects.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline topic skip-lost orders --dry-run\n  timberline topic skip-lost orders --partition 3 --deep"
)]
pub(super) struct SkipLostArgs {
    #[arg(add = ArgValueCandidates::new(topics))]
    topic: String,
    /// Only these partitions, separated by commas [default: all].
    #[arg(long = "partition", value_name = "N,…", value_delimiter = ',')]
    partitions: Vec<i32>,
    /// Download every object, to find corrupt records too.
    #[arg(long)]
    deep: bool,
    /// Only list the offsets.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// A partition and a range of its offsets.
type Lost = (i32, std::ops::Range<i64>);

fn table(ranges: &[Lost], header: &str) -> String {
    let rows =
        (ranges.iter()).map(|(partition, at)| vec![partition.to_string(), format!("{at:?}")]);
    match ranges.is_empty() {
        true => "no lost records were found; corrupt ones are found only with --deep\n".to_owned(),
        false => columns(&["PARTITION", header], &["PARTITION"], rows.collect()),
    }
}

/// Verifies a partition once its manifest is intact, because only then are the lost offsets known.
async fn verify(
    admin: &Admin,
    topic: &str,
    partition: i32,
    deep: bool,
) -> Result<VerifyTierResponse, Failure> {
    let began = Instant::now();
    loop {
        let report = admin.verify_tier(topic, partition, deep).await?;
        let Some(damage) = report.damage.iter().find(|damage| damage.manifest) else {
            return Ok(report);
        };
        if began.elapsed() > REBUILD_WAIT {
            let cause = format!(
                "the manifest of partition {partition} is not rebuilt yet: {}",
                damage.what
            );
            return Err(Failure::failed(cause)
                .next("Nothing was changed. See `timberline explain TierDamaged`."));
        }
        tokio::time::sleep(REBUILD_POLL_INTERVAL).await;
    }
}

pub(super) async fn run(args: SkipLostArgs) -> Result<(), Failure> {
    let (admin, topic) = (args.common.admin().await?, &args.topic);
    let described = admin.describe_topic(topic).await?;
    let mut partitions = args.partitions;
    if partitions.is_empty() {
        let all = described.topic().partitions.iter();
        partitions = all.map(|info| info.partition).collect();
    }
    let mut lost = Vec::new();
    for partition in partitions {
        let report = verify(&admin, topic, partition, args.deep).await?;
        // The leader uploads its local records again.
        let state = described
            .partitions
            .iter()
            .find(|at| at.partition == partition);
        let status = state.and_then(|state| state.tier.as_ref());
        let end = status.map_or(0, |status| status.local_start_offset);
        let ranges = report.damage.iter().map(|at| at.from..at.to.min(end));
        lost.extend(ranges.filter(|at| !at.is_empty()).map(|at| (partition, at)));
    }
    if !args.dry_run && !lost.is_empty() {
        if !args.yes {
            eprint!("{}", table(&lost, "LOST"));
            confirm_for(
                &admin,
                &args.common.client.cluster_name(),
                std::slice::from_ref(topic),
                ("topic's name", topic),
                "permanently give up these records",
            )
            .await?;
        }
        for (partition, offsets) in std::mem::take(&mut lost) {
            let skipped = admin.skip_lost_records(topic, partition, offsets).await?;
            lost.extend(skipped.into_iter().map(|at| (partition, at)));
        }
    }
    let value = lost
        .iter()
        .map(|(partition, at)| json!({"partition": partition, "from": at.start, "to": at.end}));
    print(args.common.output, &value.collect(), || {
        table(&lost, if args.dry_run { "LOST" } else { "SKIPPED" })
    })
}
