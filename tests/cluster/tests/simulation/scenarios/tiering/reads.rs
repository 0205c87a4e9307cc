//! The limits of reads from the store: requests, cache size and response size.

use timberline_broker::config::ByteSize;
use timberline_client::{ConsumerOptions, Position};
use timberline_kafka::messages::fetch;
use timberline_test_cluster::kafka::{Client as Kafka, from_offsets, read};

use super::*;
use crate::scenarios::queues;

const GETS: &str = "tier_requests_total{operation=\"get\"}";

/// Leaves only the probe at startup, so that requests can be counted.
fn without_sweeps(config: &mut BrokerConfig) {
    config.tier.delete_delay = Span(3_600_000);
}

async fn connect(member: &Member) -> Kafka {
    Kafka::connect(member.broker().kafka_addr().unwrap()).await
}

#[apply(scenario!)]
async fn a_read_committed_fetch_needs_one_index_and_one_block_wherever_it_starts() {
    let tiered = Tiered::start(1, without_sweeps).await;
    tiered.create(1, 1).await;
    tiered.write(0, 0..51).await;
    tiered.evicted(50).await;
    let leader = tiered.leader(0).await;
    let mut kafka = connect(leader).await;
    let mut requests = Vec::new();
    for offset in [48, 1, 12, 23, 34] {
        let before = metric(leader, GETS).await;
        let request = fetch::Request {
            isolation_level: 1,
            max_wait_ms: 30_000,
            ..from_offsets("t", &[(0, offset)])
        };
        assert!(read(&kafka.call(&request, 12).await)[0].2[0] == value(offset));
        requests.push(metric(leader, GETS).await - before);
    }
    // The first fetch loads the root, and a probe may coincide with one of the others.
    assert!(requests[1..].iter().sum::<f64>() <= 9.0, "{requests:?}");
}

#[apply(scenario!)]
async fn only_one_oversized_batch_is_returned_and_no_partition_starves() {
    let tiered = Tiered::start(1, without_sweeps).await;
    tiered.create(12, 1).await;
    for partition in 0..12 {
        tiered.write(partition, 0..6).await;
    }
    tiered.evicted(5).await;
    let leader = tiered.leader(0).await;
    let mut kafka = connect(leader).await;
    let all: Vec<_> = (0..12).map(|partition| (partition, 0)).collect();
    let request = fetch::Request {
        max_bytes: 1_000,
        max_wait_ms: 30_000,
        ..from_offsets("t", &all)
    };
    let response = read(&kafka.call(&request, 12).await);
    assert_eq!(
        response
            .iter()
            .map(|(_, _, values)| values.len())
            .sum::<usize>(),
        1
    );

    // Without a session, and beside a local partition that always has records at once.
    let mut offsets = all;
    offsets[0].1 = 5;
    until("all remote partitions are read", async || {
        for (partition, code, values) in read(&kafka.call(&from_offsets("t", &offsets), 12).await) {
            assert_eq!(code, 0);
            if partition > 0 && !values.is_empty() {
                assert!(values == (0..5).map(value).collect::<Vec<_>>());
                offsets.retain(|(other, _)| *other != partition);
            }
        }
        (offsets.len() == 1).then_some(())
    })
    .await;
    let downloaded = metric(leader, "tier_downloaded_bytes_total").await;
    assert!(downloaded < 13.0 * MIB as f64, "{downloaded}");
}

#[apply(scenario!)]
async fn an_overloaded_cache_keeps_its_limit_and_all_readers_finish() {
    let tiered = Tiered::start(1, |config| {
        without_sweeps(config);
        (config.tier.cache, config.tier.reads) = (ByteSize(4 << 20), 2);
    });
    let tiered = tiered.await;
    tiered.create(2, 1).await;
    for partition in 0..2 {
        tiered.write(partition, 0..41).await;
    }
    tiered.evicted(40).await;
    let client = Client::connect(ClientOptions::default().bootstrap(tiered.cluster.addresses()));
    let client = &client.await.unwrap();
    let readers = (0..20).map(|number| async move {
        let mut consumer = client.consumer(ConsumerOptions::default()).await.unwrap();
        let mut next = [number, 2 * number];
        for partition in 0..2 {
            consumer
                .assign("t", partition, Position::Offset(next[partition as usize]))
                .await
                .unwrap();
        }
        while next != [41, 41] {
            let record = tokio::time::timeout(TEST_TIMEOUT, consumer.recv())
                .await
                .unwrap()
                .unwrap();
            assert_eq!(record.offset, next[record.partition as usize]);
            assert!(record.value.unwrap() == value(record.offset));
            next[record.partition as usize] += 1;
        }
    });
    let watch = async {
        let cache = tiered.dir.path().join("1/tier-cache");
        loop {
            let dirs = std::fs::read_dir(&cache).into_iter().flatten().flatten();
            let files: Vec<_> = dirs
                .flat_map(|dir| std::fs::read_dir(dir.path()).unwrap().flatten())
                .collect();
            // Listing first means that all these files existed together.
            let bytes: u64 = files
                .iter()
                .filter_map(|file| Some(file.metadata().ok()?.len()))
                .sum();
            assert!(bytes <= 4 << 20, "{bytes}");
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        _ = futures::future::join_all(readers) => {}
        _ = watch => {}
    }
    assert!(metric(tiered.leader(0).await, "tier_cache_bytes").await > 0.0);
}

#[apply(scenario!)]
async fn records_are_served_if_the_cache_is_corrupt_or_cannot_be_written() {
    let tiered = Tiered::start(1, without_sweeps).await;
    tiered.create(1, 1).await;
    tiered.write(0, 0..11).await;
    tiered.evicted(10).await;
    tiered.check(0..11).await;
    let cache = tiered.dir.path().join("1/tier-cache");
    let dir = std::fs::read_dir(&cache)
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    for file in std::fs::read_dir(&dir).unwrap().flatten() {
        std::fs::write(
            file.path(),
            vec![0; file.metadata().unwrap().len() as usize],
        )
        .unwrap();
    }
    tiered.check(0..11).await;
    std::fs::rename(&cache, tiered.dir.path().join("moved")).unwrap();
    std::fs::write(&cache, "").unwrap();
    tiered.check(0..11).await;
    assert_eq!(
        metric(tiered.leader(0).await, "tier_cache_bytes").await,
        0.0
    );
}

#[apply(scenario!)]
async fn a_queue_delivers_evicted_records_and_copies_them_as_dead_letters() {
    let tiered = Tiered::start(1, |_| {}).await;
    tiered.create(1, 1).await;
    tiered.write(0, 0..12).await;
    tiered.evicted(10).await;
    tiered.cluster.topic("dead", 1, 1).await;
    let settings = [ConfigChange::set(
        timberline_client::DEAD_LETTER_TOPIC,
        "dead",
    )];
    tiered
        .admin
        .alter_queue_config("q", &settings)
        .await
        .unwrap();
    let worker = queues::worker(&queues::connect(&tiered.cluster).await, "q").await;
    queues::next(&worker).await.reject("invalid").await.unwrap();
    for offset in 1..12 {
        let record = queues::next(&worker).await;
        assert!(record.value == Some(value(offset).into()), "{offset}");
        record.accept().await.unwrap();
    }
    queues::progress(&tiered.admin, |queue| queue.lag == Some(0)).await;
    assert!(tiered.cluster.read("dead", 0).await == [(0, value(0))]);
}
