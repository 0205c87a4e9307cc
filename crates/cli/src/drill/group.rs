//! `timberline drill group-join`, `group-kill`, `coordinator-kill`.

use std::time::Duration;

use clap::Args;
use timberline_workload::drill::GapSummary;
use timberline_workload::drill::group::{
    self, GroupDrillEvent, GroupDrillKind, GroupDrillOptions, GroupDrillReport,
};

use super::{CommonArgs, DrillDir, print_progress, show};
use crate::failure::Failure;
use crate::output::key_values;
use crate::signals::until_signal;
use crate::values::{parse_duration, parse_size};

/// Add consumers to a group and measure rebalance time and whether unmoved partitions stall.
///
/// One consumer reads all partitions, then the others join. Time is measured from the last
/// consumer's start until each partition's new owner has read a record sent after that start.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline drill group-join
  timberline drill group-join --consumers 10 --partitions 900 --times 5 -o json")]
pub(super) struct JoinArgs {
    #[command(flatten)]
    group: GroupArgs,
    /// Number of consumers in the group.
    #[arg(short, long, default_value_t = 10)]
    consumers: usize,
    /// Number of partitions in the topic.
    #[arg(short, long, default_value_t = 90, value_parser = clap::value_parser!(i32).range(1..))]
    partitions: i32,
}

/// Kill or close group members and measure how quickly others take over their partitions.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline drill group-kill --times 5
  timberline drill group-kill --session 1s -o json")]
pub(super) struct KillArgs {
    #[command(flatten)]
    group: GroupArgs,
    /// Number of consumers in the group.
    #[arg(short, long, default_value_t = 4)]
    consumers: usize,
    /// Number of partitions in the topic.
    #[arg(short, long, default_value_t = 30, value_parser = clap::value_parser!(i32).range(1..))]
    partitions: i32,
}

/// Kill a group's coordinator during commits and verify that no commit is lost and no partition
/// moves.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline drill coordinator-kill --times 10 -o json")]
pub(super) struct CoordinatorArgs {
    #[command(flatten)]
    group: GroupArgs,
    /// Number of consumers in the group.
    #[arg(short, long, default_value_t = 3)]
    consumers: usize,
    /// Number of partitions in the topic.
    #[arg(short, long, default_value_t = 12, value_parser = clap::value_parser!(i32).range(1..))]
    partitions: i32,
}

/// Arguments shared by the group drills.
#[derive(Debug, Args)]
struct GroupArgs {
    /// Number of repetitions.
    #[arg(short = 'n', long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    times: u64,
    /// Total records per second; at least 1 per partition. The timing resolution is the partition
    /// count divided by this rate.
    #[arg(short, long, default_value_t = 1000.0)]
    rate: f64,
    /// Size of each value.
    #[arg(short, long, default_value = "100", value_parser = parse_size, value_name = "SIZE")]
    size: usize,
    /// Consumer session timeout [default: 10s; 3s for group-kill, which waits for it to expire].
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    session: Option<Duration>,
    #[command(flatten)]
    place: CommonArgs,
}

pub(super) async fn join(args: JoinArgs) -> Result<(), Failure> {
    let kind = GroupDrillKind::GroupJoin;
    run(kind, args.group, args.consumers, args.partitions).await
}

pub(super) async fn kill(args: KillArgs) -> Result<(), Failure> {
    let kind = GroupDrillKind::GroupKill;
    run(kind, args.group, args.consumers, args.partitions).await
}

pub(super) async fn coordinator(args: CoordinatorArgs) -> Result<(), Failure> {
    let kind = GroupDrillKind::CoordinatorKill;
    run(kind, args.group, args.consumers, args.partitions).await
}

