//! `timberline cluster restore`, `topic restore` and `backup status`.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};
use timberline_client::{Admin, ClusterRestore, Reason, Restore, RestoreStatus, TopicRestore};

use super::store::absolute_url;
use super::{AtArgs, point_name, point_value};
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{Format, columns, print, printable};
use crate::values::{count, show_size, show_time};

/// The interval between status requests grows from the first value to the second.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// Shortest interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Restore a lost cluster's topics, groups, users, ACLs and quotas into this empty cluster.
///
/// Returns once all partitions can be used. Older records are read from the source until the brokers
/// have copied them. The restore continues if this command or a broker is interrupted; run the
/// command again to see its progress. The source's objects are never changed.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline cluster restore s3://backups/prod\n  timberline cluster restore s3://backups/prod --at 2026-11-23T12:00:00Z --wait"
)]
pub(crate) struct ClusterArgs {
    /// The source's tier.url, optionally followed by /CLUSTER-ID. The brokers read it with their own
    /// endpoint and credentials.
    url: String,
    #[command(flatten)]
    at: AtArgs,
    /// Proceed even if the source may still be running. Pin the point there first.
    #[arg(long)]
    force: bool,
    /// Do not restore the users, for example if access to their passwords is denied.
    #[arg(long)]
    without_users: bool,
    #[command(flatten)]
    follow: FollowArgs,
}

/// Create a topic with the records that a topic had at a restore point, even a deleted one.
///
/// Records keep their offsets. Other topics and consumer groups are not changed.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  timberline topic restore orders --at -15m --as orders-before")]
pub(crate) struct TopicArgs {
    /// The topic's name at that time.
    topic: String,
    /// The name of the new topic. It may be that of a deleted topic.
    #[arg(long = "as", value_name = "NEW")]
    new_name: String,
    #[command(flatten)]
    at: AtArgs,
    /// Use another cluster's backup at this URL.
    #[arg(long, value_name = "URL")]
    from: Option<String>,
    #[command(flatten)]
    follow: FollowArgs,
}

/// Show the progress of restored topics (exit code 3 on damage).
#[derive(Debug, Args)]
pub(super) struct StatusArgs {
    #[command(flatten)]
    follow: FollowArgs,
}

#[derive(Debug, Args)]
struct FollowArgs {
    /// Wait until all records have been copied, so that the source is no longer needed.
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    common: AdminArgs,
}

pub(crate) async fn cluster(args: ClusterArgs) -> Result<(), Failure> {
    let admin = args.follow.common.admin().await?;
    let mut request = ClusterRestore::new(absolute_url(&args.url));
    (request.at_ms, request.force, request.without_users) =
        (args.at.at, args.force, args.without_users);
    let restore = admin.restore_cluster(request).await?;
    let topics = follow(&admin, args.follow.wait, |topic| topic.from == restore).await?;
    report(args.follow.common.output, &restore, &topics)
}

pub(crate) async fn topic(args: TopicArgs) -> Result<(), Failure> {
    let admin = args.follow.common.admin().await?;
    let mut request = TopicRestore::new(args.topic, &args.new_name);
    (request.at_ms, request.url) = (args.at.at, args.from.as_deref().map(absolute_url));
    let restore = admin.restore_topic(request).await?;
    let topics = follow(&admin, args.follow.wait, |topic| {
        topic.topic == args.new_name
    })
    .await?;
    report(args.follow.common.output, &restore, &topics)
}

pub(super) async fn status(args: StatusArgs) -> Result<(), Failure> {
    let admin = args.follow.common.admin().await?;
    let topics = match args.follow.wait {
        true => follow(&admin, true, |_| true).await?,
        false => admin.list_restores().await?,
    };
    let value = json!({"topics": topics.iter().map(status_value).collect::<Vec<_>>()});
    print(args.follow.common.output, &value, || table(&topics))?;
    check_intact(&topics)
}

fn sum(topics: &[RestoreStatus], field: fn(&RestoreStatus) -> i64) -> i64 {
    topics.iter().map(field).sum()
}

fn check_intact(topics: &[RestoreStatus]) -> Result<(), Failure> {
    let Some(topic) = topics.iter().find(|topic| topic.damaged) else {
        return Ok(());
    };
    let cause = format!(
        "{}, {}",
        topic.topic,
        topic.error.clone().unwrap_or_default()
    );
    Err(Failure::unhealthy(cause)
        .reason(Reason::DataDamaged.as_str())
        .next("The restore continues if the object is put back. Otherwise delete the topic, or restore an earlier time into a new cluster."))
}

