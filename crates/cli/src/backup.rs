//! `timberline backup`. `restore` has the commands that restore, and `store` reads a backup without
//! a cluster.

mod discard;
pub(crate) mod restore;
pub(crate) mod store;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use timberline_client::{BackupReport, Reason, RestorePoint, RestorePoints};

use self::store::StoreArgs;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, key_values, print};
use crate::values::{count, parse_at, show_size, show_time};

/// The table lists this many of the newest points, besides the oldest and the pinned ones.
const NEWEST_SHOWN: usize = 10;

/// List, take, pin, verify and discard restore points.
#[derive(Debug, Args)]
#[command(
    after_help = "To restore, see `timberline cluster restore`, `timberline topic restore` and `timberline branch`."
)]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    command: BackupCommand,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    List(ListArgs),
    Create(CreateArgs),
    /// Keep a restore point and its records until it is unpinned.
    Pin(PinArgs),
    /// Let a pinned restore point expire.
    Unpin(PinArgs),
    Discard(discard::DiscardArgs),
    Verify(VerifyArgs),
    Status(restore::StatusArgs),
}

/// List the restore points.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline backup list\n  timberline backup list s3://backups/prod --all"
)]
struct ListArgs {
    /// Read this store instead of asking the cluster. It does not show pins.
    url: Option<String>,
    /// Show every point, as JSON always does.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    common: AdminArgs,
}

/// Take a restore point now.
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
    /// Use the newest restore point at or before this time: RFC 3339 with a zone, @UNIX_TIME, or
    /// relative such as -15m [default: the newest point].
    #[arg(long, value_name = "TIME", value_parser = parse_at, allow_hyphen_values = true)]
    pub(crate) at: Option<i64>,
}

pub(crate) async fn run(args: BackupArgs) -> Result<(), Failure> {
    match args.command {
        BackupCommand::List(args) => list(args).await,
        BackupCommand::Create(args) => {
            let admin = args.common.admin().await?;
            show(
                &args.common,
                "created",
                &admin.create_restore_point(args.pin, args.full).await?,
            )
        }
        BackupCommand::Pin(args) => pin(args, true).await,
        BackupCommand::Unpin(args) => pin(args, false).await,
        BackupCommand::Discard(args) => discard::run(args).await,
        BackupCommand::Verify(args) => verify(args).await,
        BackupCommand::Status(args) => restore::status(args).await,
    }
}

fn point_value(point: &RestorePoint) -> Value {
    json!({
        "number": point.number,
        "time": show_time(point.time_ms),
        "time_ms": point.time_ms,
        "pinned": point.pinned,
    })
}

fn point_name(point: &RestorePoint) -> String {
    format!(
        "restore point {} at {}",
        point.number,
        show_time(point.time_ms)
    )
}

fn show(common: &AdminArgs, done: &str, point: &RestorePoint) -> Result<(), Failure> {
    print(common.output, &point_value(point), || {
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

async fn list(args: ListArgs) -> Result<(), Failure> {
    let RestorePoints {
        points,
        url,
        problem,
        ..
    } = match &args.url {
        Some(url) => args.store.open(url).await?.points(),
        None => args.common.admin().await?.list_restore_points().await?,
    };
    // Only the cluster knows which points are pinned.
    let knows_pins = args.url.is_none();
    let mut listed: Vec<_> = points.iter().map(point_value).collect();
    for point in listed.iter_mut().filter(|_| !knows_pins) {
        point["pinned"] = Value::Null;
    }
    let value = json!({
        "url": url,
        "problem": problem,
        "points": listed,
    });
    print(args.common.output, &value, || {
        let is_shown = |(at, point): &(usize, &RestorePoint)| {
            args.all || point.pinned || *at == 0 || at + NEWEST_SHOWN >= points.len()
        };
        let rows = points
            .iter()
            .enumerate()
            .filter(is_shown)
            .map(|(_, point)| {
                let pinned = match point.pinned {
                    true => "yes",
                    false if knows_pins => "",
                    false => "unknown",
                };
                vec![
                    point.number.to_string(),
                    show_time(point.time_ms),
                    pinned.to_owned(),
                ]
            });
        let rows: Vec<_> = rows.collect();
        let hint = if rows.len() < points.len() {
            "; --all lists them"
        } else {
            ""
        };
        let mut head = vec![("points", format!("{}{hint}", points.len()))];
        head.extend((!url.is_empty()).then(|| ("url", url.clone())));
        head.extend(problem.clone().map(|problem| ("problem", problem)));
        match rows.is_empty() {
            true => key_values(&head),
            false => format!(
                "{}\n{}",
                key_values(&head),
                columns(&["POINT", "TIME", "PINNED"], &["POINT"], rows)
            ),
        }
    })
}

fn select(points: &[RestorePoint], at_ms: Option<i64>) -> Result<RestorePoint, Failure> {
    let found = points
        .iter()
        .rfind(|point| at_ms.is_none_or(|at_ms| point.time_ms <= at_ms));
    found.copied().ok_or_else(|| {
        let cause = match points.first() {
            Some(oldest) => format!("that time is before the oldest {}", point_name(oldest)),
            None => "there is no restore point yet".to_owned(),
        };
        Failure::failed(cause)
            .reason(Reason::NoRestorePoint.as_str())
            .next(Reason::NoRestorePoint.advice())
    })
}

async fn verify(args: VerifyArgs) -> Result<(), Failure> {
    let (point, report) = match &args.url {
        Some(url) => {
            let backup = args.store.open(url).await?;
            let point = select(&backup.points().points, args.at.at)?;
            (point, backup.verify(&point, args.deep).await?)
        }
        None => {
            let admin = args.common.admin().await?;
            let point = select(&admin.list_restore_points().await?.points, args.at.at)?;
            (
                point,
                admin.verify_restore_point(point.number, args.deep).await?,
            )
        }
    };
    let damage = report.damage.iter().map(|damage| {
        json!({"topic": damage.topic, "partition": damage.partition, "from": damage.from, "to": damage.to, "what": damage.what})
    });
    let value = json!({
        "point": point_value(&point),
        "objects": report.objects,
        "bytes": report.bytes,
        "damage": damage.collect::<Vec<_>>(),
    });
    print(args.common.output, &value, || report_table(&point, &report))?;
    match report.damage.len() {
        0 => Ok(()),
        damaged => Err(Failure::unhealthy(count(damaged, "damaged range"))
            .next("Restore from an earlier point. If the cluster is running, run `timberline verify tier --deep` and then `timberline backup create --full`.")
            .reason(Reason::DataDamaged.as_str())),
    }
}

fn report_table(point: &RestorePoint, report: &BackupReport) -> String {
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
