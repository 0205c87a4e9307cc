//! `timberline backup list`.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::Value;
use timberline_client::v1::{ListRestorePointsResponse, RestorePoint};
use timberline_json as json;

use super::store::StoreArgs;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, key_values, present, print};
use crate::values::{count, show_time};

/// The table lists this many of the newest points, besides the oldest and the pinned ones.
const NEWEST_SHOWN: usize = 10;

/// List the restore points, when each was last verified, and which other locations it needs.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline backup list\n  timberline backup list s3://backups/prod --all"
)]
pub(super) struct ListArgs {
    /// Read this store instead of asking the cluster.
    url: Option<String>,
    /// Show every point, as JSON always does.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    common: AdminArgs,
}

pub(super) async fn run(args: ListArgs) -> Result<(), Failure> {
    let (listed, knows_pins, has_status) = match &args.url {
        Some(url) => {
            let backup = args.store.open(url).await?;
            (backup.points(), backup.has_status(), backup.has_status())
        }
        None => {
            let admin = args.common.admin().await?;
            let level = admin.cluster_info().await?.cluster().feature_level;
            let listed = admin.list_restore_points().await?;
            (
                listed,
                true,
                level >= timberline_client::VERIFIED_BACKUP_LEVEL,
            )
        }
    };
    let mut value = json::of(&listed);
    for point in value["points"].as_array_mut().into_iter().flatten() {
        for (field, is_known) in [
            ("pinned", knows_pins),
            ("abandoned", has_status),
            ("sources", has_status),
        ] {
            if !is_known {
                point[field] = Value::Null;
            }
        }
    }
    print(args.common.output, &value, || {
        table(&listed, args.all, knows_pins, has_status)
    })
}

fn table(
    listed: &ListRestorePointsResponse,
    shows_all: bool,
    knows_pins: bool,
    has_status: bool,
) -> String {
    let points = &listed.points;
    let is_shown = |(at, point): &(usize, &RestorePoint)| {
        shows_all || point.pinned || *at == 0 || at + NEWEST_SHOWN >= points.len()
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
            let verified = match point.verified_ms {
                _ if point.is_damaged() => "damaged".to_owned(),
                Some(ms) => show_time(ms),
                None if has_status => "not yet".to_owned(),
                None => "unknown".to_owned(),
            };
            let notes = (point.abandoned.then(|| "abandoned".to_owned()).into_iter())
                .chain(present(&point.pin_reason))
                .chain(point.sources.iter().map(|url| format!("needs {url}")))
                .chain(present(&point.damage));
            vec![
                point.number.to_string(),
                show_time(point.time_ms),
                pinned.to_owned(),
                verified,
                notes.collect::<Vec<_>>().join("; "),
            ]
        });
    let rows: Vec<_> = rows.collect();
    let hint = match rows.len() < points.len() {
        true => "; --all lists them",
        false => "",
    };
    let mut head = vec![("points", format!("{}{hint}", points.len()))];
    head.extend((!listed.url.is_empty()).then(|| ("url", listed.url.clone())));
    head.extend(present(&listed.problem).map(|problem| ("problem", problem)));
    let damaged = points.iter().filter(|point| point.is_damaged()).count();
    if damaged > 0 {
        head.push(("damaged", count(damaged, "point")));
    }
    let mut dependents = BTreeMap::<&String, usize>::new();
    for url in points.iter().flat_map(|point| &point.sources) {
        *dependents.entry(url).or_default() += 1;
    }
    for (url, points) in dependents {
        head.push(("needs", format!("{url}, for {}", count(points, "point"))));
    }
    if rows.is_empty() {
        return key_values(&head);
    }
    let headers = ["POINT", "TIME", "PINNED", "VERIFIED", "NOTES"];
    format!(
        "{}\n{}",
        key_values(&head),
        columns(&headers, &["POINT"], rows)
    )
}
