//! The survey of `benches/compare/survey`, with the Rust client over gRPC. Rows have the same names and
//! inputs, and the output has the same format. Rows that depend on Kafka's protocol are omitted.

mod admin;
mod reads;
mod trial;
mod writes;

use anyhow::{Context, ensure};
use clap::Parser;
use futures::future::LocalBoxFuture;
use timberline_benches::print_line;
use timberline_client::Codec;

use self::trial::Trial;
use self::writes::Values;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Clone, Parser)]
struct Args {
    /// A gRPC address.
    #[arg(long)]
    brokers: String,
    /// The brokers' process IDs, separated by spaces.
    #[arg(long, value_delimiter = ' ', required = true)]
    pids: Vec<u32>,
    /// The replication factor.
    #[arg(long, default_value_t = 1)]
    replicas: i32,
    /// A regular expression that selects rows.
    #[arg(long, default_value = "")]
    rows: regex::Regex,
    /// Multiplies the inputs. Above 1, only rows that have such an input run.
    #[arg(long, default_value_t = 1)]
    scale: usize,
}

type Run = fn(&mut Trial) -> LocalBoxFuture<'_, anyhow::Result<()>>;

/// The rows that share one set-up, separated by spaces, and whether their input grows with the scale.
const SCENARIOS: &[(&str, bool, Run)] = &[
    ("first-record-848", false, |t| {
        Box::pin(reads::first_record(t))
    }),
    ("share-group", true, |t| Box::pin(reads::queue(t))),
    ("sync-produce-1", false, |t| {
        Box::pin(writes::one_by_one(t, 1))
    }),
    ("sync-produce-200", false, |t| {
        Box::pin(writes::one_by_one(t, 200))
    }),
    ("short-lived-clients", false, |t| {
        Box::pin(writes::short_lived(t))
    }),
    ("end-to-end", false, |t| Box::pin(reads::tail(t, 1))),
    ("fan-out-50", false, |t| Box::pin(reads::tail(t, 50))),
    ("commit-1", false, |t| Box::pin(writes::commits(t, 1))),
    ("commit-50", false, |t| Box::pin(writes::commits(t, 50))),
    ("txn-1", false, |t| Box::pin(writes::transactions(t, 1))),
    ("txn-20", false, |t| Box::pin(writes::transactions(t, 20))),
    ("txn-read-committed", true, |t| {
        Box::pin(reads::committed(t))
    }),
    ("read-tiny-batches", true, |t| {
        Box::pin(reads::tiny_batches(t))
    }),
    ("offsets-by-time", true, |t| {
        Box::pin(reads::offsets_by_time(t))
    }),
    ("keyed-100B-produce keyed-100B-consume", false, |t| {
        Box::pin(writes::bulk(t, Values::Keyed))
    }),
    ("zstd-produce zstd-consume", false, |t| {
        Box::pin(writes::bulk(t, Values::Json(Codec::Zstd)))
    }),
    ("lz4-produce lz4-consume", false, |t| {
        Box::pin(writes::bulk(t, Values::Json(Codec::Lz4)))
    }),
    ("gzip-produce gzip-consume", false, |t| {
        Box::pin(writes::bulk(t, Values::Json(Codec::Gzip)))
    }),
    ("500KB-produce 500KB-consume", false, |t| {
        Box::pin(writes::bulk(t, Values::Large))
    }),
    ("groups-list groups-describe groups-offsets", true, |t| {
        Box::pin(admin::many_groups(t))
    }),
    ("topics-create topics-metadata topics-delete", true, |t| {
        Box::pin(admin::many_topics(t))
    }),
    ("wide-create wide-end-offsets", true, |t| {
        Box::pin(admin::wide_topic(t))
    }),
];

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    for (rows, scales, run) in SCENARIOS {
        if !rows.split(' ').any(|row| args.rows.is_match(row)) || args.scale > 1 && !scales {
            continue;
        }
        let warm_up = Trial::run(&args, true, *run).await;
        warm_up.with_context(|| format!("warming up {rows}"))?;
        let results = Trial::run(&args, false, *run).await.context(*rows)?;
        ensure!(
            results.len() == rows.split(' ').count(),
            "{rows} lacks a result"
        );
        for (row, mut result) in rows.split(' ').zip(results) {
            if args.rows.is_match(row) {
                result["row"] = row.into();
                print_line(&result.to_string());
            }
        }
    }
    Ok(())
}
