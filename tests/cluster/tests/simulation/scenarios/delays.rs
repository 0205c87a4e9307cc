//! Delayed records through the Rust client. `tests/integrations/delays` has the other clients.

use std::time::Duration;

use timberline_client::{NewTopic, ProducerOptions, ProducerRecord, Reason, TransactionOptions};
use timberline_runtime::wall_time;
use timberline_test_cluster::*;

use crate::scenarios::queues::{connect, next, worker};

#[apply(scenario!)]
async fn a_worker_gets_committed_records_at_their_times() {
    let mut cluster = Cluster::of(3);
    cluster.start_all().await;
    let (client, delay) = (connect(&cluster).await, Duration::from_millis(800));
    let record = |value: &'static str| ProducerRecord::value("t", value);
    client
        .admin()
        .create_topic(NewTopic::new("t", 1))
        .await
        .unwrap();
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    let refused = producer
        .send_after(record("refused"), delay)
        .await
        .err()
        .unwrap();
    assert_eq!(refused.reason(), Some(Reason::InvalidArgument));
    client.admin().enable_delays("t", None).await.unwrap();
    producer
        .send_after(record("distant"), 10_000 * delay)
        .await
        .unwrap()
        .await
        .unwrap();

    let worker = worker(&client, "q").await;
    let mut writer = client
        .transactional_producer("a", TransactionOptions::default())
        .await
        .unwrap();
    let aborted = writer.transaction().await.unwrap();
    aborted
        .send_at(record("aborted"), wall_time())
        .await
        .unwrap();
    aborted.flush().await.unwrap();
    aborted.abort().await.unwrap();
    let (committed, began) = (writer.transaction().await.unwrap(), wall_time());
    let expected = [("first", began + delay), ("second", began + 2 * delay)];
    for (value, time) in expected.into_iter().rev() {
        committed.send_at(record(value), time).await.unwrap();
    }
    committed.commit().await.unwrap();
    for (value, time) in expected {
        let job = next(&worker).await;
        assert_eq!(job.value.as_deref(), Some(value.as_bytes()));
        assert!(wall_time() >= time);
        job.accept().await.unwrap();
    }
}

#[apply(scenario!)]
async fn a_stored_request_is_acknowledged_again_without_its_target() {
    let mut cluster = Cluster::of(1);
    cluster.start_all().await;
    let (admin, channel) = (connect(&cluster).await.admin(), cluster.at(1).channel());
    admin.create_topic(NewTopic::new("t", 1)).await.unwrap();
    admin.enable_delays("t", None).await.unwrap();
    let write = |sequence| {
        put(
            channel.clone(),
            once("t-delayed", 0, "v", Some((7, sequence))),
        )
    };
    let offset = until("the write", async || write(0).await.ok()).await;
    admin.delete_topic("t", false).await.unwrap();
    assert_eq!(write(0).await.unwrap(), offset);
    assert_eq!(
        write(1).await.unwrap_err().reason,
        Some(Reason::InvalidArgument)
    );
}
