//! `timberline backup`. `restore` has the commands that restore, `plan` shows what they will do, and
//! `positions` moves a group to a point. `store` reads a backup without a cluster. `standby` is a command of its own.

mod discard;
mod list;
mod plan;
pub(crate) mod positions;
pub(crate) mod restore;
pub(crate) mod standby;
pub(crate) mod store;

use clap::{Args, Subcommand};
use serde_json::json;
use timberline_client::v1::{ListRestorePointsResponse, RestorePoint, VerifyRestorePointResponse};
use timberline_client::{PointChoice, Reason};
use timberline_json as json;
use timberline_tier::backup::{PointId, PointList, PointStatus};

use self::store::StoreArgs;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, key_values, print};
use crate::values::{count, parse_point, show_size, show_time};

/// List, take, pin, verify and discard restore points.
#[derive(Debug, Args)]
#[command(
    after_help = "To restore, see `timberline cluster restore`, `timberline cluster rollback`, `timberline topic restore` and `timberline branch`."
)]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    command: BackupCommand,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    List(list::ListArgs),
    Create(CreateArgs),
    /// Keep a restore point and its records until it is unpinned.
    Pin(PinArgs),
    /// Let a pinned restore point expire.
    Unpin(PinArgs),
    Discard(discard::DiscardArgs),
    Verify(VerifyArgs),
    Status(restore::StatusArgs),
    ResumeRetention(restore::RetentionArgs),
}

/// Take a restore point now (exit code 3 if it lacks an object that cannot be uploaded again).
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  timberline backup create --pin")]
struct CreateArgs {
    /// Keep the point until it is unpinned.
    #[arg(long)]
    pin: bool,
    /// Write the newest records of every partition again, for example after a pack was lost.
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    common: AdminArgs,
}

#[derive(Debug, Args)]
struct PinArgs {
    /// The point's number in `timberline backup list`.
    #[arg(value_name = "POINT")]
    number: u64,
    #[command(flatten)]
    common: AdminArgs,
}

/// Check that a restore point is complete (exit code 3 on damage).
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline backup verify\n  timberline backup verify s3://backups/prod --at -2h --deep"
)]
struct VerifyArgs {
    /// Read this store instead of asking the cluster.
    url: Option<String>,
    #[command(flatten)]
    at: AtArgs,
    /// Download and verify every byte, instead of each segment object's index.
    #[arg(long)]
    deep: bool,
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    common: AdminArgs,
}

#[derive(Debug, Args)]
pub(crate) struct AtArgs {
    /// A restore point's number, or a time that selects the newest point at or before it: RFC 3339
    /// with a zone, @UNIX_TIME, or relative such as -15m [default: the newest point].
    #[arg(long, value_name = "POINT|TIME", value_parser = parse_point, allow_hyphen_values = true)]
    at: Option<PointChoice>,
}

impl AtArgs {
    pub(crate) fn choice(&self) -> PointChoice {
        self.at.unwrap_or_default()
    }
}

pub(crate) async fn run(args: BackupArgs) -> Result<(), Failure> {
    match args.command {
        BackupCommand::List(args) => list::run(args).await,
        BackupCommand::Create(args) => create(args).await,
        BackupCommand::Pin(args) => pin(args, true).await,
        BackupCommand::Unpin(args) => pin(args, false).await,
        BackupCommand::Discard(args) => discard::run(args).await,
        BackupCommand::Verify(args) => verify(args).await,
        BackupCommand::Status(args) => restore::status(args).await,
        BackupCommand::ResumeRetention(args) => restore::resume_retention(args).await,
    }
}

fn point_name(point: &RestorePoint) -> String {
    format!(
        "restore point {} at {}",
        point.number,
        show_time(point.time_ms)
    )
}

fn show(common: &AdminArgs, done: &str, point: &RestorePoint) -> Result<(), Failure> {
    print(common.output, &json::of(point), || {
        format!("{done} {}\n", point_name(point))
    })
}

async fn pin(args: PinArgs, pinned: bool) -> Result<(), Failure> {
    let point = args
        .common
        .admin()
        .await?
        .pin_restore_point(args.number, pinned)
        .await?;
    show(
        &args.common,
        if pinned { "pinned" } else { "unpinned" },
        &point,
    )
}

async fn create(args: CreateArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let point = admin.create_restore_point(args.pin, args.full).await?;
    show(&args.common, "created", &point)?;
    match point.is_damaged() { false => Ok(()), true => Err(
            Failure::unhealthy("the point lacks objects that the store has lost")
                .next("The brokers upload again what they still have, so repeat the command. If it fails again, `timberline backup list` names the records; see `timberline explain TierDamaged`.")
                .reason(Reason::DataDamaged.as_str()),
        ),
    }
}

/// Selects one of the cluster's points.
fn select(
    listed: &ListRestorePointsResponse,
    choice: PointChoice,
) -> Result<RestorePoint, Failure> {
    let points = &listed.points;
    let status = |point: &RestorePoint| PointStatus {
        abandoned_ms: point.abandoned_ms.unwrap_or(0),
        ..PointStatus::of(PointId {
            number: point.number,
            time_ms: point.time_ms,
            nonce: 0,
        })
    };
    let list = PointList {
        points: points.iter().map(status).collect(),
        has_status: true,
    };
    let number = store::select(&list, choice)?.id.number;
    Ok(points
        .iter()
        .find(|at| at.number == number)
        .cloned()
        .unwrap_or_default())
}

async fn verify(args: VerifyArgs) -> Result<(), Failure> {
    let (point, report) = match &args.url {
        Some(url) => {
            let backup = args.store.open(url).await?;
            backup.verify(args.at.choice(), args.deep).await?
        }
        None => {
            let admin = args.common.admin().await?;
            let point = select(&admin.list_restore_points().await?, args.at.choice())?;
            let report = admin.verify_restore_point(point.number, args.deep).await?;
            (point, report)
        }
    };
    let value = json::merged(json!({"point": json::of(&point)}), json::of(&report));
    print(args.common.output, &value, || report_table(&point, &report))?;
    match report.damage.len() {
        0 => Ok(()),
        damaged => Err(Failure::unhealthy(count(damaged, "damaged range"))
            .next("Restore from an earlier point. If the cluster is running, `timberline backup verify --deep` without a URL makes it upload again what it still has.")
            .reason(Reason::DataDamaged.as_str())),
    }
}

fn report_table(point: &RestorePoint, report: &VerifyRestorePointResponse) -> String {
    let checked = format!(
        "{}: {}, {}",
        point_name(point),
        count(report.objects, "object"),
        show_size(report.bytes)
    );
    let rows = report
        .damage
        .iter()
        .map(|damage| match damage.topic.is_empty() {
            true => vec!["(all)".to_owned(), String::new(), damage.what.clone()],
            false => vec![
                format!("{}/{}", damage.topic, damage.partition),
                format!("{}..{}", damage.from, damage.to),
                damage.what.clone(),
            ],
        });
    match report.damage.is_empty() {
        true => key_values(&[("checked", checked), ("damage", "none".to_owned())]),
        false => format!(
            "{}\n{}",
            key_values(&[("checked", checked)]),
            columns(&["PARTITION", "OFFSETS", "DAMAGE"], &[], rows.collect())
        ),
    }
}
