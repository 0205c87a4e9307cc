//! Keyed state: for each order `CUSTOMER:CENTS` in the topic `orders`, the customer's new total
//! goes to the topic `totals`.
//!
//! ```sh
//! for topic in orders totals orders-dead; do timberline topic create $topic --partitions 6; done
//! cargo run -p timberline-worker --example billing -- --directory state/a --snapshots snapshots/billing
//! ```
//!
//! Start more of them, each with its own directory, and kill any: each order still yields exactly
//! one total.

mod common;

use std::time::Duration;

use clap::Parser;
use timberline_client::ProducerRecord;
use timberline_worker::{Event, Job, Keyed, Output};

/// Adds up the orders of each customer.
#[derive(Parser)]
struct Args {
    #[command(flatten)]
    worker: common::Flags,
    /// Processing time per order in milliseconds, to build up lag. Orders are processed one at a
    /// time.
    #[arg(long, default_value_t = 0)]
    work_ms: u64,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let work = parking_lot::Mutex::new(Duration::from_millis(args.work_ms));
    let orders = Job::read("billing", "orders", |record| {
        let cents: u32 = str::from_utf8(record.value.as_deref().unwrap_or_default())?.parse()?;
        Ok(Event::of(record, cents))
    });
    let job = orders.process(move |customer: &mut Keyed<'_, u64, _>, cents| {
        std::thread::sleep(*work.lock());
        *customer.state() += u64::from(cents);
        let total = customer.state().to_string();
        customer.emit(ProducerRecord::keyed(
            "totals",
            customer.key().to_vec(),
            total,
        ));
    });
    common::run(args.worker, job, Output::topics("orders-dead")).await
}
