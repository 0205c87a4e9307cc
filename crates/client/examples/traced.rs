//! Tracing: propagates a trace from a record to a record derived from it.
//!
//! ```sh
//! cargo run -p timberline-client --example traced -- orders invoices
//! ```
//!
//! Sends an order, consumes it, and sends an invoice in the same trace. A real application passes
//! its tracing library's current span to [`TraceSource`]; this example uses random IDs.
//!
//! **Guarantees.** The `traceparent` header is stored unchanged and is visible to all consumers.
//! Brokers that export spans use it as the parent (docs/reference/tracing.md).
//!
//! **Limits.** The broker traces a batch under its first record. A consumer that combines records
//! must choose which is the parent and whether to link the others.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

use clap::Parser;
use timberline_client::{
    Client, ClientOptions, ConsumerOptions, NewTopic, Position, ProducerOptions, ProducerRecord,
    Reason, TraceParent, TraceSource,
};

/// Sends an order and creates an invoice for it.
#[derive(Parser)]
struct Args {
    /// Bootstrap brokers.
    #[arg(long, env = "TIMBERLINE_BOOTSTRAP", default_value = "127.0.0.1:7071")]
    bootstrap: String,
    orders: String,
    invoices: String,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let client = Client::connect(ClientOptions::default().bootstrap([&args.bootstrap])).await?;
    for topic in [&args.orders, &args.invoices] {
        match client.admin().create_topic(NewTopic::new(topic, 1)).await {
            Err(error) if error.reason() == Some(Reason::TopicExists) => {}
            created => drop(created?),
        }
    }

    // The shop starts a trace. Records without their own trace context use the current span.
    let shop = TraceParent {
        trace_id: rand::random(),
        span_id: rand::random(),
        flags: 1,
    };
    let options = ProducerOptions::default().trace(TraceSource::new(move || Some(shop)));
    let producer = client.producer(options).await?;
    let order = ProducerRecord::keyed(args.orders.as_str(), "order-1", "two books");
    let stored = producer.send(order).await?.await?;
    producer.close().await?;
    println!("order    {shop}");

    // Billing reads the order and sends the invoice from a child span.
    let mut consumer = client.consumer(ConsumerOptions::default()).await?;
    let from = Position::Offset(stored.offset);
    consumer
        .assign(&args.orders, stored.partition, from)
        .await?;
    let order = consumer.recv().await?;
    let Some(parent) = order.traceparent() else {
        anyhow::bail!("the order has no trace context");
    };
    let billing = TraceParent {
        span_id: rand::random(),
        ..parent
    };
    let producer = client.producer(ProducerOptions::default()).await?;
    let invoice =
        ProducerRecord::keyed(args.invoices.as_str(), "order-1", "30.00").with_traceparent(billing);
    producer.send(invoice).await?.await?;
    producer.close().await?;
    println!("invoice  {billing}");
    Ok(())
}
