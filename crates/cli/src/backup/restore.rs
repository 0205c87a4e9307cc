//! `timberline cluster restore`, `cluster rollback`, `topic restore`, and the commands of `backup` for
//! restored topics.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::time::Duration;

use clap::Args;
use serde_json::json;
use timberline_client::v1::{
    RestoreClusterRequest, RestorePlan, RestorePoint, RestoreResponse, RestoreStatus,
    RestoreTopicRequest, RollBackClusterRequest,
};
use timberline_client::{Admin, PointChoice, Reason, RestoreRequest};
use timberline_json as json;

use super::store::absolute_url;
use super::{AtArgs, plan, point_name};
use crate::confirm::confirm;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::operation::Wait;
use crate::output::{Format, columns, present, print, printable};
use crate::values::{count, parse_duration, parse_point, show_size, show_time};

/// Restore a lost cluster's topics, groups, users, ACLs and quotas into this empty cluster.
///
/// Returns once all partitions can be used. Older records are read from the source until the brokers
/// have copied them. The restore continues if this command or a broker is interrupted; run the
/// command again, or `timberline backup status`, to see its progress. If the newest point lacks
/// objects, the newest complete one is used. The source's objects are never changed.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline cluster restore s3://backups/prod --dry-run\n  timberline cluster restore s3://backups/prod --at 2026-11-23T12:00:00Z --wait"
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
    options: Options,
}

/// Replace all topics, group offsets and queues with those of one of this cluster's restore points.
///
/// The present state is saved in a pinned point first, so that another rollback can undo this one.
/// Topics that were created after the point are deleted, and running producers are fenced. Users,
/// ACLs and quotas stay as they are. No restore point is changed.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline cluster rollback --at -2h --dry-run\n  timberline cluster rollback --at 1412"
)]
pub(crate) struct RollbackArgs {
    /// A restore point's number, or a time that selects the newest point at or before it.
    #[arg(long, value_name = "POINT|TIME", value_parser = parse_point, allow_hyphen_values = true)]
    at: PointChoice,
    /// Do not save the present state, for example because a partition has no leader.
    #[arg(long)]
    force: bool,
    /// Skip the confirmation prompt.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    options: Options,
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
    options: Options,
}

/// Let retention.ms apply to restored records now. Those that are older are deleted.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  timberline backup resume-retention clicks")]
pub(super) struct RetentionArgs {
    /// The restored topics.
    #[arg(value_name = "TOPIC", required_unless_present = "all")]
    topics: Vec<String>,
    /// All restored topics. Also ends the suspension of retention after a loss of metadata.
    #[arg(long, conflicts_with = "topics")]
    all: bool,
    #[command(flatten)]
    common: AdminArgs,
}

#[derive(Debug, Args)]
struct Options {
    /// Show the point, its contents and what will differ, without restoring it.
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Put all records of the topics that are not tiered on the brokers' disks before serving any,
    /// instead of in the background.
    #[arg(long)]
    download: bool,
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
    /// Wait until all records have been copied and are in a new restore point, so that the source
    /// is no longer needed.
    #[arg(long)]
    wait: bool,
    /// Maximum time to wait (exit code 4 on timeout). By default, there is no limit.
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    wait_timeout: Option<Duration>,
    #[command(flatten)]
    common: AdminArgs,
}

pub(crate) async fn cluster(args: ClusterArgs) -> Result<(), Failure> {
    let (mut request, point) = (
        RestoreClusterRequest::new(absolute_url(&args.url)),
        args.at.choice(),
    );
    (request.at_ms, request.number) = (point.at_ms, point.number);
    (request.force, request.without_users) = (args.force, args.without_users);
    request.download = args.options.download;
    run(RestoreRequest::Cluster(request), &args.options).await
}

pub(crate) async fn topic(args: TopicArgs) -> Result<(), Failure> {
    let (mut request, point) = (
        RestoreTopicRequest::new(args.topic, args.new_name),
        args.at.choice(),
    );
    (request.at_ms, request.number) = (point.at_ms, point.number);
    (request.url, request.download) = (
        args.from.as_deref().map(absolute_url).unwrap_or_default(),
        args.options.download,
    );
    run(RestoreRequest::Topic(request), &args.options).await
}

pub(crate) async fn rollback(args: RollbackArgs) -> Result<(), Failure> {
    let options = &args.options;
    let mut request = RestoreRequest::Rollback(RollBackClusterRequest {
        at_ms: args.at.at_ms,
        number: args.at.number,
        download: options.download,
        ..RollBackClusterRequest::default()
    });
    if options.dry_run {
        return run(request, options).await;
    }
    let admin = options.follow.common.admin().await?;
    let planned = admin.plan_restore(&request).await?;
    say(&match args.yes {
        true => plan::notes(&planned),
        false => plan::table(&planned),
    });
    select(&mut request, &planned)?;
    if !args.yes {
        confirm(
            &options.follow.common.client.cluster_name(),
            "word",
            "rollback",
            "replace all topics and positions",
        )?;
    }
    if !args.force {
        let saved = save_present_state(&admin).await.map_err(|failure| {
            (failure.while_doing("saving the present state"))
                .next("Nothing was changed. Repeat the command once `timberline backup create --pin` can take an intact point, or use --force to give up what only the brokers have.")
        })?;
        say(&format!(
            "pinned {}, which has the present state; `timberline cluster rollback --at {number}` returns to it, and `timberline backup unpin {number}` releases it\n",
            point_name(&saved),
            number = saved.number
        ));
    }
    start(&admin, request, &planned.notes, &options.follow).await
}

