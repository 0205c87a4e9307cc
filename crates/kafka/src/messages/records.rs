//! Producing, fetching and offset lookups.

use crate::wire::schema::api;

api! {
    produce = 0, "Produce", 3 to 13, flexible from 9;
    Request {
        transactional_id: Option<String> [];
        acks: i16 [];
        timeout_ms: i32 [];
        topic_data: Vec<TopicProduceData> [];
    }
    TopicProduceData {
        name: String [3 to 12];
        topic_id: Uuid [13];
        partition_data: Vec<PartitionProduceData> [];
    }
    PartitionProduceData {
        index: i32 [];
        records: Option<Bytes> [];
    }
    Response {
        responses: Vec<TopicProduceResponse> [];
        throttle_time_ms: i32 [];
        node_endpoints: Vec<NodeEndpoint> [tag 0 from 10];
    }
    TopicProduceResponse {
        name: String [3 to 12];
        topic_id: Uuid [13];
        partition_responses: Vec<PartitionProduceResponse> [];
    }
    PartitionProduceResponse {
        index: i32 [];
        error_code: i16 [];
        base_offset: i64 [];
        log_append_time_ms: i64 [] = -1;
        log_start_offset: i64 [5] = -1;
        record_errors: Vec<BatchIndexAndErrorMessage> [8];
        error_message: Option<String> [8];
        current_leader: LeaderIdAndEpoch [tag 0 from 10];
    }
    BatchIndexAndErrorMessage {
        batch_index: i32 [];
        batch_index_error_message: Option<String> [];
    }
    LeaderIdAndEpoch {
        leader_id: i32 [] = -1;
        leader_epoch: i32 [] = -1;
    }
    NodeEndpoint {
        node_id: i32 [];
        host: String [];
        port: i32 [];
        rack: Option<String> [];
    }
}

api! {
    fetch = 1, "Fetch", 4 to 18, flexible from 12;
    Request {
        cluster_id: Option<String> [tag 0 from 12];
        replica_id: i32 [4 to 14] = -1;
        replica_state: ReplicaState [tag 1 from 15];
        max_wait_ms: i32 [];
        min_bytes: i32 [];
        max_bytes: i32 [] = i32::MAX;
        isolation_level: i8 [];
        session_id: i32 [7];
        session_epoch: i32 [7] = -1;
        topics: Vec<FetchTopic> [];
        forgotten_topics_data: Vec<ForgottenTopic> [7];
        rack_id: String [11];
    }
    ReplicaState {
        replica_id: i32 [] = -1;
        replica_epoch: i64 [] = -1;
    }
    FetchTopic {
        topic: String [4 to 12];
        topic_id: Uuid [13];
        partitions: Vec<FetchPartition> [];
    }
    FetchPartition {
        partition: i32 [];
        current_leader_epoch: i32 [9] = -1;
        fetch_offset: i64 [];
        last_fetched_epoch: i32 [12] = -1;
        log_start_offset: i64 [5] = -1;
        partition_max_bytes: i32 [];
        replica_directory_id: Uuid [tag 0 from 17];
        high_watermark: i64 [tag 1 from 18] = i64::MAX;
    }
    ForgottenTopic {
        topic: String [7 to 12];
        topic_id: Uuid [13];
        partitions: Vec<i32> [];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [7];
        session_id: i32 [7];
        responses: Vec<FetchableTopicResponse> [];
        node_endpoints: Vec<NodeEndpoint> [tag 0 from 16];
    }
    FetchableTopicResponse {
        topic: String [4 to 12];
        topic_id: Uuid [13];
        partitions: Vec<PartitionData> [];
    }
    PartitionData {
        partition_index: i32 [];
        error_code: i16 [];
        high_watermark: i64 [];
        last_stable_offset: i64 [] = -1;
        log_start_offset: i64 [5] = -1;
        diverging_epoch: EpochEndOffset [tag 0 from 12];
        current_leader: LeaderIdAndEpoch [tag 1 from 12];
        snapshot_id: SnapshotId [tag 2 from 12];
        aborted_transactions: Option<Vec<AbortedTransaction>> [];
        preferred_read_replica: i32 [11] = -1;
        records: Option<Records> [];
    }
    EpochEndOffset {
        epoch: i32 [] = -1;
        end_offset: i64 [] = -1;
    }
    LeaderIdAndEpoch {
        leader_id: i32 [] = -1;
        leader_epoch: i32 [] = -1;
    }
    SnapshotId {
        end_offset: i64 [] = -1;
        epoch: i32 [] = -1;
    }
    AbortedTransaction {
        producer_id: i64 [];
        first_offset: i64 [];
    }
    NodeEndpoint {
        node_id: i32 [];
        host: String [];
        port: i32 [];
        rack: Option<String> [];
    }
}

