//! Consumer guarantees under faults.

use std::time::Duration;

use timberline_client::{
    ApiError, Consumer, ConsumerOptions, Error, OffsetReset, Position, Reason,
};

use crate::broker::Broker;
use crate::{client, with_timeout};

async fn consumer(broker: &Broker, options: ConsumerOptions) -> Consumer {
    client(broker).await.consumer(options).await.unwrap()
}

/// Fills a partition with batches of three records: `0`, `1`, `2` | `3`, `4`, `5` | …
fn fill(broker: &Broker, partition: usize, batches: std::ops::Range<usize>) {
    for batch in batches {
        let values: Vec<_> = (batch * 3..batch * 3 + 3)
            .map(|number| number.to_string())
            .collect();
        let values: Vec<_> = values.iter().map(String::as_str).collect();
        broker.fill(partition, &[&values]);
    }
}

async fn expect(consumer: &mut Consumer, offsets: std::ops::Range<i64>) {
    for offset in offsets {
        let record = with_timeout(consumer.recv()).await.unwrap();
        assert_eq!(record.offset, offset);
        assert_eq!(record.value.as_deref(), Some(offset.to_string().as_bytes()));
        assert_eq!(consumer.position("t", record.partition), Some(offset + 1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_from_any_position_and_seeks() {
    let broker = Broker::start(2).await;
    fill(&broker, 0, 0..10);
    let mut consumer = consumer(&broker, ConsumerOptions::default()).await;
    assert_eq!(consumer.recv().await.unwrap_err(), Error::NothingAssigned);
    consumer.assign("t", 0, Position::Offset(4)).await.unwrap();
    expect(&mut consumer, 4..8).await;
    assert_eq!(consumer.high_watermark("t", 0), Some(30));
    consumer.seek("t", 0, Position::Earliest).await.unwrap();
    expect(&mut consumer, 0..5).await;
    // `recv_batch` returns the rest of the current batch, and then whole batches.
    let batch = with_timeout(consumer.recv_batch()).await.unwrap();
    assert_eq!((batch.first_offset(), batch.next_offset()), (5, 6));
    assert_eq!(
        batch
            .records()
            .map(|record| record.unwrap().offset)
            .collect::<Vec<_>>(),
        [5]
    );
    let batch = with_timeout(consumer.recv_batch()).await.unwrap();
    assert_eq!(
        batch
            .records()
            .map(|record| record.unwrap().offset)
            .collect::<Vec<_>>(),
        [6, 7, 8]
    );
    assert_eq!(consumer.position("t", 0), Some(9));
    consumer
        .seek("t", 0, Position::Timestamp(5000))
        .await
        .unwrap();
    assert_eq!(consumer.position("t", 0), Some(30));
    // At the log end, `recv` waits, can be cancelled safely, and then returns new records.
    assert!(
        tokio::time::timeout(Duration::from_millis(50), consumer.recv())
            .await
            .is_err()
    );
    fill(&broker, 0, 10..11);
    expect(&mut consumer, 30..33).await;
    consumer.unassign("t", 0).unwrap();
    assert_eq!(consumer.recv().await.unwrap_err(), Error::NothingAssigned);
    let error = consumer
        .assign("t", 7, Position::Earliest)
        .await
        .unwrap_err();
    assert_eq!(error.reason(), Some(Reason::UnknownPartition));
    let error = consumer
        .assign("nope", 0, Position::Earliest)
        .await
        .unwrap_err();
    assert_eq!(error.reason(), Some(Reason::UnknownTopic));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumes_after_lost_streams_and_killed_brokers() {
    let mut broker = Broker::start(1).await;
    fill(&broker, 0, 0..300);
    let options = ConsumerOptions::default().prefetch_bytes(4096_usize);
    let mut consumer = consumer(&broker, options).await;
    consumer.assign("t", 0, Position::Earliest).await.unwrap();
    for round in 0..10 {
        broker.faults(|faults| faults.lose_fetch_after = Some(2));
        expect(&mut consumer, round * 60..(round + 1) * 60).await;
    }
    let mut outages = consumer.outages();
    broker.kill();
    with_timeout(outages.wait_for(Option::is_some))
        .await
        .unwrap();
    broker.restart().await;
    with_timeout(outages.wait_for(Option::is_none))
        .await
        .unwrap();
    expect(&mut consumer, 600..900).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefetch_is_bounded_by_granted_credit() {
    let broker = Broker::start(1).await;
    fill(&broker, 0, 0..1000);
    let options = ConsumerOptions::default().prefetch_bytes(8192_usize);
    let mut consumer = consumer(&broker, options).await;
    consumer.assign("t", 0, Position::Earliest).await.unwrap();
    expect(&mut consumer, 0..1).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let sent = *broker.state.sent.lock();
    assert!((8192..8192 + 200).contains(&sent), "{sent}");
    expect(&mut consumer, 1..3000).await;
    assert!(*broker.state.granted.lock() <= *broker.state.sent.lock() + 8192);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_position_out_of_range_follows_the_policy() {
    let broker = Broker::start(1).await;
    fill(&broker, 0, 0..10);
    broker.state.logs.lock()[0].log_start = 6;
    let mut strict = consumer(&broker, ConsumerOptions::default()).await;
    strict.assign("t", 0, Position::Offset(2)).await.unwrap();
    let error = with_timeout(strict.recv()).await.unwrap_err();
    let expected = Error::OffsetOutOfRange {
        topic: "t".to_owned(),
        partition: 0,
        offset: 2,
        log_start: 6,
        high_watermark: 30,
    };
    assert_eq!(error, expected);
    strict.seek("t", 0, Position::Earliest).await.unwrap();
    expect(&mut strict, 6..10).await;

    let mut earliest = consumer(
        &broker,
        ConsumerOptions::default().offset_reset(OffsetReset::Earliest),
    )
    .await;
    earliest.assign("t", 0, Position::Offset(99)).await.unwrap();
    expect(&mut earliest, 6..10).await;

    let mut latest = consumer(
        &broker,
        ConsumerOptions::default().offset_reset(OffsetReset::Latest),
    )
    .await;
    latest.assign("t", 0, Position::Offset(99)).await.unwrap();
    assert!(
        tokio::time::timeout(Duration::from_millis(200), latest.recv())
            .await
            .is_err()
    );
    assert_eq!(latest.position("t", 0), Some(30));
    fill(&broker, 0, 10..11);
    expect(&mut latest, 30..33).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_is_reported_and_can_be_skipped() {
    let broker = Broker::start(1).await;
    fill(&broker, 0, 0..10);
    broker.faults(|faults| faults.damage_offset = Some(6));
    let mut reader = consumer(&broker, ConsumerOptions::default()).await;
    reader.assign("t", 0, Position::Earliest).await.unwrap();
    expect(&mut reader, 0..6).await;
    match with_timeout(reader.recv()).await.unwrap_err() {
        Error::CorruptBatch { from: 6, to: 9, .. } => {}
        other => panic!("{other}"),
    }
    reader.seek("t", 0, Position::Offset(9)).await.unwrap();
    expect(&mut reader, 9..30).await;

    // The broker reports that the records are quarantined.
    let error = ApiError::new(Reason::DataDamaged, "quarantined")
        .with("damaged_from", 3)
        .with("damaged_to", 12);
    broker.faults(|faults| faults.reject_fetch.push_back(error));
    reader.seek("t", 0, Position::Offset(3)).await.unwrap();
    match with_timeout(reader.recv()).await.unwrap_err() {
        Error::DataDamaged {
            from: 3, to: 12, ..
        } => {}
        other => panic!("{other}"),
    }
    reader.seek("t", 0, Position::Offset(12)).await.unwrap();
    expect(&mut reader, 12..30).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retriable_errors_are_retried_and_others_returned() {
    let broker = Broker::start(2).await;
    fill(&broker, 0, 0..4);
    fill(&broker, 1, 0..4);
    broker.faults(|faults| {
        for reason in [
            Reason::NotLeader,
            Reason::OffsetNotAvailable,
            Reason::Overloaded,
        ] {
            faults
                .reject_fetch
                .push_back(ApiError::new(reason, "again"));
        }
    });
    let mut reader = consumer(&broker, ConsumerOptions::default()).await;
    reader.assign("t", 0, Position::Earliest).await.unwrap();
    expect(&mut reader, 0..12).await;
    let error = ApiError::new(Reason::Internal, "a defect");
    broker.faults(|faults| faults.reject_fetch.push_back(error));
    reader.unassign("t", 0).unwrap();
    reader.assign("t", 1, Position::Earliest).await.unwrap();
    assert_eq!(
        with_timeout(reader.recv()).await.unwrap_err().reason(),
        Some(Reason::Internal)
    );
    reader.seek("t", 1, Position::Earliest).await.unwrap();
    expect(&mut reader, 0..12).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_marker_has_an_offset_but_no_record() {
    let broker = Broker::start(1).await;
    fill(&broker, 0, 0..1);
    broker.end_transaction(0);
    let mut consumer = consumer(&broker, ConsumerOptions::default()).await;
    consumer.assign("t", 0, Position::Earliest).await.unwrap();
    let batch = with_timeout(consumer.recv_batch()).await.unwrap();
    assert_eq!((batch.records().count(), batch.next_offset()), (3, 3));
    // `recv_batch` returns an empty batch, so the caller sees that it reached the end.
    let batch = with_timeout(consumer.recv_batch()).await.unwrap();
    assert_eq!((batch.records().count(), batch.next_offset()), (0, 4));
    // `recv` skips the transaction marker.
    consumer.seek("t", 0, Position::Offset(2)).await.unwrap();
    broker.fill(0, &[&["behind"]]);
    let offsets = [
        with_timeout(consumer.recv()).await,
        with_timeout(consumer.recv()).await,
    ];
    assert_eq!(offsets.map(|record| record.unwrap().offset), [2, 4]);
}