/// Waits until the selected topics can be used, or are copied. Prints progress to standard error.
pub(crate) async fn follow(
    admin: &Admin,
    until_copied: bool,
    selects: impl Fn(&RestoreStatus) -> bool,
) -> Result<Vec<RestoreStatus>, Failure> {
    let (began, mut shown) = (Instant::now(), (Instant::now(), String::new()));
    loop {
        let mut topics = admin.list_restores().await?;
        topics.retain(&selects);
        let loading = sum(&topics, |topic| topic.loading_partitions.into());
        if loading == 0 && (!until_copied || topics.iter().all(|topic| topic.copied)) {
            return Ok(topics);
        }
        check_intact(&topics)?;
        let all = sum(&topics, |topic| topic.partitions.into());
        let error = topics
            .iter()
            .find_map(|topic| Some(format!("; {}, {}", topic.topic, topic.error.as_ref()?)));
        let line = format!(
            "{} of {} ready, {} to copy{}",
            all - loading,
            count(all, "partition"),
            show_size(sum(&topics, |topic| topic.pending_bytes)),
            printable(&error.unwrap_or_default())
        );
        if line != shown.1 && shown.0.elapsed() >= PROGRESS_INTERVAL {
            // Ignore a closed standard error.
            let _ = writeln!(io::stderr(), "{line}");
            shown = (Instant::now(), line);
        }
        tokio::time::sleep((began.elapsed() / 10).clamp(POLL_INTERVALS.0, POLL_INTERVALS.1)).await;
    }
}

fn status_value(topic: &RestoreStatus) -> Value {
    json!({
        "topic": topic.topic,
        "point": point_value(&topic.from.point),
        "source_cluster_id": topic.from.source_cluster_id,
        "partitions": topic.partitions,
        "loading_partitions": topic.loading_partitions,
        "pending_bytes": topic.pending_bytes,
        "copied": topic.copied,
        "retention_paused": topic.retention_paused,
        "error": topic.error,
    })
}

/// Describes what was restored, in one line.
pub(crate) fn summary(restore: &Restore, topics: &[RestoreStatus]) -> String {
    let topics = topics
        .iter()
        .filter(|topic| !timberline_client::is_internal_topic(&topic.topic));
    let partitions: i32 = topics.clone().map(|topic| topic.partitions).sum();
    format!(
        "restored {} with {} from {} of cluster {}\n",
        count(topics.count(), "topic"),
        count(partitions, "partition"),
        point_name(&restore.point),
        restore.source_cluster_id
    )
}

fn report(output: Format, restore: &Restore, topics: &[RestoreStatus]) -> Result<(), Failure> {
    let value = json!({
        "point": point_value(&restore.point),
        "source_cluster_id": restore.source_cluster_id,
        "topics": topics.iter().map(status_value).collect::<Vec<_>>(),
    });
    print(output, &value, || {
        let mut text = summary(restore, topics);
        if let pending @ 1.. = sum(topics, |topic| topic.pending_bytes) {
            let pending = show_size(pending);
            text += &format!(
                "{pending} of older records are read from the source until they are copied; see `timberline backup status`\n"
            );
        }
        if topics.iter().any(|topic| topic.retention_paused) {
            text += "retention.ms applies again after backup.retention, a day by default; raise it to keep older records\n";
        }
        text
    })
}

fn table(topics: &[RestoreStatus]) -> String {
    if topics.is_empty() {
        return "no topic was restored\n".to_owned();
    }
    let rows = topics.iter().map(|topic| {
        let state = match topic.loading_partitions {
            _ if topic.copied => "complete",
            0 => "serving",
            _ => "loading",
        };
        vec![
            topic.topic.clone(),
            show_time(topic.from.point.time_ms),
            state.to_owned(),
            format!(
                "{}/{}",
                topic.partitions - topic.loading_partitions,
                topic.partitions
            ),
            show_size(topic.pending_bytes),
            if topic.retention_paused { "paused" } else { "" }.to_owned(),
            topic.error.clone().unwrap_or_default(),
        ]
    });
    columns(
        &[
            "TOPIC",
            "POINT",
            "STATE",
            "READY",
            "TO COPY",
            "RETENTION",
            "ERROR",
        ],
        &["READY", "TO COPY"],
        rows.collect(),
    )
}
