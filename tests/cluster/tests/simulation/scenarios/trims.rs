//! Trims at a leader that does not know yet which of its records are committed.

use std::time::Duration;

use timberline_client::{Client, ClientOptions, ProducerOptions, ProducerRecord, TrimTarget};
use timberline_test_cluster::{Cluster, simulation};

async fn trim_after_failover(before_offset: Option<i64>) {
    let mut cluster = Cluster::start_for_failover(3).await;
    cluster.topic("t", 1, 3).await;
    let mut options = ClientOptions::default().bootstrap(cluster.addresses());
    options.retry_backoff = Duration::from_millis(5);
    options.retry_backoff_max = options.retry_backoff;
    let client = Client::connect(options).await.unwrap();
    let (admin, leader) = (client.admin(), cluster.non_controller().await);
    admin.transfer_leader("t", 0, Some(leader)).await.unwrap();
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    for _ in 0..3 {
        let delivery = producer.send(ProducerRecord::value("t", "v")).await;
        delivery.unwrap().await.unwrap();
    }
    cluster.at_mut(leader).crash(true).await;
    // The next leader takes longer to commit its first entry.
    for member in cluster.up() {
        simulation::change(member.host(), |host| host.sync_delay_ms = 300);
    }
    let target = [TrimTarget {
        partition: 0,
        before_offset,
    }];
    let outcome = admin.trim("t", &target, false).await.unwrap();
    assert_eq!(outcome[0].result, Ok(3));
}

#[apply(scenario!)]
async fn a_new_leader_trims_all_acknowledged_records() {
    trim_after_failover(None).await;
}

#[apply(scenario!)]
async fn a_new_leader_accepts_an_acknowledged_offset() {
    trim_after_failover(Some(3)).await;
}
