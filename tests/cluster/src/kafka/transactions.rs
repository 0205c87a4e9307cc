//! Transactions on the topic `t`, as Kafka's older clients write them.

use std::time::Duration;

use bytes::Bytes;
use timberline_kafka::messages::{
    add_partitions_to_txn, end_txn, fetch, init_producer_id, produce, txn_offset_commit,
};
use timberline_record::{BatchBuilder, BatchOptions, ProducerStamp};

use super::{Client, from_offsets, to_partition};

pub const ID: &str = "billing";

/// A producer ID and epoch.
pub type Producer = (i64, i16);

/// A record for partition 0.
pub fn writing((id, epoch): Producer, base_sequence: i32) -> produce::Request {
    let mut builder = BatchBuilder::with_options(BatchOptions {
        transactional: true,
        ..BatchOptions::default()
    });
    builder.append(1000, None, Some(b"v"), &[]).unwrap();
    let stamp = ProducerStamp {
        id,
        epoch,
        base_sequence,
    };
    let batch: Bytes = builder.build(Some(stamp)).unwrap().into_bytes();
    let mut request = to_partition("t", batch, -1);
    request.transactional_id = Some(ID.to_owned());
    request
}

impl Client {
    pub async fn init(
        &mut self,
        id: &str,
        transaction_timeout_ms: i32,
    ) -> init_producer_id::Response {
        let request = init_producer_id::Request {
            transactional_id: Some(id.to_owned()),
            transaction_timeout_ms,
            ..init_producer_id::Request::default()
        };
        self.call(&request, 4).await
    }

    pub async fn begin_producer(&mut self) -> Producer {
        self.begin_as(ID, 60_000).await
    }

    pub async fn begin_as(&mut self, id: &str, timeout_ms: i32) -> Producer {
        loop {
            let response = self.init(id, timeout_ms).await;
            match response.error_code {
                0 => return (response.producer_id, response.producer_epoch),
                // The coordinator is loading, or completing an open transaction.
                14..=16 | 51 => tokio::time::sleep(Duration::from_millis(10)).await,
                code => panic!("{code}"),
            }
        }
    }

    /// Adds a partition to the transaction.
    pub async fn add(&mut self, producer: Producer, partition: i32) -> i16 {
        self.add_as(ID, producer, partition).await
    }

    pub async fn add_as(
        &mut self,
        id: &str,
        (producer_id, producer_epoch): Producer,
        partition: i32,
    ) -> i16 {
        let topic = add_partitions_to_txn::AddPartitionsToTxnTopic {
            name: "t".to_owned(),
            partitions: vec![partition],
        };
        let request = add_partitions_to_txn::Request {
            transactional_id: id.to_owned(),
            producer_id,
            producer_epoch,
            topics: vec![topic],
        };
        let response = self.call(&request, 3).await;
        response.results_by_topic[0].results_by_partition[0].partition_error_code
    }

    pub async fn write(&mut self, producer: Producer, base_sequence: i32) -> i16 {
        let request = writing(producer, base_sequence);
        let response = self.call(&request, 9).await;
        response.responses[0].partition_responses[0].error_code
    }

    pub async fn commit_offset_of(&mut self, (producer_id, producer_epoch): Producer) -> i16 {
        let topic = txn_offset_commit::TxnOffsetCommitRequestTopic {
            name: "t".to_owned(),
            partitions: vec![txn_offset_commit::TxnOffsetCommitRequestPartition::default()],
        };
        let request = txn_offset_commit::Request {
            transactional_id: ID.to_owned(),
            group_id: "g".to_owned(),
            producer_id,
            producer_epoch,
            topics: vec![topic],
            ..txn_offset_commit::Request::default()
        };
        self.call(&request, 5).await.topics[0].partitions[0].error_code
    }

    pub async fn end(&mut self, (producer_id, producer_epoch): Producer, committed: bool) -> i16 {
        let request = end_txn::Request {
            transactional_id: ID.to_owned(),
            producer_id,
            producer_epoch,
            committed,
        };
        self.call(&request, 3).await.error_code
    }

    /// A `read_committed` fetch of partition 0: the last stable offset, the first offsets of
    /// aborted transactions, and whether it returned data.
    pub async fn committed(&mut self) -> (i64, Vec<i64>, bool) {
        let request = fetch::Request {
            isolation_level: 1,
            ..from_offsets("t", &[(0, 0)])
        };
        let mut response = self.call(&request, 11).await;
        let response = response.responses.remove(0).partitions.remove(0);
        let aborted = response.aborted_transactions.unwrap_or_default();
        let records = response.records.iter().flat_map(|records| &records.0);
        (
            response.last_stable_offset,
            aborted.iter().map(|entry| entry.first_offset).collect(),
            records.map(Bytes::len).sum::<usize>() > 0,
        )
    }
}
