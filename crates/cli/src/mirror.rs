//! `timberline mirror`.

mod from;

use std::io::{Write, stderr, stdout};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;
use timberline_mirror::{Error, Mirror, MirrorEvent, Options, Plan, Progress};

use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{Format, print};
use crate::ports::{self, Protocol};
use crate::signals::Signals;
use crate::values::count;

/// Interval between the progress lines of --verify.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Continuously copy topics, records and group offsets from a Kafka cluster.
///
/// Prints progress whenever it changes. After a restart, the mirror resumes without duplicating
/// records. To migrate: stop the source's producers, wait for "0 behind", stop its consumers, press
/// Ctrl-C, check the copy with --verify, and restart the clients against Timberline.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline mirror --from kafka1:9092,kafka2:9092 --dry-run         show how the copy will differ\n  timberline mirror --from kafka1:9092,kafka2:9092\n  timberline mirror --from kafka1:9092 --topic orders --topic 'payments-*' --until-end\n  timberline mirror --from kafka1:9093 --from-tls-ca ca.pem --from-user alice --exclude 'tmp-*'"
)]
pub(crate) struct MirrorArgs {
    #[command(flatten)]
    from: from::SourceArgs,
    /// Copy only this topic or `*` pattern; repeatable [default: all non-internal topics].
    #[arg(long = "topic", value_name = "TOPIC")]
    topics: Vec<String>,
    /// Exclude this topic or `*` pattern; repeatable.
    #[arg(long, value_name = "TOPIC")]
    exclude: Vec<String>,
    /// Exit once the mirror has caught up. Fails if a transaction stays open in the source.
    #[arg(short = 'e', long)]
    until_end: bool,
    /// Also copy user names, ACLs and quotas, and list the users that need a new password.
    #[arg(long)]
    with_users: bool,
    /// Show what would be copied and how the target would differ, without writing anything.
    #[arg(long)]
    dry_run: bool,
    /// Compare the copy's records, start offsets and group offsets with the source, without writing
    /// anything (exit code 3 if they differ).
    #[arg(long, conflicts_with_all = ["dry_run", "with_users"])]
    verify: bool,
    #[command(flatten)]
    common: AdminArgs,
}

pub(crate) async fn run(args: MirrorArgs) -> Result<(), Failure> {
    let access = args.from.access()?;
    let mut signals = Signals::listen()?;
    let client = args.common.client.connect().await?;
    let options = Options {
        from: args.from.addresses,
        topics: args.topics,
        exclude: args.exclude,
        until_end: args.until_end,
        access,
    };
    let stop = Arc::new(AtomicBool::new(false));
    let (from, tls) = (options.from.clone(), options.access.tls.clone());
    let mut mirror = match Mirror::connect(client, options, Arc::clone(&stop)).await {
        Err(error @ (Error::Unreachable { .. } | Error::InvalidResponse { .. })) => {
            return Err(ports::check(from, tls, Protocol::Kafka, "--from")
                .await
                .unwrap_or_else(|| error.into()));
        }
        mirror => mirror?,
    };
    if args.verify {
        return tokio::select! {
            verified = Box::pin(verify(&mut mirror, args.common.output)) => verified,
            name = signals.next() => Err(Failure::interrupted(name)),
        };
    }
    if args.dry_run {
        let mut plan = mirror.plan().await?;
        if args.with_users {
            plan.differences.extend(mirror.copy_access(false).await?);
        }
        return print(args.common.output, &json_plan(&plan), || plan_text(&plan));
    }
    if args.with_users {
        let notes = mirror.copy_access(true).await?;
        notes.iter().for_each(|entry| note(entry));
    }
    let is_table = args.common.output.is_table();
    let mut last = String::new();
    let copying = mirror.run(|event| {
        let progress = match event {
            MirrorEvent::Note(message) => {
                note(message);
                return;
            }
            MirrorEvent::Progress(progress) => progress,
        };
        let line = match is_table {
            true => line(progress),
            false => json_line(progress),
        };
        if line != last {
            let _ = writeln!(stdout(), "{line}");
            last = line;
        }
    });
    tokio::pin!(copying);
    let signal = tokio::select! {
        done = &mut copying => return done.map(drop).map_err(Failure::from),
        name = signals.next() => name,
    };
    stop.store(true, Ordering::Relaxed);
    let done = tokio::select! {
        done = &mut copying => done,
        name = signals.again() => return Err(Failure::interrupted(name)),
    };
    if !args.until_end {
        return done.map(drop).map_err(Failure::from);
    }
    let failure = done.map_or_else(Failure::from, |_| {
        Failure::failed("the copy may be incomplete").next("Run the command again to continue.")
    });
    Err(failure.while_doing(&format!("interrupted by {signal}")))
}

