//! Hello: produces three records and consumes them.
//!
//! ```sh
//! timberline dev up --detach
//! cargo run -p timberline-client --example hello -- greetings
//! ```
//!
//! **Guarantees.** Each `stored` line is an acknowledgement: a majority of the replicas has the
//! record on disk. Records with the same key go to the same partition and keep their order.
//!
//! **Limits.** Two runs store six records: only the producer's own retries are deduplicated. There
//! is no ordering between keys.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

use std::path::PathBuf;

use clap::Parser;
use timberline_client::{
    Client, ClientOptions, ClientTls, ConsumerOptions, Login, NewTopic, Position, ProducerOptions,
    ProducerRecord, Reason,
};

/// Sends three records and reads them back.
#[derive(Parser)]
struct Args {
    /// Bootstrap brokers.
    #[arg(long, env = "TIMBERLINE_BOOTSTRAP", default_value = "127.0.0.1:7071")]
    bootstrap: String,
    /// CA certificate, if the brokers use TLS.
    #[arg(long, env = "TIMBERLINE_TLS_CA")]
    tls_ca: Option<PathBuf>,
    /// Username. The password is read from TIMBERLINE_PASSWORD.
    #[arg(long, env = "TIMBERLINE_USER", requires = "tls_ca")]
    user: Option<String>,
    /// Topic name. Created if missing.
    topic: String,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let mut options = ClientOptions::default().bootstrap([&args.bootstrap]);
    if let Some(ca) = &args.tls_ca {
        options = options.tls(ClientTls::new(Some(ca), None)?);
    }
    if let Some(user) = args.user {
        options = options.login(Login::new(user, std::env::var("TIMBERLINE_PASSWORD")?));
    }
    let client = Client::connect(options).await?;
    match client
        .admin()
        .create_topic(NewTopic::new(&args.topic, 3))
        .await
    {
        Err(error) if error.reason() == Some(Reason::TopicExists) => {}
        created => drop(created?),
    }

    // `send` only adds a record to a batch; awaiting the returned delivery waits for the
    // acknowledgement. Collecting the deliveries first lets the three records share a batch,
    // instead of taking one round trip each.
    let producer = client.producer(ProducerOptions::default()).await?;
    let mut deliveries = Vec::new();
    for word in ["hello", "from", "timberline"] {
        let record = ProducerRecord::keyed(args.topic.as_str(), "greeter", word);
        deliveries.push(producer.send(record).await?);
    }
    let mut stored = Vec::new();
    for delivery in deliveries {
        let at = delivery.await?;
        println!("stored {}/{}", at.partition, at.offset);
        stored.push(at);
    }
    producer.close().await?;

    // The records have the same key and thus the same partition. Read that partition from the
    // offset of the first record.
    let mut consumer = client.consumer(ConsumerOptions::default()).await?;
    if let Some(first) = stored.first() {
        let from = Position::Offset(first.offset);
        consumer.assign(&args.topic, first.partition, from).await?;
    }
    for _ in &stored {
        let record = consumer.recv().await?;
        let value = record.value.unwrap_or_default();
        let text = String::from_utf8_lossy(&value);
        println!("read {}/{} {text}", record.partition, record.offset);
    }
    Ok(())
}
