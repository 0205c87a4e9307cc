//! `timberline verify tier`.

use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use timberline_client::v1::VerifyTierResponse;
use timberline_client::{Error, Reason};
use timberline_json as json;

use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, key_values, print};
use crate::values::{count, show_size};

/// Maximum number of partitions that are checked at a time.
const CONCURRENCY: usize = 4;

/// Verify the objects in tiered storage through the running brokers (exit code 3 on damage).
///
/// Each partition's leader reads its manifest and the index of every object, bypassing its caches.
/// It then uploads damaged records again if it still has them, and rebuilds a damaged manifest.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline verify tier\n  timberline verify tier orders --deep -o json"
)]
pub(super) struct TierArgs {
    /// The topic [default: all topics that have objects].
    #[arg(value_name = "TOPIC")]
    topic: Option<String>,
    /// Download and verify every byte.
    #[arg(long)]
    deep: bool,
    #[command(flatten)]
    common: AdminArgs,
}

struct Checked {
    topic: String,
    partition: i32,
    report: VerifyTierResponse,
}

pub(super) async fn run(args: TierArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let names = match args.topic {
        Some(name) => vec![name],
        None => (admin.list_topics(false).await?.into_iter())
            .map(|topic| topic.name)
            .collect(),
    };
    let mut partitions = Vec::new();
    for name in names {
        let described = admin.describe_topic(&name).await?;
        let numbers = described
            .topic()
            .partitions
            .iter()
            .map(|info| info.partition);
        partitions.extend(numbers.map(|number| (name.clone(), number)));
    }
    let checks = stream::iter(partitions).map(async |(topic, partition)| {
        let report = admin.verify_tier(&topic, partition, args.deep).await?;
        Ok::<_, Error>(Checked {
            topic,
            partition,
            report,
        })
    });
    let mut checked: Vec<_> = checks.buffered(CONCURRENCY).try_collect().await?;
    checked.retain(|item| item.report != VerifyTierResponse::default());
    print(args.common.output, &value(&checked), || table(&checked))?;
    match checked.iter().map(|item| item.report.damage.len()).sum() {
        0 => Ok(()),
        damaged => Err(Failure::unhealthy(count(damaged, "damaged range"))
            .next("Verify again in a minute: leaders repair what they can. For the rest, see `timberline explain TierDamaged`.")
            .reason(Reason::DataDamaged.as_str())),
    }
}

fn value(checked: &[Checked]) -> Value {
    let partitions = checked.iter().map(|item| {
        json::merged(
            json!({"topic": item.topic, "partition": item.partition}),
            json::of(&item.report),
        )
    });
    json!({"partitions": partitions.collect::<Vec<_>>()})
}

fn table(checked: &[Checked]) -> String {
    let sum = |field: fn(&VerifyTierResponse) -> i64| {
        checked.iter().map(|item| field(&item.report)).sum::<i64>()
    };
    let rows = checked.iter().flat_map(|item| {
        item.report.damage.iter().map(|damage| {
            let offsets = format!("{}..{}", damage.from, damage.to);
            vec![
                item.topic.clone(),
                item.partition.to_string(),
                offsets,
                damage.what.clone(),
            ]
        })
    });
    let rows: Vec<_> = rows.collect();
    let summary = format!(
        "{}, {}, {}",
        count(checked.len(), "partition"),
        count(sum(|report| report.segments) as usize, "segment"),
        show_size(sum(|report| report.bytes))
    );
    if rows.is_empty() {
        let damage = match checked.is_empty() {
            true => "unknown: no partition that you may read has objects in the store",
            false => "none",
        };
        return key_values(&[("checked", summary), ("damage", damage.to_owned())]);
    }
    let damage = columns(
        &["TOPIC", "PARTITION", "OFFSETS", "DAMAGE"],
        &["PARTITION"],
        rows,
    );
    format!("{}\n{damage}", key_values(&[("checked", summary)]))
}
