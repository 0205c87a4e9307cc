//! `orders DATABASE METRICS_ADDRESS`: stores the topic `orders` in SQLite, and writes `invoices`.

mod sql;

use std::env;

use anyhow::Context;
use prometheus::{Registry, TextEncoder};
use serde::{Deserialize, Serialize};
use timberline_client::*;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

#[derive(Serialize, Deserialize)]
struct Order {
    id: i64,
    customer: String,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let argument = |index| env::args().nth(index).context("missing argument");
    let database = sql::Database::open(&argument(1)?)?;
    let registry = Registry::new();
    let options = ClientOptions::default().bootstrap([env::var("TIMBERLINE_BOOTSTRAP")?]);
    let client = Client::connect(options.metrics(&registry)?).await?;

    let text = move || TextEncoder::new().encode_to_string(&registry.gather());
    let page = axum::routing::get(async move || text().map_err(|error| error.to_string()));
    let router = axum::Router::new().route("/metrics", page);
    tokio::spawn(axum::serve(TcpListener::bind(argument(2)?).await?, router).into_future());

    let producer = client.producer(ProducerOptions::default()).await?;
    let invoices = producer.typed("invoices", Format::json());
    let bill = move |order: Order, _| {
        let (database, invoices) = (database.clone(), invoices.clone());
        async move {
            database.store(order.id, order.customer.clone()).await?;
            invoices.send(&order.customer, &order).await?.await?;
            anyhow::Ok(())
        }
    };
    let group = GroupOptions::new("billing").topics(["orders"]);
    let options = ProcessOptions::new(group).dead_letter_topic("orders-dead");
    let mut terminate = signal(SignalKind::terminate())?;
    let billing = client.process_typed(options, Format::json(), terminate.recv(), bill);
    billing.await?;
    Ok(producer.close().await?)
}