/// Takes a pinned point, and checks that it is complete.
async fn save_present_state(admin: &Admin) -> Result<RestorePoint, Failure> {
    let saved = admin.create_restore_point(true, false).await?;
    let mut undo = RestoreRequest::Rollback(RollBackClusterRequest::default());
    undo.set_point(&saved);
    if saved.damage.is_empty() && admin.plan_restore(&undo).await?.point().damage.is_empty() {
        return Ok(saved);
    }
    // This starts the repair.
    admin.verify_restore_point(saved.number, false).await?;
    admin.pin_restore_point(saved.number, false).await?;
    let cause = format!(
        "{} lacks objects that the store has lost",
        point_name(&saved)
    );
    Err(Failure::unhealthy(cause).reason(Reason::DataDamaged.as_str()))
}

/// Writes to standard error, unless that is closed.
fn say(text: &str) {
    let _ = write!(io::stderr(), "{text}");
}

/// Describes the restore, and makes it use the point that was described.
pub(crate) async fn prepare(
    admin: &Admin,
    request: &mut RestoreRequest,
) -> Result<RestorePlan, Failure> {
    let planned = admin.plan_restore(request).await?;
    say(&plan::notes(&planned));
    select(request, &planned)?;
    Ok(planned)
}

/// Makes the request use the planned point. An incomplete one must have been named.
fn select(request: &mut RestoreRequest, planned: &RestorePlan) -> Result<(), Failure> {
    let (point, (at_ms, number)) = (planned.point(), request.point());
    if point.is_damaged() && number.is_none() && at_ms != Some(point.time_ms) {
        return Err(Failure::unhealthy(format!("{} is incomplete, and no other can take its place", point_name(point)))
            .reason(Reason::DataDamaged.as_str())
            .next(format!("Choose a point by its number. `--at {}` restores what this one has, and stops at the lost object.", point.number)));
    }
    request.set_point(point);
    Ok(())
}

async fn run(mut request: RestoreRequest, options: &Options) -> Result<(), Failure> {
    let common = &options.follow.common;
    let admin = common.admin().await?;
    if options.dry_run {
        let planned = admin.plan_restore(&request).await?;
        let text = || plan::table(&planned) + "dry run: nothing was changed\n";
        print(common.output, &plan::value(&planned), text)?;
        return select(&mut request, &planned);
    }
    let notes = prepare(&admin, &mut request).await?.notes;
    start(&admin, request, &notes, &options.follow).await
}

async fn start(
    admin: &Admin,
    request: RestoreRequest,
    notes: &[String],
    args: &FollowArgs,
) -> Result<(), Failure> {
    let new_name = match &request {
        RestoreRequest::Topic(request) => Some(request.new_name.clone()),
        _ => None,
    };
    let restore = admin.restore(request).await?;
    let selects = |topic: &RestoreStatus| match &new_name {
        Some(name) => topic.topic == *name,
        None => {
            (&topic.point, &topic.source_cluster_id) == (&restore.point, &restore.source_cluster_id)
        }
    };
    let topics = follow(admin, args.wait, args.wait_timeout, selects).await?;
    report(args.common.output, &restore, &topics, notes)?;
    if args.wait {
        explain_sources(admin).await?;
    }
    Ok(())
}

/// Says what still depends on a source after a wait.
async fn explain_sources(admin: &Admin) -> Result<(), Failure> {
    let listed = admin.list_restore_points().await?;
    if let Some(problem) = present(&listed.problem).filter(|_| listed.points.is_empty()) {
        say(&format!(
            "note: this cluster has no backup of its own: {}\n",
            printable(&problem)
        ));
    }
    let dependents = listed
        .points
        .iter()
        .filter(|point| !point.sources.is_empty())
        .count();
    if dependents > 0 {
        let points = count(dependents, "older restore point");
        say(&format!(
            "note: the source is still needed for {points}; see `timberline backup list`\n"
        ));
    }
    Ok(())
}

pub(super) async fn resume_retention(args: RetentionArgs) -> Result<(), Failure> {
    let topics = args
        .common
        .admin()
        .await?
        .resume_retention(args.topics)
        .await?;
    print(
        args.common.output,
        &json!({"topics": topics}),
        || match topics.len() {
            0 => "retention was not paused\n".to_owned(),
            resumed => format!("resumed retention in {}\n", count(resumed, "topic")),
        },
    )
}

