//! Commits offsets through each interface, and reads the group's offsets after every call.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use timberline_client::{
    ApiError, GroupOptions, OffsetCommit, ProducerOptions, ProducerRecord, Reason,
};
use timberline_proto::v1;
use timberline_proto::v1::group_service_client::GroupServiceClient;
use timberline_proto::v1::transaction_service_client::TransactionServiceClient;
use timberline_test_support::until;

use super::Cluster;
use super::calls::PARTITIONS;
use super::grpc::named;
use super::ledger::{Claim, Ledger};

pub(super) const TOPIC: &str = "offsets";
/// The number of records in each partition.
const END: i64 = 50;
const METADATA_BYTES_MAX: usize = 4096;

/// By partition. Offset 0 counts as none.
type Offsets = BTreeMap<i32, i64>;

async fn stored(cluster: &Cluster, group: &str) -> Offsets {
    let offsets = until("the group's offsets", async || {
        match cluster
            .client
            .admin()
            .stable_group_offsets(group, &[])
            .await
        {
            Err(error) if error.reason() == Some(Reason::UnknownGroup) => Some(Vec::new()),
            offsets => offsets.ok(),
        }
    });
    let offsets = offsets.await.into_iter();
    offsets
        .filter_map(|entry| Some((entry.partition, entry.offset.filter(|offset| *offset > 0)?)))
        .collect()
}

/// Fills the topic, unless that is done.
async fn fill(cluster: &Cluster) {
    static FILLED: tokio::sync::OnceCell<()> = tokio::sync::OnceCell::const_new();
    let fill = async || {
        let producer = cluster
            .client
            .producer(ProducerOptions::default())
            .await
            .unwrap();
        for number in 0..END as i32 * PARTITIONS {
            let record = ProducerRecord::value(TOPIC, "").with_partition(number % PARTITIONS);
            drop(producer.send(record).await.unwrap());
        }
        producer.close().await.unwrap();
    };
    FILLED.get_or_init(fill).await;
}

/// Items for distinct partitions, of which one does not exist.
fn any_items(rng: &mut SmallRng) -> Vec<v1::CommitItem> {
    let mut partitions = Vec::from_iter(0..=PARTITIONS);
    partitions.shuffle(rng);
    partitions.truncate(rng.random_range(1..=partitions.len()));
    let item = |partition| v1::CommitItem {
        topic: named(if rng.random_ratio(1, 10) {
            "missing"
        } else {
            TOPIC
        }),
        partition,
        offset: if rng.random_ratio(1, 4) {
            END + rng.random_range(0..2)
        } else {
            rng.random_range(1..END)
        },
        metadata: "x".repeat(if rng.random_ratio(1, 5) {
            METADATA_BYTES_MAX + rng.random_range(0..2)
        } else {
            0
        }),
        rewind: rng.random(),
        ..v1::CommitItem::default()
    };
    partitions.into_iter().map(item).collect()
}

/// `Commit`, and `AddOffsets` in transactions that commit or abort.
pub(super) async fn commit(cluster: &Cluster, ledger: &Ledger, mut rng: SmallRng) {
    const GROUP: &str = "grpc";
    const ID: &str = "offsets";
    fill(cluster).await;
    let (mut expected, mut accepted) = (Offsets::new(), 0);
    for _ in 0..60 {
        let (items, broker) = (any_items(&mut rng), cluster.any_broker(&mut rng));
        let request = v1::CommitRequest {
            group_id: GROUP.to_owned(),
            items: items.clone(),
            ..v1::CommitRequest::default()
        };
        let (response, takes_effect) = match rng.random_ratio(1, 3) {
            false => (GroupServiceClient::new(broker).commit(request).await, true),
            true => {
                let producer = cluster.begin(ID).await;
                let request = v1::AddOffsetsRequest {
                    transactional_id: ID.to_owned(),
                    producer: Some(producer),
                    offsets: Some(request),
                };
                let response = TransactionServiceClient::new(broker)
                    .add_offsets(request)
                    .await;
                (response, cluster.end(ID, producer, rng.random()).await)
            }
        };
        let found = stored(cluster, GROUP).await;
        match response {
            Ok(response) => {
                let results = response.into_inner().results;
                ledger.require("Commit", results.len() == items.len(), || {
                    format!("{results:?} for {} items", items.len())
                });
                for (item, _) in items
                    .iter()
                    .zip(results)
                    .filter(|(_, result)| result.error.is_none() && takes_effect)
                {
                    expected.insert(item.partition, item.offset);
                    accepted += 1;
                }
            }
            Err(status) if Claim::of_error(&ApiError::from_status(&status)) == Claim::Unknown => {
                expected.clone_from(&found)
            }
            Err(_) => {}
        }
        ledger.require("Commit", found == expected, || {
            format!("{expected:?} is reported, but {found:?} is stored")
        });
        expected = found;
    }
    ledger.require("Commit", accepted > 0, || {
        "every commit is refused".to_owned()
    });
}

/// A successful `close` or `consume --group` has committed exactly what it has returned.
pub(super) async fn consume(cluster: &Cluster, ledger: &Ledger, mut rng: SmallRng) {
    fill(cluster).await;
    for round in 0..12 {
        let (group, count) = (format!("consumer-{round}"), rng.random_range(1..END * 3));
        let mut returned = Offsets::new();
        let (interface, is_success, is_valid) = match round % 4 {
            0 => {
                let count = count.to_string();
                let ran = cluster
                    .cli(
                        &[
                            "consume", TOPIC, "-g", &group, "-n", &count, "-f", "%p %o\\n",
                        ],
                        Vec::new(),
                    )
                    .await;
                for (partition, offset) in ran.out.lines().filter_map(|line| line.split_once(' ')) {
                    returned.insert(
                        partition.parse().unwrap(),
                        offset.parse::<i64>().unwrap() + 1,
                    );
                }
                ("consume --group", ran.code == 0, true)
            }
            mode => {
                let auto_commit = (mode == 1).then_some(Duration::from_secs(60));
                let options = GroupOptions::new(&group)
                    .topics([TOPIC])
                    .auto_commit(auto_commit);
                let mut consumer = cluster
                    .client
                    .group_consumer(options.leave_timeout(Duration::from_secs(60)))
                    .await
                    .unwrap();
                for _ in 0..count {
                    let record = consumer.recv().await.unwrap();
                    returned.insert(record.partition, record.offset + 1);
                    if mode > 1 {
                        drop(consumer.commit_offsets_async([OffsetCommit::after(&record)]));
                    }
                }
                // The broker refuses this commit, and only `close` can say so.
                if let Some(mut last) = returned.last_entry().filter(|_| mode == 3) {
                    last.insert(END + 1);
                    drop(consumer.commit_offsets_async([OffsetCommit::new(
                        TOPIC,
                        *last.key(),
                        END + 1,
                    )]));
                }
                ("close", consumer.close().await.is_ok(), mode != 3)
            }
        };
        let found = stored(cluster, &group).await;
        ledger.require(
            interface,
            is_success == is_valid && is_success == (found == returned),
            || format!("success is {is_success} for {returned:?}, and {found:?} is stored"),
        );
    }
}
