//! `timberline verify store`.

use clap::Args;
use timberline_client::v1::{StoreCheck, VerifyStoreResponse};
use timberline_client::{Reason, STORE_LEVEL};
use timberline_json as json;

use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, key_values, present, print};
use crate::values::count;

/// Try every operation that tiered storage and backup need, from every broker (exit code 3 on a
/// failure).
///
/// Each broker writes, lists, reads and deletes about 5 MiB of test objects, and looks for those of
/// the other brokers. A broker whose location is not the cluster's store writes nothing.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  timberline verify store\n  timberline verify store -o json")]
pub(super) struct StoreArgs {
    #[command(flatten)]
    common: AdminArgs,
}

pub(super) async fn run(args: StoreArgs) -> Result<(), Failure> {
    let report = args.common.admin().await?.verify_store().await?;
    print(args.common.output, &json::of(&report), || table(&report))?;
    match failures(&report).count() {
        0 => Ok(()),
        failed => Err(Failure::unhealthy(count(failed, "failed check"))
            .next("See `timberline explain TierUnavailable`.")
            .reason(Reason::TierUnavailable.as_str())),
    }
}

fn failures(report: &VerifyStoreResponse) -> impl Iterator<Item = (i32, &StoreCheck, String)> {
    report.brokers.iter().flat_map(|broker| {
        let checks = broker.checks.iter();
        checks.filter_map(|check| Some((broker.broker_id, check, present(&check.error)?)))
    })
}

fn table(report: &VerifyStoreResponse) -> String {
    let none = || format!("none; a store gets one at feature level {STORE_LEVEL}");
    let head = key_values(&[("store ID", present(&report.store_id).unwrap_or_else(none))]);
    let rows = report.brokers.iter().map(|broker| {
        let passed = broker
            .checks
            .iter()
            .filter(|at| at.error.is_empty())
            .count();
        vec![
            broker.broker_id.to_string(),
            broker.url.clone(),
            passed.to_string(),
            (broker.checks.len() - passed).to_string(),
        ]
    });
    let headers = ["BROKER", "URL", "PASSED", "FAILED"];
    let numbers = ["BROKER", "PASSED", "FAILED"];
    let mut text = format!("{head}\n{}", columns(&headers, &numbers, rows.collect()));
    for (broker, check, error) in failures(report) {
        text += &format!("\nBroker {broker}, {}: {error}\n", check.name);
        if let Some(permission) = present(&check.permission) {
            text += &format!("  missing permission: {permission}\n");
        }
    }
    text
}
