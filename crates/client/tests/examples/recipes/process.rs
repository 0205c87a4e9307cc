use timberline_client::{Client, ConsumedRecord, GroupOptions, ProcessOptions};
use tokio::signal::unix::{SignalKind, signal};

async fn bill(client: &Client) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let options = ProcessOptions::new(GroupOptions::new("billing").topics(["orders"])).concurrency(256);
    Ok(client.process(options, terminate.recv(), charge).await?)
}
