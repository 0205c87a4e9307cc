use timberline_client::{Client, ConsumerOptions, Error, Position};

async fn last_hour(client: &Client, hour_ago_ms: i64) -> Result<(), Error> {
    let from = Position::Timestamp(hour_ago_ms);
    let mut reader = client.read_to_end("orders", from, ConsumerOptions::default()).await?;
    while let Some(record) = reader.recv().await? {
        println!("{:?}", record.value);
    }
    Ok(())
}
