//! Transactions.

use crate::wire::schema::api;

api! {
    add_partitions_to_txn = 24, "AddPartitionsToTxn", 0 to 3, flexible from 3;
    Request {
        transactional_id: String [];
        producer_id: i64 [];
        producer_epoch: i16 [];
        topics: Vec<AddPartitionsToTxnTopic> [];
    }
    AddPartitionsToTxnTopic {
        name: String [];
        partitions: Vec<i32> [];
    }
    Response {
        throttle_time_ms: i32 [];
        results_by_topic: Vec<AddPartitionsToTxnTopicResult> [];
    }
    AddPartitionsToTxnTopicResult {
        name: String [];
        results_by_partition: Vec<AddPartitionsToTxnPartitionResult> [];
    }
    AddPartitionsToTxnPartitionResult {
        partition_index: i32 [];
        partition_error_code: i16 [];
    }
}

api! {
    end_txn = 26, "EndTxn", 0 to 5, flexible from 3;
    Request {
        transactional_id: String [];
        producer_id: i64 [];
        producer_epoch: i16 [];
        committed: bool [];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [];
        producer_id: i64 [5] = -1;
        producer_epoch: i16 [5] = -1;
    }
}

api! {
    write_txn_markers = 27, "WriteTxnMarkers", 1 to 2, flexible from 1;
    Request {
        markers: Vec<WritableTxnMarker> [];
    }
    WritableTxnMarker {
        producer_id: i64 [];
        producer_epoch: i16 [];
        transaction_result: bool [];
        topics: Vec<WritableTxnMarkerTopic> [];
        coordinator_epoch: i32 [];
        transaction_version: i8 [2];
    }
    WritableTxnMarkerTopic {
        name: String [];
        partition_indexes: Vec<i32> [];
    }
    Response {
        markers: Vec<WritableTxnMarkerResult> [];
    }
    WritableTxnMarkerResult {
        producer_id: i64 [];
        topics: Vec<WritableTxnMarkerTopicResult> [];
    }
    WritableTxnMarkerTopicResult {
        name: String [];
        partitions: Vec<WritableTxnMarkerPartitionResult> [];
    }
    WritableTxnMarkerPartitionResult {
        partition_index: i32 [];
        error_code: i16 [];
    }
}

api! {
    add_offsets_to_txn = 25, "AddOffsetsToTxn", 0 to 4, flexible from 3;
    Request {
        transactional_id: String [];
        producer_id: i64 [];
        producer_epoch: i16 [];
        group_id: String [];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [];
    }
}

api! {
    txn_offset_commit = 28, "TxnOffsetCommit", 0 to 5, flexible from 3;
    Request {
        transactional_id: String [];
        group_id: String [];
        producer_id: i64 [];
        producer_epoch: i16 [];
        generation_id: i32 [3] = -1;
        member_id: String [3];
        group_instance_id: Option<String> [3];
        topics: Vec<TxnOffsetCommitRequestTopic> [];
    }
    TxnOffsetCommitRequestTopic {
        name: String [];
        partitions: Vec<TxnOffsetCommitRequestPartition> [];
    }
    TxnOffsetCommitRequestPartition {
        partition_index: i32 [];
        committed_offset: i64 [];
        committed_leader_epoch: i32 [2] = -1;
        committed_metadata: Option<String> [];
    }
    Response {
        throttle_time_ms: i32 [];
        topics: Vec<TxnOffsetCommitResponseTopic> [];
    }
    TxnOffsetCommitResponseTopic {
        name: String [];
        partitions: Vec<TxnOffsetCommitResponsePartition> [];
    }
    TxnOffsetCommitResponsePartition {
        partition_index: i32 [];
        error_code: i16 [];
    }
}

api! {
    describe_transactions = 65, "DescribeTransactions", 0 to 0, flexible from 0;
    Request {
        transactional_ids: Vec<String> [];
    }
    Response {
        throttle_time_ms: i32 [];
        transaction_states: Vec<TransactionState> [];
    }
    TransactionState {
        error_code: i16 [];
        transactional_id: String [];
        transaction_state: String [];
        transaction_timeout_ms: i32 [];
        transaction_start_time_ms: i64 [];
        producer_id: i64 [];
        producer_epoch: i16 [];
        topics: Vec<TopicData> [];
    }
    TopicData {
        topic: String [];
        partitions: Vec<i32> [];
    }
}

api! {
    list_transactions = 66, "ListTransactions", 0 to 2, flexible from 0;
    Request {
        state_filters: Vec<String> [];
        producer_id_filters: Vec<i64> [];
        duration_filter: i64 [1] = -1;
        transactional_id_pattern: Option<String> [2];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [];
        unknown_state_filters: Vec<String> [];
        transaction_states: Vec<TransactionState> [];
    }
    TransactionState {
        transactional_id: String [];
        producer_id: i64 [];
        transaction_state: String [];
    }
}
