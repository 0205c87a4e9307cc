use futures::TryStreamExt;
use timberline_client::{BatchRecord, Client, GroupOptions};

async fn bill(client: &Client) -> anyhow::Result<()> {
    let mut consumer = client.group_consumer(GroupOptions::new("billing").topics(["orders"])).await?;
    loop {
        let batch = consumer.recv_batch().await?;
        futures::stream::iter(batch.records()).err_into().try_for_each_concurrent(64, charge).await?;
    }
}
