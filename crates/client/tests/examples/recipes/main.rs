//! Runs a recipe of the client's guide, for the tests in `../guide.rs`. The files beside this one
//! are verbatim copies of the guide's code.
#![allow(clippy::print_stdout, reason = "the tests read the output")]

use std::time::Duration;

use bytes::Bytes;
use timberline_client::{Client, ClientOptions, GroupOptions};

/// Includes a recipe. `$record` is what it passes to the application's `charge`.
macro_rules! recipe {
    ($name:ident, $file:literal, |$client:ident| $run:expr $(, $record:ident)?) => {
        mod $name {
            include!($file);

            $(async fn charge(record: $record) -> anyhow::Result<()> {
                super::process(record.value).await
            })?

            pub(super) async fn run($client: &Client) -> anyhow::Result<()> {
                anyhow::Ok($run.await?)
            }
        }
    };
}

recipe!(manual, "manual.rs", |client| bill(client), BatchRecord);
recipe!(
    concurrent,
    "process.rs",
    |client| bill(client),
    ConsumedRecord
);
recipe!(transactions, "transactions.rs", |client| convert(client));
recipe!(to_end, "to_end.rs", |client| last_hour(client, 0));

/// Never finishes the record that the second argument names.
async fn process(value: Option<Bytes>) -> anyhow::Result<()> {
    let value = String::from_utf8(value.unwrap_or_default().into())?;
    if std::env::args().nth(2).is_some_and(|stuck| stuck == value) {
        println!("stuck");
        std::future::pending::<()>().await;
    }
    tokio::time::sleep(Duration::from_millis(1)).await;
    println!("{value}");
    Ok(())
}

/// The guide describes this one in words.
async fn at_most_once(client: &Client) -> anyhow::Result<()> {
    let options = GroupOptions::new("billing").topics(["orders"]);
    let mut consumer = client.group_consumer(options).await?;
    loop {
        let record = consumer.recv().await?;
        if consumer.commit().await.is_ok() {
            process(record.value).await?;
        }
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let bootstrap = std::env::var("TIMBERLINE_BOOTSTRAP")?;
    let client = Client::connect(ClientOptions::default().bootstrap([bootstrap])).await?;
    match std::env::args().nth(1).as_deref() {
        Some("manual") => manual::run(&client).await,
        Some("process") => concurrent::run(&client).await,
        Some("transactions") => transactions::run(&client).await,
        Some("to-end") => to_end::run(&client).await,
        Some("at-most-once") => at_most_once(&client).await,
        other => anyhow::bail!("there is no recipe {other:?}"),
    }
}
