//! Traced: a trace goes on from a record to the one that is made of it.
//!
//! ```sh
//! cargo run -p timberline-client --example traced -- orders invoices
//! ```
//!
//! Sends an order as part of a trace, reads it, and sends an invoice as part of the same trace. A program that uses a
//! tracing library makes its spans there, and hands the library's current span to [`TraceSource`]; here a span is a number.
//!
//! **Holds.** A record's header `traceparent` is stored as it was sent, and consumers of any group read it. Brokers that send
//! spans to a receiver put theirs under it (docs/tracing.md).
//!
//! **Does not hold.** A batch has one place in one trace on the broker: that of its first record. A consumer that makes one
//! thing of many records has many parents; which one goes on, or whether the rest are links, is for it to say.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

use clap::Parser;
use timberline_client::{
    Client, ClientOptions, ConsumerOptions, NewTopic, Position, ProducerOptions, ProducerRecord,
    Reason, TraceParent, TraceSource,
};

/// Sends an order, and makes an invoice of it.
#[derive(Parser)]
struct Args {
    /// Brokers to ask first.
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

    // The shop begins a trace. Every record of this producer that does not say otherwise is part of its current span.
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

    // The billing reads the order, works in a span of its own below it, and sends on from there.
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