pub(super) async fn status(args: StatusArgs) -> Result<(), Failure> {
    let admin = args.follow.common.admin().await?;
    let topics = match args.follow.wait {
        true => follow(&admin, true, args.follow.wait_timeout, |_| true).await?,
        false => admin.list_restores().await?,
    };
    let value = json!({"topics": json::list(&topics)});
    print(args.follow.common.output, &value, || table(&topics))?;
    if args.follow.wait {
        explain_sources(&admin).await?;
    }
    check_intact(&topics)
}

fn sum(topics: &[RestoreStatus], field: fn(&RestoreStatus) -> i64) -> i64 {
    topics.iter().map(field).sum()
}

fn check_intact(topics: &[RestoreStatus]) -> Result<(), Failure> {
    let Some(topic) = topics.iter().find(|topic| topic.damaged) else {
        return Ok(());
    };
    let cause = format!("{}, {}", topic.topic, topic.error);
    Err(Failure::unhealthy(cause)
        .reason(Reason::DataDamaged.as_str())
        .next(match topic.copied {
 true => "Keep the source, which may have the only other copy. Put the object back, or delete the topic and restore it again.",
 false => "The restore continues if the object is put back. Otherwise delete the restored topics, and restore an earlier time.",
 }))
}

/// Waits until the selected topics can be used, or are copied. Prints progress to standard error.
pub(crate) async fn follow(
    admin: &Admin,
    until_copied: bool,
    timeout: Option<Duration>,
    selects: impl Fn(&RestoreStatus) -> bool,
) -> Result<Vec<RestoreStatus>, Failure> {
    let (mut wait, mut known) = (
        Wait::new(timeout.unwrap_or(Duration::MAX)),
        Vec::<RestoreStatus>::new(),
    );
    loop {
        let mut topics = admin.list_restores().await?;
        topics.retain(&selects);
        let is_done = |topic: &RestoreStatus| topic.copied && !topic.awaits_point;
        let names = BTreeSet::from_iter(topics.iter().map(|topic| &topic.topic));
        if let Some(deleted) = known
            .iter()
            .find(|topic| !is_done(topic) && !names.contains(&topic.topic))
        {
            return Err(Failure::failed(format!(
                "{} was deleted before its restore ended",
                deleted.topic
            )));
        }
        let loading = sum(&topics, |topic| topic.loading_partitions.into());
        if loading == 0 && (!until_copied || topics.iter().all(is_done)) {
            return Ok(topics);
        }
        check_intact(&topics)?;
        let all = sum(&topics, |topic| topic.partitions.into());
        let error = topics
            .iter()
            .find_map(|topic| Some(format!("; {}, {}", topic.topic, present(&topic.error)?)));
        let error = match topics.iter().all(|topic| topic.copied) {
            true => Some("; waiting for a restore point, see `timberline backup list`".to_owned()),
            false => error,
        };
        let line = format!(
            "{} of {} ready, {} to copy{}",
            all - loading,
            count(all, "partition"),
            show_size(sum(&topics, |topic| topic.pending_bytes)),
            error.unwrap_or_default()
        );
        wait.pause(line).await?;
        known = topics;
    }
}

/// Describes what was restored, in one line.
pub(crate) fn summary(restore: &RestoreResponse, topics: &[RestoreStatus]) -> String {
    let topics = topics
        .iter()
        .filter(|topic| !timberline_client::is_internal_topic(&topic.topic));
    let partitions: i32 = topics.clone().map(|topic| topic.partitions).sum();
    format!(
        "restored {} with {} from {} of cluster {}\n",
        count(topics.count(), "topic"),
        count(partitions, "partition"),
        point_name(restore.point()),
        restore.source_cluster_id
    )
}

fn report(
    output: Format,
    restore: &RestoreResponse,
    topics: &[RestoreStatus],
    notes: &[String],
) -> Result<(), Failure> {
    let more = json!({"topics": json::list(topics), "notes": notes});
    let value = json::merged(json::of(restore), more);
    print(output, &value, || {
        let mut text = summary(restore, topics);
        if let pending @ 1.. = sum(topics, |topic| topic.pending_bytes) {
            let pending = show_size(pending);
            text += &format!(
                "{pending} of older records are read from the source until they are copied; see `timberline backup status`\n"
            );
        }
        if topics.iter().any(|topic| topic.retention_paused) {
            text += "retention.ms is paused for its own length, but at most for backup.retention; records that are older than it are deleted then, unless you raise it\n";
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
            _ if topic.copied && topic.awaits_point => "copied",
            _ if topic.copied => "complete",
            0 => "serving",
            _ => "loading",
        };
        vec![
            topic.topic.clone(),
            show_time(topic.point().time_ms),
            state.to_owned(),
            format!(
                "{}/{}",
                topic.partitions - topic.loading_partitions,
                topic.partitions
            ),
            show_size(topic.pending_bytes),
            if topic.retention_paused { "paused" } else { "" }.to_owned(),
            topic.error.clone(),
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
