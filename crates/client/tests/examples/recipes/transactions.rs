use timberline_client::{Client, Error, GroupOptions, ProducerRecord, TransactionOptions};

async fn convert(client: &Client) -> Result<(), Error> {
    let options = GroupOptions::new("convert").topics(["prices"]).auto_commit(None);
    let mut consumer = client.group_consumer(options).await?;
    let mut producer = client.transactional_producer("convert-1", TransactionOptions::default()).await?;
    loop {
        let batch = consumer.recv_batch().await?;
        let mut transaction = producer.transaction().await?;
        for record in batch.records() {
            let result = ProducerRecord::new("euros").with_value(record?.value.unwrap_or_default());
            transaction.send(result).await?;
        }
        let committed = async {
            transaction.commit_offsets(&consumer).await?;
            transaction.commit().await
        };
        if let Err(error) = committed.await {
            eprintln!("{error}");
            consumer.rewind().await?;
        }
    }
}
