//! `timberline standby`.

use std::io::{self, Write};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use timberline_client::v1::{FailOverRequest, RoleState, RoleStatus};
use timberline_client::{Admin, Reason};
use timberline_json as json;

use super::restore::follow;
use super::store::absolute_url;
use super::{plan, point_name};
use crate::confirm::confirm;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::operation::Wait;
use crate::output::{key_values, present, print, printable};
use crate::values::{millis, parse_duration};

/// How long the command waits beyond a switchover's timeout, for its cancellation.
const CANCELLATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than a cluster lets its standby prepare.
const PREPARATION_TIMEOUT: Duration = Duration::from_hours(2);

/// Keep a standby cluster in another region, and fail or switch over to it.
#[derive(Debug, Args)]
pub(crate) struct StandbyArgs {
    #[command(subcommand)]
    command: StandbyCommand,
}

#[derive(Debug, Subcommand)]
enum StandbyCommand {
    /// Show the cluster's role and what a failover would lose (exit code 3 if there is a problem).
    Status(AdminArgs),
    Follow(FollowArgs),
    Register(RegisterArgs),
    Failover(FailoverArgs),
    Switchover(SwitchoverArgs),
    Resume(ResumeArgs),
    Detach(DetachArgs),
}

/// Make this empty cluster a standby. It then refuses writes.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  timberline standby follow s3://backups/prod")]
struct FollowArgs {
    /// The primary's tier.url or a replica of it, optionally followed by /CLUSTER-ID. The brokers read
    /// it with their `other_store` settings, or else with those of `tier`.
    url: String,
    #[command(flatten)]
    common: AdminArgs,
}

/// Make this primary watch its standby, so that it stops when the standby is promoted.
#[derive(Debug, Args)]
struct RegisterArgs {
    /// The standby's URL, as `timberline standby status` shows it there.
    url: String,
    #[command(flatten)]
    common: AdminArgs,
}

