//! `timberline delay`.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use clap_complete::ArgValueCandidates;
use serde_json::json;
use timberline_client::v1::DescribeDelaysResponse;
use timberline_client::{Admin, ConfigChange, Reason};
use timberline_json as json;

use crate::complete::topics;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, key_values, present, print};
use crate::values::{millis, parse_duration, show_duration, show_time};

const PAUSE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Enable delayed delivery for a topic, and show what is scheduled.
///
/// Delayed records wait in a second topic, the delay topic. To delay all records of a topic equally,
/// set its delivery.delay.ms instead.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline delay enable orders
  echo reminder | timberline produce orders --delay 10m
  timberline delay show orders")]
pub(crate) struct DelayArgs {
    #[command(subcommand)]
    command: DelayCommand,
}

#[derive(Debug, Subcommand)]
enum DelayCommand {
    /// Create the delay topic, TOPIC-delayed, or change its longest delay.
    Enable {
        /// The longest delay [default: 30d].
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        max_delay: Option<Duration>,
        #[command(flatten)]
        target: Target,
    },
    /// Show the number of waiting records, and those that are due first.
    Show {
        /// The number of records to list.
        #[arg(short = 'n', long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(..=1000))]
        count: u32,
        #[command(flatten)]
        target: Target,
    },
    /// Stop the deliveries. New records are still accepted, and all are kept.
    Pause(Target),
    /// Continue the deliveries.
    Resume(Target),
}

#[derive(Debug, Args)]
struct Target {
    /// The topic that receives the records, or one of its delay topics.
    #[arg(add = ArgValueCandidates::new(topics))]
    topic: String,
    #[command(flatten)]
    common: AdminArgs,
}

pub(crate) async fn run(DelayArgs { command }: DelayArgs) -> Result<(), Failure> {
    use DelayCommand::{Enable, Pause, Resume, Show};
    let (Enable { target, .. } | Show { target, .. } | Pause(target) | Resume(target)) = &command;
    let (admin, topic, output) = (
        target.common.admin().await?,
        &target.topic,
        target.common.output,
    );
    match command {
        Enable { max_delay, .. } => {
            let found = admin.enable_delays(topic, max_delay).await?;
            let state = if found.is_paused {
                ", which is paused"
            } else {
                ""
            };
            print(output, &json::of(&found), || {
                format!(
                    "{} accepts delays of up to {} through {}{state}\n",
                    found.target,
                    show_duration(millis(found.max_delay_ms)),
                    found.name
                )
            })
        }
        Show { count, .. } => {
            let status = admin.describe_delays(topic, count).await?;
            print(output, &json::of(&status), || text(topic, &status))
        }
        Pause(_) | Resume(_) => {
            let is_paused = matches!(command, Pause(_));
            let name = set_paused(&admin, topic, is_paused).await?;
            print(
                output,
                &json!({"delay_topic": name, "paused": is_paused}),
                || format!("{} {name}\n", if is_paused { "paused" } else { "resumed" }),
            )
        }
    }
}

/// Waits until every leader has applied the setting. Returns the delay topic.
async fn set_paused(admin: &Admin, topic: &str, is_paused: bool) -> Result<String, Failure> {
    let status = admin.describe_delays(topic, 0).await?;
    let name = match (status.delay_topic, status.other_delay_topics.join(", ")) {
        (Some(found), _) => found.name,
        (None, others) if others.is_empty() => {
            return Err(Failure::failed(format!("{topic} has no delay topic")));
        }
        (None, others) => {
            return Err(Failure::failed(format!(
                "{topic} has only restored or paused delay topics: {others}"
            ))
            .next("Name the one that you mean instead of the target."));
        }
    };
    admin
        .alter_config(
            &name,
            &[ConfigChange::set("delivery.paused", is_paused.to_string())],
            false,
        )
        .await
        .map_err(|error| match error.reason() {
            Some(Reason::InvalidConfig) => Failure::from(error).next(
                "The target must exist, with enough partitions and no other delay topic that \
                 is delivering.",
            ),
            _ => error.into(),
        })?;
    let began = Instant::now();
    loop {
        let mut partitions = admin
            .describe_delays(&name, 0)
            .await?
            .partitions
            .into_iter();
        match partitions.find(|at| at.is_paused != Some(is_paused)) {
            None => return Ok(name),
            Some(_) if began.elapsed() < PAUSE_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
            Some(at) => {
                return Err(Failure::failed(format!(
                    "the setting is changed, but the leader of {name}/{} has not applied it: {}",
                    at.partition,
                    present(&at.problem)
                        .as_deref()
                        .unwrap_or("it is still delivering")
                )));
            }
        }
    }
}

fn text(topic: &str, status: &DescribeDelaysResponse) -> String {
    let known =
        |number: Option<i64>| number.map_or("unknown".to_owned(), |number| number.to_string());
    let mut pairs = Vec::new();
    if status.delay_ms != 0 {
        pairs.extend([
            ("delay", show_duration(millis(status.delay_ms))),
            ("withheld offsets", known(status.withheld)),
        ]);
    }
    if !status.other_delay_topics.is_empty() {
        pairs.push(("paused, not counted", status.other_delay_topics.join(", ")));
    }
    let Some(source) = &status.delay_topic else {
        return if pairs.is_empty() {
            format!("{topic} has no delays\n")
        } else {
            key_values(&pairs)
        };
    };
    pairs.extend([
        (
            "delay topic",
            source.name.clone() + if source.is_paused { " (paused)" } else { "" },
        ),
        ("target", source.target.clone()),
        ("longest delay", show_duration(millis(source.max_delay_ms))),
        ("waiting", known(status.waiting())),
    ]);
    pairs.extend(status.partitions.iter().filter_map(|at| {
        Some((
            "problem",
            format!("partition {}: {}", at.partition, present(&at.problem)?),
        ))
    }));
    let Some(first) = status.records.first() else {
        return key_values(&pairs);
    };
    let rows = status.records.iter().map(|at| {
        let time = match at.deliver_at_ms {
            None => "never".to_owned(),
            Some(0) => "at once".to_owned(),
            Some(ms) => show_time(ms),
        };
        vec![time, at.partition.to_string(), at.offset.to_string()]
    });
    let table = columns(
        &["DELIVERY", "PARTITION", "OFFSET"],
        &["PARTITION", "OFFSET"],
        rows.collect(),
    );
    format!(
        "{}\n{table}\nRead one with `timberline consume {} -p {} --from {} -n 1`.\n",
        key_values(&pairs),
        source.name,
        first.partition,
        first.offset
    )
}
