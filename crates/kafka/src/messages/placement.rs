//! Log directories, reassignments, elections and the metadata quorum.

use crate::wire::schema::api;

api! {
    describe_log_dirs = 35, "DescribeLogDirs", 1 to 5, flexible from 2;
    Request {
        topics: Option<Vec<DescribableLogDirTopic>> [];
    }
    DescribableLogDirTopic {
        topic: String [];
        partitions: Vec<i32> [];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [3];
        results: Vec<DescribeLogDirsResult> [];
    }
    DescribeLogDirsResult {
        error_code: i16 [];
        log_dir: String [];
        topics: Vec<DescribeLogDirsTopic> [];
        total_bytes: i64 [4] = -1;
        usable_bytes: i64 [4] = -1;
        is_cordoned: bool [5];
    }
    DescribeLogDirsTopic {
        name: String [];
        partitions: Vec<DescribeLogDirsPartition> [];
    }
    DescribeLogDirsPartition {
        partition_index: i32 [];
        partition_size: i64 [];
        offset_lag: i64 [];
        is_future_key: bool [];
    }
}

api! {
    alter_replica_log_dirs = 34, "AlterReplicaLogDirs", 1 to 2, flexible from 2;
    Request {
        dirs: Vec<AlterReplicaLogDir> [];
    }
    AlterReplicaLogDir {
        path: String [];
        topics: Vec<AlterReplicaLogDirTopic> [];
    }
    AlterReplicaLogDirTopic {
        name: String [];
        partitions: Vec<i32> [];
    }
    Response {
        throttle_time_ms: i32 [];
        results: Vec<AlterReplicaLogDirTopicResult> [];
    }
    AlterReplicaLogDirTopicResult {
        topic_name: String [];
        partitions: Vec<AlterReplicaLogDirPartitionResult> [];
    }
    AlterReplicaLogDirPartitionResult {
        partition_index: i32 [];
        error_code: i16 [];
    }
}

api! {
    alter_partition_reassignments = 45, "AlterPartitionReassignments", 0 to 1, flexible from 0;
    Request {
        timeout_ms: i32 [] = 60000;
        allow_replication_factor_change: bool [1] = true;
        topics: Vec<ReassignableTopic> [];
    }
    ReassignableTopic {
        name: String [];
        partitions: Vec<ReassignablePartition> [];
    }
    ReassignablePartition {
        partition_index: i32 [];
        replicas: Option<Vec<i32>> [];
    }
    Response {
        throttle_time_ms: i32 [];
        allow_replication_factor_change: bool [1] = true;
        error_code: i16 [];
        error_message: Option<String> [];
        responses: Vec<ReassignableTopicResponse> [];
    }
    ReassignableTopicResponse {
        name: String [];
        partitions: Vec<ReassignablePartitionResponse> [];
    }
    ReassignablePartitionResponse {
        partition_index: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
    }
}

api! {
    list_partition_reassignments = 46, "ListPartitionReassignments", 0 to 0, flexible from 0;
    Request {
        timeout_ms: i32 [] = 60000;
        topics: Option<Vec<ListPartitionReassignmentsTopics>> [];
    }
    ListPartitionReassignmentsTopics {
        name: String [];
        partition_indexes: Vec<i32> [];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
        topics: Vec<OngoingTopicReassignment> [];
    }
    OngoingTopicReassignment {
        name: String [];
        partitions: Vec<OngoingPartitionReassignment> [];
    }
    OngoingPartitionReassignment {
        partition_index: i32 [];
        replicas: Vec<i32> [];
        adding_replicas: Vec<i32> [];
        removing_replicas: Vec<i32> [];
    }
}

api! {
    elect_leaders = 43, "ElectLeaders", 0 to 2, flexible from 2;
    Request {
        election_type: i8 [1];
        topic_partitions: Option<Vec<TopicPartitions>> [];
        timeout_ms: i32 [] = 60000;
    }
    TopicPartitions {
        topic: String [];
        partitions: Vec<i32> [];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [1];
        replica_election_results: Vec<ReplicaElectionResult> [];
    }
    ReplicaElectionResult {
        topic: String [];
        partition_result: Vec<PartitionResult> [];
    }
    PartitionResult {
        partition_id: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
    }
}

api! {
    describe_quorum = 55, "DescribeQuorum", 0 to 2, flexible from 0;
    Request {
        topics: Vec<TopicData> [];
    }
    TopicData {
        topic_name: String [];
        partitions: Vec<PartitionData> [];
    }
    PartitionData {
        partition_index: i32 [];
    }
    Response {
        error_code: i16 [];
        error_message: Option<String> [2];
        topics: Vec<QuorumTopic> [];
        nodes: Vec<Node> [2];
    }
    QuorumTopic {
        topic_name: String [];
        partitions: Vec<QuorumPartition> [];
    }
    QuorumPartition {
        partition_index: i32 [];
        error_code: i16 [];
        error_message: Option<String> [2];
        leader_id: i32 [];
        leader_epoch: i32 [];
        high_watermark: i64 [];
        current_voters: Vec<ReplicaState> [];
        observers: Vec<ReplicaState> [];
    }
    Node {
        node_id: i32 [];
        listeners: Vec<Listener> [];
    }
    Listener {
        name: String [];
        host: String [];
        port: u16 [];
    }
    ReplicaState {
        replica_id: i32 [];
        replica_directory_id: Uuid [2];
        log_end_offset: i64 [];
        last_fetch_timestamp: i64 [1] = -1;
        last_caught_up_timestamp: i64 [1] = -1;
    }
}
