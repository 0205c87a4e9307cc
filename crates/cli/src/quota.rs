//! `timberline quota`: per-broker quotas for users and clients.

use std::time::Duration;

use clap::{Args, Subcommand};
use timberline_client::v1::Quota;
use timberline_json as json;

use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, print};
use crate::values::{parse_duration, parse_size};

/// Manage per-broker quotas for users and clients. Clients over quota are throttled.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline quota set --of-user alice --produce 10MiB --consume 50MiB     bytes per second\n  timberline quota set --of-user '*' --produce 1MiB                        default for each user\n  timberline quota set --of-client batch --consume 20MiB                   a Kafka client ID\n  timberline quota set --of-user bob --requests 200ms                      thread time per second\n  timberline quota remove --of-user alice"
)]
pub(crate) struct QuotaArgs {
    #[command(subcommand)]
    command: QuotaCommand,
}

#[derive(Debug, Subcommand)]
enum QuotaCommand {
    /// Set quotas for a user, a client ID or both. Unspecified quotas are unchanged.
    Set(SetArgs),
    /// Remove the quotas of a user, a client ID or both.
    Remove(RemoveArgs),
    /// List all quotas.
    List(ListArgs),
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct EntityArgs {
    /// The user, or `*` for the per-user default.
    #[arg(long, value_name = "USER")]
    of_user: Option<String>,
    /// The Kafka client ID, or `*` for the per-client default.
    #[arg(long, value_name = "CLIENT")]
    of_client: Option<String>,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("limit").required(true).multiple(true))]
struct SetArgs {
    #[command(flatten)]
    of: EntityArgs,
    /// Produce quota in bytes per second.
    #[arg(long, value_parser = parse_size, value_name = "SIZE", group = "limit")]
    produce: Option<usize>,
    /// Consume quota in bytes per second.
    #[arg(long, value_parser = parse_size, value_name = "SIZE", group = "limit")]
    consume: Option<usize>,
    /// Request processing time allowed per second; values above 1s allow more than one thread.
    #[arg(long, value_parser = parse_duration, value_name = "TIME", group = "limit")]
    requests: Option<Duration>,
    /// Store it although access control is off, in order to turn that on later.
    #[arg(long)]
    prepare: bool,
    #[command(flatten)]
    common: AdminArgs,
}

#[derive(Debug, Args)]
struct RemoveArgs {
    #[command(flatten)]
    of: EntityArgs,
    #[command(flatten)]
    common: AdminArgs,
}

#[derive(Debug, Args)]
struct ListArgs {
    #[command(flatten)]
    common: AdminArgs,
}

impl EntityArgs {
    fn quota(self) -> Quota {
        Quota {
            user: self.of_user,
            client_id: self.of_client,
            ..Quota::default()
        }
    }
}

fn table(all: &[Quota]) -> String {
    let name = |name: &Option<String>| name.clone().unwrap_or_else(|| "-".to_owned());
    let rate = |rate: Option<u64>| rate.map_or_else(|| "-".to_owned(), |rate| rate.to_string());
    let row = |quota: &Quota| {
        vec![
            name(&quota.user),
            name(&quota.client_id),
            rate(quota.produce_bytes),
            rate(quota.consume_bytes),
            rate(quota.request_micros.map(|micros| micros / 1000)),
        ]
    };
    let headers = [
        "USER",
        "CLIENT",
        "PRODUCE B/S",
        "CONSUME B/S",
        "REQUESTS MS/S",
    ];
    columns(&headers, &headers[2..], all.iter().map(row).collect())
}

pub(crate) async fn run(args: QuotaArgs) -> Result<(), Failure> {
    let (common, mut quota, keeps, prepares) = match args.command {
        QuotaCommand::Set(args) => {
            let quota = Quota {
                produce_bytes: args.produce.map(|size| size as u64),
                consume_bytes: args.consume.map(|size| size as u64),
                request_micros: args.requests.map(|time| time.as_micros() as u64),
                ..args.of.quota()
            };
            (args.common, quota, true, args.prepare)
        }
        QuotaCommand::Remove(args) => (args.common, args.of.quota(), false, false),
        QuotaCommand::List(args) => {
            let all = args.common.admin().await?.list_quotas().await?;
            return print(args.common.output, &json::list(&all), || table(&all));
        }
    };
    let admin = common.admin().await?.preparing_access(prepares);
    if keeps {
        // Keep quotas that were not specified.
        let mut known = admin.list_quotas().await?.into_iter();
        if let Some(known) = known.find(|entry| entry.has_entity_of(&quota)) {
            quota.produce_bytes = quota.produce_bytes.or(known.produce_bytes);
            quota.consume_bytes = quota.consume_bytes.or(known.consume_bytes);
            quota.request_micros = quota.request_micros.or(known.request_micros);
        }
    }
    admin.set_quota(&quota).await?;
    print(common.output, &json::of(&quota), || {
        table(std::slice::from_ref(&quota))
    })
}
