//! `typed_peer BOOTSTRAP FORMAT TOPIC write|latest|read`: the Rust side of `test_rust.py`.
//!
//! `write` and `latest` send the JSON of standard input, with this file's schema or the subject's latest.
//! `read` prints each record as JSON.

#![allow(clippy::print_stdout, reason = "the test reads the output")]

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};
use timberline_client::{
    Client, ClientOptions, ConsumerOptions, Format, Position, ProducerOptions, Schema,
};

const AVRO: &str = r#"{"type": "record", "name": "Order", "fields": [
    {"name": "id", "type": "long"},
    {"name": "customer", "type": "string", "aliases": ["client"]},
    {"name": "note", "type": ["null", "string"], "default": null}]}"#;
const PROTOBUF: &str = r#"syntax = "proto3";
package shop;
message First {}
message Events {
  message Other {}
  message Order { int64 id = 1; string customer = 2; optional string note = 3; }
}"#;

#[derive(Clone, PartialEq, Serialize, Deserialize, prost::Message)]
struct Order {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(string, tag = "2")]
    customer: String,
    #[prost(string, optional, tag = "3")]
    note: Option<String>,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [bootstrap, format, topic, action] =
        arguments.as_array().context("four arguments are needed")?;
    let client = Client::connect(ClientOptions::default().bootstrap([bootstrap])).await?;
    let schema = |text: &str| {
        if action == "latest" {
            Schema::Latest
        } else {
            text.into()
        }
    };
    let format: Format<Order> = match &**format {
        "avro" => Format::avro(&client, schema(AVRO))?,
        "protobuf" => Format::protobuf(&client, "shop.Events.Order", schema(PROTOBUF)),
        "first" => Format::protobuf(&client, "Order", schema("")),
        other => bail!("unknown format {other}"),
    };
    if action == "read" {
        let mut reader = client
            .read_to_end(topic, Position::Earliest, ConsumerOptions::default())
            .await?;
        while let Some(record) = reader.recv().await? {
            match format.decode(&record).await {
                Ok(order) => println!("{}", serde_json::to_string(&order)?),
                Err(error) => {
                    println!(
                        "{}",
                        serde_json::json!({"permanent": matches!(error, timberline_client::Error::Undecodable { .. })})
                    )
                }
            }
        }
        return Ok(());
    }
    let producer = client.producer(ProducerOptions::default()).await?;
    let orders = producer.typed(topic.as_str(), format);
    for order in serde_json::from_reader::<_, Vec<Order>>(std::io::stdin())? {
        orders.send(&order.customer, &order).await?.await?;
    }
    Ok(producer.close().await?)
}
