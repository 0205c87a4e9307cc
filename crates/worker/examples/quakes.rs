//! Windows of event time: the number of earthquakes and the strongest one, for each seismic network
//! and hour.
//!
//! ```sh
//! for topic in quakes quakes-hourly quakes-dead; do timberline topic create $topic --partitions 3; done
//! timberline produce quakes -K : < crates/worker/examples/data/earthquakes.txt
//! cargo run -p timberline-worker --example quakes -- --directory state/a --snapshots snapshots/quakes
//! timberline consume quakes-hourly --committed
//! ```
//!
//! A window waits 6 hours for stragglers. Reports that come later than that, and events that are no
//! earthquakes, go to `quakes-dead`.

mod common;

use std::time::Duration;

use clap::Parser;
use serde::{Deserialize, Serialize};
use timberline_client::ProducerRecord;
use timberline_worker::{BoxError, Event, Job, Json, Output, Record, Windows};

const HOUR: Duration = Duration::from_secs(3_600);

/// Counts earthquakes by network and hour.
#[derive(Parser)]
struct Args {
    #[command(flatten)]
    worker: common::Flags,
}

#[derive(Default, Serialize, Deserialize)]
struct Hour {
    count: u64,
    strongest: Option<f64>,
}

fn parse(record: &Record) -> Result<Event<f64>, BoxError> {
    let line = str::from_utf8(record.value.as_deref().unwrap_or_default())?;
    match line.split(',').collect::<Vec<_>>()[..] {
        [time_ms, magnitude, "earthquake"] => {
            Ok(Event::of(record, magnitude.parse()?).at(time_ms.parse()?))
        }
        [_, _, other] => Err(format!("not an earthquake: {other}").into()),
        _ => Err("expected TIME,MAGNITUDE,TYPE".into()),
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let quakes = Job::read("quakes", "quakes", parse)
        .out_of_order(6 * HOUR)
        .idle_after(Duration::from_secs(60));
    let job = quakes.windows(
        Windows::tumbling(HOUR),
        |hour: &mut Json<Hour>, magnitude| {
            hour.count += 1;
            hour.strongest = Some(magnitude.max(hour.strongest.unwrap_or(f64::MIN)));
        },
        |window, hour| {
            let line = format!("{},{},{}", window.start_ms, hour.count, hour.strongest?);
            Some(ProducerRecord::keyed(
                "quakes-hourly",
                window.key.to_vec(),
                line,
            ))
        },
    );
    common::run(Args::parse().worker, job, Output::topics("quakes-dead")).await
}
