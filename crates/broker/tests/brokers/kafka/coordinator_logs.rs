//! Transaction coordinators whose log is damaged, or still loading.

use std::os::unix::fs::FileExt;
use std::path::Path;

use timberline_kafka::Code;
use timberline_kafka::messages::list_transactions;
use timberline_proto::v1::ClusterInfoRequest;
use timberline_test_cluster::until;

use super::client::Client;
use super::transactions::{ID, start, succeeds};

/// Changes one byte of the `nth` record that names [`ID`].
fn damage(data_dir: &Path, nth: usize) {
    let entries = |dir: &Path| {
        dir.read_dir()
            .into_iter()
            .flatten()
            .map(|entry| entry.unwrap().path())
    };
    for path in entries(&data_dir.join("logs")).flat_map(|dir| entries(&dir)) {
        let file = std::fs::File::options()
            .read(true)
            .write(true)
            .open(path)
            .unwrap();
        let mut head = vec![0; 16 << 10];
        let length = file.read_at(&mut head, 0).unwrap();
        let mut matches = (0..length).filter(|at| head[*at..].starts_with(ID.as_bytes()));
        if let Some(at) = matches.nth(nth) {
            return file.write_all_at(b"X", at as u64).unwrap();
        }
    }
    panic!("no record {nth} of {ID}");
}

/// The records are: the new producer, the open transaction, and its second partition.
#[tokio::test]
async fn damage_to_the_only_replica_never_commits_part_of_a_transaction() {
    for nth in 0..3 {
        let (mut broker, mut kafka) = start().await;
        let producer = kafka.begin_producer().await;
        assert_eq!(kafka.add(producer, 1).await, 0);
        assert_eq!(kafka.add(producer, 0).await, 0);
        assert_eq!(kafka.write(producer, 0).await, 0);
        drop(kafka);
        broker.restart_after(move |dir| damage(dir, nth)).await;
        let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
        succeeds(async || {
            let code = kafka
                .call(&list_transactions::Request::default(), 1)
                .await
                .error_code;
            assert!(
                code == 0 || code == Code::CoordinatorLoadInProgress.number(),
                "{code}"
            );
            code
        })
        .await;
        let code = until("a coordinator", async || {
            let code = kafka.end(producer, true).await;
            (!matches!(code, 14..=16 | 51)).then_some(code)
        })
        .await;
        // Only the first record was superseded.
        assert_eq!(code == 0, nth == 0, "record {nth}: {code}");
        let aborted = if nth == 0 { vec![] } else { vec![0] };
        until("the transaction's marker", async || {
            (kafka.committed().await == (2, aborted.clone(), true)).then_some(())
        })
        .await;
        let none_skipped = "\ntimberline_transaction_log_inconsistencies_total 0\n";
        assert!(!broker.http("/metrics").await.1.contains(none_skipped));

        // The coordinator snapshot has replaced the damaged part of the log.
        until("no damaged partition", async || {
            let info = broker.admin().cluster_info(ClusterInfoRequest {}).await;
            (info.unwrap().into_inner().brokers[0].damaged_partitions == Some(0)).then_some(())
        })
        .await;
        kafka.begin_producer().await;
        drop(kafka);
        broker.restart().await;
        let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
        let next = kafka.begin_producer().await;
        assert_eq!(kafka.add(next, 0).await, 0);
        assert_eq!(kafka.write(next, 0).await, 0);
        assert_eq!(kafka.end(next, true).await, 0);
        assert_eq!(kafka.committed().await, (4, aborted, true));
        assert!(broker.http("/metrics").await.1.contains(none_skipped));
    }
}
