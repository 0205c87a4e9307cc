use timberline_client::{BatchRecord, Client, GroupOptions, OffsetCommit};

async fn bill(client: &Client) -> anyhow::Result<()> {
    let options = GroupOptions::new("billing").topics(["orders"]).auto_commit(None);
    let mut consumer = client.group_consumer(options).await?;
    loop {
        let batch = consumer.recv_batch().await?;
        for record in batch.records() {
            charge(record?).await?;
        }
        consumer.commit_offsets([OffsetCommit::after_batch(&batch)]).await?;
    }
}