async fn verify(mirror: &mut Mirror, format: Format) -> Result<(), Failure> {
    let mut reported_at = None::<Instant>;
    let result = mirror.verify(|progress| {
        if reported_at.is_none_or(|at| at.elapsed() >= PROGRESS_INTERVAL) {
            reported_at = Some(Instant::now());
            let (partitions, records) = (
                count(progress.partitions, "partition"),
                count(progress.records, "record"),
            );
            let _ = writeln!(
                stderr(),
                "verifying: {} of {partitions} done, {records} read",
                progress.partitions_done
            );
        }
    });
    let result = result.await?;
    let value = json!({
        "equal": result.differences.is_empty(),
        "partitions": result.partitions,
        "records": result.records,
        "groups": result.groups,
        "differences": result.differences,
        "notes": result.notes,
    });
    print(format, &value, || {
        let summary = format!(
            "compared {} in {} and {}: {}\n",
            count(result.records, "record"),
            count(result.partitions, "partition"),
            count(result.groups, "group"),
            count(result.differences.len(), "difference")
        );
        [&result.notes[..], &result.differences, &[summary]]
            .concat()
            .join("\n")
    })?;
    match result.differences.is_empty() {
        true => Ok(()),
        false if result.uncompared == result.differences.len() => Err(Failure::unhealthy("a part of the copy could not be compared").next("Correct the causes above, and verify again.")),
        false => Err(Failure::unhealthy("the copy differs from the source").next("Stop the source's clients and run the mirror again. Then correct group offsets with `timberline group seek` or `queue reset`, and start offsets with `timberline topic trim`. Leave the offsets of consumers that have already moved, or they repeat records. If records still differ, delete the topic in the target and copy it again, but not after producers or delayed deliveries have started there.")),
    }
}

/// The lag, unless a lag of 0 would wrongly suggest that the copy is complete.
fn lag(progress: &Progress) -> Option<u64> {
    (progress.lag > 0 || progress.blockers.is_empty()).then_some(progress.lag)
}

fn note(message: &str) {
    let _ = writeln!(stderr(), "note: {message}");
}

fn plan_text(plan: &Plan) -> String {
    let mut text = format!(
        "would copy {} in {}: up to {}; {}\n",
        count(plan.topics, "topic"),
        count(plan.partitions, "partition"),
        count(plan.records, "record"),
        count(plan.groups, "group"),
    );
    if plan.differences.is_empty() {
        text += "found no conflicts or differing settings; only --verify compares records\n";
    }
    for entry in &plan.differences {
        text += &format!("  {entry}\n");
    }
    text
}

fn json_plan(plan: &Plan) -> serde_json::Value {
    json!({
        "topics": plan.topics,
        "partitions": plan.partitions,
        "records": plan.records,
        "groups": plan.groups,
        "differences": plan.differences,
    })
}

fn line(progress: &Progress) -> String {
    let mut line = format!(
        "{} in {}: {} copied, {}; {}",
        count(progress.topics, "topic"),
        count(progress.partitions, "partition"),
        count(progress.copied, "record"),
        lag(progress).map_or("incomplete".to_owned(), |lag| format!("{lag} behind")),
        count(progress.groups, "group"),
    );
    if progress.missed > 0 {
        line += &format!("; {} were deleted before being copied", progress.missed);
    }
    match &progress.blockers[..] {
        [] => line,
        [only] => format!("{line}; {only}"),
        [first, rest @ ..] => format!("{line}; {first} (and {} more)", rest.len()),
    }
}

fn json_line(progress: &Progress) -> String {
    json!({
        "topics": progress.topics,
        "partitions": progress.partitions,
        "copied": progress.copied,
        "behind": lag(progress),
        "blockers": progress.blockers,
        "missed": progress.missed,
        "left_out": progress.skipped,
        "groups": progress.groups,
    })
    .to_string()
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let next = match &error {
            Error::Target(error) => return error.clone().into(),
            Error::Unreachable { .. } | Error::InvalidResponse { .. } => {
                "Check --from: it takes Kafka listener addresses, usually port 9092. Use --from-tls-ca if the source requires TLS, and --from-user if it requires authentication."
            }
            Error::Authentication(_) => {
                "Check --from-user and TIMBERLINE_FROM_PASSWORD, or TIMBERLINE_FROM_TOKEN. For tokens that expire, use --from-token-file or --from-token-command."
            }
            Error::Token(_) => {
                "Check --from-token-file or --from-token-command, and --from-sasl-extension."
            }
            Error::UnsupportedApi { .. } => {
                "The source must offer this call in a version of Kafka 1.1 or later."
            }
            Error::SameCluster => "Specify a different cluster with --from or --bootstrap.",
            Error::NoTopic { .. } => "Check --topic; without it all topics are copied.",
            Error::Incomplete(_) => {
                "Everything else was copied. Skip unwanted topics with --exclude, or fix the reported problems and run the mirror again."
            }
            _ => "Run the mirror again to resume.",
        };
        Failure::failed(error.to_string()).next(next)
    }
}
