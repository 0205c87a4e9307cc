use timberline_client::{Client, ConsumerOptions, Error, OffsetReset, Position};

async fn last_hour(client: &Client, hour_ago_ms: i64) -> Result<(), Error> {
    let ends = client.admin().list_offsets("orders", &[(0, Position::Latest)]).await?;
    let options = ConsumerOptions::default().offset_reset(OffsetReset::Earliest);
    let mut consumer = client.consumer(options).await?;
    consumer.assign("orders", 0, Position::Timestamp(hour_ago_ms)).await?;
    // `recv` would keep waiting if the last offset is a transaction marker instead of a record.
    while consumer.position("orders", 0) < Some(ends[0].offset) {
        for record in consumer.recv_batch().await?.records() {
            println!("{:?}", record?.value);
        }
    }
    Ok(())
}