/// Promote this standby. The writes after the newest complete restore point are lost.
///
/// Returns once all partitions can be used. The failover continues if this command is interrupted.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline standby failover --dry-run\n  timberline standby failover --yes"
)]
struct FailoverArgs {
    /// Show the point, its age and its contents, without promoting the standby.
    #[arg(long)]
    dry_run: bool,
    /// Continue from the restore point with this number. `timberline backup list URL` lists them.
    #[arg(long, value_name = "NUMBER")]
    at: Option<u64>,
    /// Do not restore the users, for example if access to their passwords is denied.
    #[arg(long)]
    without_users: bool,
    /// Skip the confirmation prompt.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// Hand this primary's role to its standby, without losing a write.
///
/// The standby first verifies all objects, and then writes get a retriable error. The clusters complete or cancel the switchover by themselves
/// if this command is interrupted; run it again to wait for the outcome.
#[derive(Debug, Args)]
struct SwitchoverArgs {
    /// Cancel the switchover if it would stop writes for longer than this.
    #[arg(long, value_parser = parse_duration, value_name = "TIME", default_value = "1m")]
    max_pause: Duration,
    /// Cancel the running switchover, unless the standby has already taken over.
    #[arg(long)]
    cancel: bool,
    /// Skip the confirmation prompt.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// Let this primary accept writes after an outage, although it has no news of its standby.
///
/// Make sure that the standby has not been promoted. Otherwise the writes are lost.
#[derive(Debug, Args)]
struct ResumeArgs {
    /// Skip the confirmation prompt.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// Make this cluster a primary without a standby. Run it on both clusters of a pair.
#[derive(Debug, Args)]
struct DetachArgs {
    /// Proceed although the other cluster may accept writes to the same topics.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    common: AdminArgs,
}

pub(crate) async fn run(args: StandbyArgs) -> Result<(), Failure> {
    match args.command {
        StandbyCommand::Status(common) => {
            let status = common.admin().await?.describe_role().await?;
            show(&common, &status)?;
            let problem = status.problems.first();
            problem.map_or(Ok(()), |problem| Err(Failure::unhealthy(problem)))
        }
        StandbyCommand::Follow(FollowArgs { url, common }) => {
            let admin = common.admin().await?;
            show(&common, &admin.follow_primary(&absolute_url(&url)).await?)
        }
        StandbyCommand::Register(RegisterArgs { url, common }) => {
            let admin = common.admin().await?;
            show(&common, &admin.register_standby(&absolute_url(&url)).await?)
        }
        StandbyCommand::Failover(args) => fail_over(args).await,
        StandbyCommand::Switchover(args) => switch_over(args).await,
        StandbyCommand::Resume(ResumeArgs { yes, common }) => {
            let admin = common.admin().await?;
            if !yes {
                let action = "accept writes here, which are lost if the standby has been promoted";
                confirm(&common.client.cluster_name(), "word", "resume", action)?;
            }
            show(&common, &admin.resume_primary().await?)
        }
        StandbyCommand::Detach(DetachArgs { force, common }) => {
            show(&common, &common.admin().await?.detach_cluster(force).await?)
        }
    }
}

/// The state, and what a failover would lose.
pub(crate) fn summary(status: &RoleStatus) -> String {
    let state = status.state().as_str();
    match status.loss_ms.map(millis) {
        Some(loss) => format!(
            "{state}; a failover would lose up to {:.1} s",
            loss.as_secs_f64()
        ),
        None => state.to_owned(),
    }
}

fn show(common: &AdminArgs, status: &RoleStatus) -> Result<(), Failure> {
    print(common.output, &json::of(status), || {
        let peer = match status.state() {
            RoleState::Standby | RoleState::Fenced => "primary",
            _ => "standby",
        };
        let saved = status.saved_point.as_ref().map(|point| {
            let (url, number) = (&status.url, point.number);
            format!("read them with `timberline branch {url} --at {number}`")
        });
        let rows = [
            ("role", Some(summary(status))),
            ("url", present(&status.url)),
            (peer, present(&status.peer_url)),
            ("verified", status.verified_point.as_ref().map(point_name)),
            ("replaced at", status.replaced_at.as_ref().map(point_name)),
            ("later writes", saved),
            ("last switchover", present(&status.cancellation)),
        ];
        let problems = status.problems.iter().map(|text| ("problem", text.clone()));
        let rows = rows
            .into_iter()
            .filter_map(|(key, text)| Some((key, text?)));
        key_values(&Vec::from_iter(
            rows.chain(problems)
                .map(|(key, text)| (key, printable(&text).to_string())),
        ))
    })
}

async fn fail_over(args: FailoverArgs) -> Result<(), Failure> {
    let (admin, output) = (args.common.admin().await?, args.common.output);
    let mut request = FailOverRequest::default();
    (request.without_users, request.number) = (args.without_users, args.at);
    if args.dry_run || !args.yes {
        request.validate_only = true;
        let planned = admin.fail_over(request).await?;
        if args.dry_run {
            let text = || plan::table(&planned) + "dry run: nothing was changed\n";
            return print(output, &plan::value(&planned), text);
        }
        let _ = write!(io::stderr(), "{}", plan::table(&planned));
        let action = "promote this standby, and give up the later writes";
        confirm(
            &args.common.client.cluster_name(),
            "word",
            "failover",
            action,
        )?;
    }
    request.validate_only = false;
    let done = admin.fail_over(request).await?;
    follow(&admin, false, None, |topic| {
        topic.point().number == done.point().number
    })
    .await?;
    let mut value = plan::value(&done);
    value["dry_run"] = json!(false);
    print(output, &value, || {
        let point = point_name(done.point());
        format!(
            "this cluster is the primary, and continues from {point}\n{}",
            plan::notes(&done)
        )
    })
}

async fn switch_over(args: SwitchoverArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    if !args.cancel && !args.yes {
        let action = "stop writes here, and promote the standby";
        confirm(
            &args.common.client.cluster_name(),
            "word",
            "switchover",
            action,
        )?;
    }
    let started = match args.cancel {
        true => admin.cancel_switchover().await?,
        false => admin.switch_over(args.max_pause).await?,
    };
    let mut status = await_outcome(&admin, started, args.max_pause + CANCELLATION_TIMEOUT).await?;
    if status.state() == RoleState::Standby {
        // It cannot have verified a point of the new primary yet.
        status.problems.clear();
    }
    show(&args.common, &status)?;
    let cause = match (status.state(), args.cancel) {
        (RoleState::Primary, true) => return Ok(()),
        (RoleState::Standby, false) if status.saved_point.is_none() => return Ok(()),
        (RoleState::Primary, false) => format!(
            "the switchover was cancelled, and this cluster accepts writes again: {}",
            status.cancellation
        ),
        (_, true) => "the other cluster is already the primary".to_owned(),
        (_, false) => "a failover has replaced this cluster, so writes may be lost".to_owned(),
    };
    Err(Failure::failed(cause).reason(Reason::WrongRole.as_str()))
}

async fn await_outcome(
    admin: &Admin,
    mut status: RoleStatus,
    timeout: Duration,
) -> Result<RoleStatus, Failure> {
    let (mut preparation, mut pause) = (Wait::new(PREPARATION_TIMEOUT), None);
    loop {
        let wait = match status.state() {
            RoleState::Preparing => &mut preparation,
            _ => pause.get_or_insert_with(|| Wait::new(timeout)),
        };
        let awaited = match status.state() {
            RoleState::Preparing => "the standby has yet to verify all objects",
            RoleState::Frozen => "the standby has yet to verify the last restore point",
            RoleState::Offered => "the standby has yet to take over",
            RoleState::Withdrawn => "the standby has yet to confirm the cancellation",
            _ => return Ok(status),
        };
        let parts = Vec::from_iter([awaited.to_owned()].into_iter().chain(status.problems));
        wait.pause(parts.join("; ")).await.map_err(|failure| {
            failure.next("Writes resume once both clusters reach the store. If the standby is gone for good, run `timberline standby detach --force`.")
        })?;
        match admin.describe_role().await {
            Ok(current) => status = current,
            Err(error) if error.is_retriable() => status.problems = vec![error.to_string()],
            Err(error) => return Err(error.into()),
        }
    }
}