api! {
    list_offsets = 2, "ListOffsets", 1 to 11, flexible from 6;
    Request {
        replica_id: i32 [];
        isolation_level: i8 [2];
        topics: Vec<ListOffsetsTopic> [];
        timeout_ms: i32 [10];
    }
    ListOffsetsTopic {
        name: String [];
        partitions: Vec<ListOffsetsPartition> [];
    }
    ListOffsetsPartition {
        partition_index: i32 [];
        current_leader_epoch: i32 [4] = -1;
        timestamp: i64 [];
    }
    Response {
        throttle_time_ms: i32 [2];
        topics: Vec<ListOffsetsTopicResponse> [];
    }
    ListOffsetsTopicResponse {
        name: String [];
        partitions: Vec<ListOffsetsPartitionResponse> [];
    }
    ListOffsetsPartitionResponse {
        partition_index: i32 [];
        error_code: i16 [];
        timestamp: i64 [] = -1;
        offset: i64 [] = -1;
        leader_epoch: i32 [4] = -1;
    }
}

api! {
    offset_for_leader_epoch = 23, "OffsetForLeaderEpoch", 2 to 4, flexible from 4;
    Request {
        replica_id: i32 [3] = -2;
        topics: Vec<OffsetForLeaderTopic> [];
    }
    OffsetForLeaderTopic {
        topic: String [];
        partitions: Vec<OffsetForLeaderPartition> [];
    }
    OffsetForLeaderPartition {
        partition: i32 [];
        current_leader_epoch: i32 [] = -1;
        leader_epoch: i32 [];
    }
    Response {
        throttle_time_ms: i32 [];
        topics: Vec<OffsetForLeaderTopicResult> [];
    }
    OffsetForLeaderTopicResult {
        topic: String [];
        partitions: Vec<EpochEndOffset> [];
    }
    EpochEndOffset {
        error_code: i16 [];
        partition: i32 [];
        leader_epoch: i32 [] = -1;
        end_offset: i64 [] = -1;
    }
}

api! {
    init_producer_id = 22, "InitProducerId", 0 to 6, flexible from 2;
    Request {
        transactional_id: Option<String> [];
        transaction_timeout_ms: i32 [];
        producer_id: i64 [3] = -1;
        producer_epoch: i16 [3] = -1;
        enable_2pc: bool [6];
        keep_prepared_txn: bool [6];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [];
        producer_id: i64 [] = -1;
        producer_epoch: i16 [];
        ongoing_txn_producer_id: i64 [6] = -1;
        ongoing_txn_producer_epoch: i16 [6] = -1;
    }
}

api! {
    delete_records = 21, "DeleteRecords", 0 to 2, flexible from 2;
    Request {
        topics: Vec<DeleteRecordsTopic> [];
        timeout_ms: i32 [];
    }
    DeleteRecordsTopic {
        name: String [];
        partitions: Vec<DeleteRecordsPartition> [];
    }
    DeleteRecordsPartition {
        partition_index: i32 [];
        offset: i64 [];
    }
    Response {
        throttle_time_ms: i32 [];
        topics: Vec<DeleteRecordsTopicResult> [];
    }
    DeleteRecordsTopicResult {
        name: String [];
        partitions: Vec<DeleteRecordsPartitionResult> [];
    }
    DeleteRecordsPartitionResult {
        partition_index: i32 [];
        low_watermark: i64 [];
        error_code: i16 [];
    }
}

api! {
    describe_producers = 61, "DescribeProducers", 0 to 0, flexible from 0;
    Request {
        topics: Vec<TopicRequest> [];
    }
    TopicRequest {
        name: String [];
        partition_indexes: Vec<i32> [];
    }
    Response {
        throttle_time_ms: i32 [];
        topics: Vec<TopicResponse> [];
    }
    TopicResponse {
        name: String [];
        partitions: Vec<PartitionResponse> [];
    }
    PartitionResponse {
        partition_index: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
        active_producers: Vec<ProducerState> [];
    }
    ProducerState {
        producer_id: i64 [];
        producer_epoch: i32 [];
        last_sequence: i32 [] = -1;
        last_timestamp: i64 [] = -1;
        coordinator_epoch: i32 [];
        current_txn_start_offset: i64 [] = -1;
    }
}
