//! `timberline drill slow-link`.

use std::time::Duration;

use clap::Args;
use timberline_workload::LinkShape;
use timberline_workload::drill::slow_link::{self, SlowLinkEvent, SlowLinkOptions, SlowLinkReport};

use super::{CommonArgs, DrillDir, print_progress, show};
use crate::drill::report::latencies;
use crate::failure::Failure;
use crate::output::key_values;
use crate::signals::until_signal;
use crate::values::{parse_duration, parse_size};

/// Saturate slow inter-broker links and measure link utilization and latency.
///
/// Each link has the given bandwidth and round-trip time. One producer writes at full speed;
/// another writes 200 small records per second to a separate topic. Clients have no added delay
/// unless --client-round-trip is set. Exit code 1 if a record is lost, duplicated or failed, or a
/// leader election occurs.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline drill slow-link
  timberline drill slow-link --mbit 300 --size 200MB
  timberline drill slow-link --round-trip 30ms -o json")]
pub(super) struct SlowLinkArgs {
    /// Link bandwidth in each direction, in Mbit/s; 0 is unlimited.
    #[arg(long, default_value_t = 1000.0, value_name = "MBIT")]
    mbit: f64,
    /// Round-trip time between brokers.
    #[arg(long, default_value = "0ms", value_parser = parse_duration, value_name = "TIME")]
    round_trip: Duration,
    /// Round-trip time between clients and brokers.
    #[arg(long, default_value = "0ms", value_parser = parse_duration, value_name = "TIME")]
    client_round_trip: Duration,
    /// Bytes to write at full speed.
    #[arg(short, long, default_value = "400MB", value_parser = parse_size, value_name = "SIZE")]
    size: usize,
    /// Number of partitions in the topic that is written at full speed.
    #[arg(short, long, default_value_t = 6, value_parser = clap::value_parser!(i32).range(1..))]
    partitions: i32,
    /// Size of each value.
    #[arg(long, default_value = "1KiB", value_parser = parse_size, value_name = "SIZE")]
    record_size: usize,
    #[command(flatten)]
    place: CommonArgs,
}

pub(super) async fn run(args: SlowLinkArgs) -> Result<(), Failure> {
    if !args.mbit.is_finite() || args.mbit < 0.0 {
        return Err(Failure::usage("--mbit must be 0 or more".to_owned()));
    }
    let bytes_per_second = match args.mbit {
        0.0 => f64::INFINITY,
        mbit => mbit * 1e6 / 8.0,
    };
    let drill_dir = DrillDir::new(args.place.dir.clone())?;
    let output = args.place.output;
    let options = SlowLinkOptions {
        cluster: args.place.cluster(drill_dir.path())?,
        link: LinkShape {
            bytes_per_second,
            round_trip: args.round_trip,
        },
        client_round_trip: args.client_round_trip,
        partitions: args.partitions,
        bytes: args.size as u64,
        size: args.record_size,
    };
    let progress = |event: SlowLinkEvent| print_progress(&format_event(&event));
    let report = match until_signal(slow_link::run(&options, Box::new(progress))).await? {
        Ok(report) => report,
        Err(error) => return Err(drill_dir.keep_for(error.into())),
    };
    show(output, &report, || summary(&report))?;
    if report.is_clean() {
        return Ok(());
    }
    let cause = format!(
        "{} acknowledged, {} written, {} errors, {} elections",
        report.acknowledged, report.written, report.errors, report.elections
    );
    Err(drill_dir.keep_for(Failure::failed(cause)))
}

fn format_event(event: &SlowLinkEvent) -> String {
    match event {
        SlowLinkEvent::Loaded {
            bootstrap,
            dir,
            allowed,
        } => {
            let allowed = allowed.map_or(String::new(), |mb| {
                format!("; the links allow {mb:.1} MB/s")
            });
            format!(
                "brokers at {bootstrap}, logs in {}{allowed}\n",
                dir.display()
            )
        }
        _ => String::new(),
    }
}

fn summary(report: &SlowLinkReport) -> String {
    let allowed = match (report.allowed_mb_per_second, report.share) {
        (Some(mb), Some(share)) => format!("{mb:.1} MB/s, of which {:.0} % were used", share * 1e2),
        _ => "unlimited".to_owned(),
    };
    let mut lines = vec![
        ("acknowledged", format!("{:.1} MB/s", report.mb_per_second)),
        ("link capacity", allowed),
    ];
    let plain = report.plain_mb_per_second;
    lines.extend(plain.map(|mb| ("a plain connection", format!("{mb:.1} MB/s"))));
    lines.extend([
        ("full-speed latency", latencies(&report.latency_ms)),
        ("low-rate latency", latencies(&report.small_latency_ms)),
        ("round-trip time", latencies(&report.ping_ms)),
        (
            "bytes between brokers",
            format!("{:.3} per value byte per follower", report.bytes_for_a_byte),
        ),
        ("elections", report.elections.to_string()),
        (
            "records",
            format!(
                "{} acknowledged, {} written",
                report.acknowledged, report.written
            ),
        ),
        ("errors", report.errors.to_string()),
    ]);
    key_values(&lines)
}