async fn run(
    kind: GroupDrillKind,
    args: GroupArgs,
    consumers: usize,
    partitions: i32,
) -> Result<(), Failure> {
    let drill_dir = DrillDir::new(args.place.dir.clone())?;
    let output = args.place.output;
    let options = GroupDrillOptions {
        kind,
        cluster: args.place.cluster(drill_dir.path())?,
        times: args.times,
        consumers,
        partitions,
        rate: args.rate,
        size: args.size,
        session: args.session.unwrap_or(match kind {
            GroupDrillKind::GroupKill => Duration::from_secs(3),
            GroupDrillKind::GroupJoin | GroupDrillKind::CoordinatorKill => Duration::from_secs(10),
        }),
    };
    let progress = |event: GroupDrillEvent| print_progress(&format_event(&event));
    let report = match until_signal(group::run(&options, Box::new(progress))).await? {
        Ok(report) => report,
        Err(error) => return Err(drill_dir.keep_for(error.into())),
    };
    show(output, &report, || summary(kind, &report))?;
    if report.is_clean() {
        return Ok(());
    }
    let cause = match &report.failure {
        Some(failure) => failure.clone(),
        None => format!(
            "{} lost, {} commits moved back, {} errors",
            report.lost,
            report.moved_back.unwrap_or(0),
            report.errors
        ),
    };
    Err(drill_dir.keep_for(Failure::failed(cause)))
}

fn format_event(event: &GroupDrillEvent) -> String {
    let ms = |time: &Duration| time.as_secs_f64() * 1e3;
    match event {
        GroupDrillEvent::Loaded { bootstrap, dir } => {
            format!("brokers at {bootstrap}, logs in {}\n", dir.display())
        }
        GroupDrillEvent::Joined {
            round,
            elapsed,
            paused,
        } => format!(
            "{round:>4}  all partitions consumed {:.0} ms after the last join; {paused} unmoved partitions stalled\n",
            ms(elapsed)
        ),
        GroupDrillEvent::TakenOver {
            round,
            killed,
            elapsed,
        } => {
            let action = if *killed { "was killed" } else { "left" };
            format!(
                "{round:>4}  a consumer {action}; others took over after {:.0} ms\n",
                ms(elapsed)
            )
        }
        GroupDrillEvent::CoordinatorRecovered { round, broker, gap } => format!(
            "{round:>4}  killed coordinator {broker}; longest time without a commit {:.0} ms\n",
            ms(gap)
        ),
        GroupDrillEvent::Reading { acknowledged } => {
            format!("{acknowledged} records are acknowledged; the consumers read the rest\n")
        }
        _ => String::new(),
    }
}

fn summary(kind: GroupDrillKind, report: &GroupDrillReport) -> String {
    let gaps = |gaps: &GapSummary| {
        format!(
            "p50 {:.0}, p99 {:.0}, max {:.0} ms",
            gaps.p50, gaps.p99, gaps.max
        )
    };
    let mut lines = vec![
        ("drill", format!("{} × {}", kind.as_str(), report.times)),
        (
            "group",
            format!(
                "{} consumers, {} partitions, session {} ms",
                report.consumers, report.partitions, report.session_timeout_ms
            ),
        ),
    ];
    let mut add = |name, value: Option<String>| lines.extend(value.map(|value| (name, value)));
    add(
        "rebalanced after",
        report.last_join_to_all_consumed_ms.as_ref().map(gaps),
    );
    add(
        "stalled unmoved partitions",
        report.paused_partitions.map(|paused| {
            let unmoved = report.unmoved_partitions.unwrap_or(0);
            format!("{paused} of {unmoved} partitions")
        }),
    );
    add(
        "worst unmoved delay",
        report.worst_unmoved_ms.as_ref().map(gaps),
    );
    let takeovers = report.takeover_ms.as_ref();
    add(
        "takeover after a kill",
        takeovers.map(|elapsed| gaps(&elapsed.kill)),
    );
    add(
        "takeover after a leave",
        takeovers.map(|elapsed| gaps(&elapsed.leave)),
    );
    let number = |number: Option<u64>| number.map(|number| number.to_string());
    add("commits", number(report.commits));
    add("commits lost", number(report.lost_commits));
    add("commits moved back", number(report.moved_back));
    add("partitions that moved", number(report.moved_partitions));
    add(
        "longest commit gap",
        report.worst_commit_gap_ms.as_ref().map(gaps),
    );
    lines.extend([
        ("acknowledged", report.acknowledged.to_string()),
        ("read", report.read.to_string()),
        ("lost", report.lost.to_string()),
        ("read again", report.duplicated.to_string()),
        ("errors", report.errors.to_string()),
        ("took", format!("{:.1} s", report.seconds)),
    ]);
    key_values(&lines)
}
