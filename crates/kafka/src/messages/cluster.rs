//! API versions, cluster metadata and coordinator discovery.

use crate::wire::schema::api;

api! {
    api_versions = 18, "ApiVersions", 0 to 4, flexible from 3;
    Request {
        client_software_name: String [3];
        client_software_version: String [3];
    }
    Response {
        error_code: i16 [];
        api_keys: Vec<ApiVersion> [];
        throttle_time_ms: i32 [1];
        supported_features: Vec<SupportedFeatureKey> [tag 0 from 3];
        finalized_features_epoch: i64 [tag 1 from 3] = -1;
        finalized_features: Vec<FinalizedFeatureKey> [tag 2 from 3];
        zk_migration_ready: bool [tag 3 from 3];
    }
    ApiVersion {
        api_key: i16 [];
        min_version: i16 [];
        max_version: i16 [];
    }
    SupportedFeatureKey {
        name: String [];
        min_version: i16 [];
        max_version: i16 [];
    }
    FinalizedFeatureKey {
        name: String [];
        max_version_level: i16 [];
        min_version_level: i16 [];
    }
}

api! {
    metadata = 3, "Metadata", 0 to 13, flexible from 9;
    Request {
        topics: Option<Vec<MetadataRequestTopic>> [];
        allow_auto_topic_creation: bool [4] = true;
        include_cluster_authorized_operations: bool [8 to 10];
        include_topic_authorized_operations: bool [8];
    }
    MetadataRequestTopic {
        topic_id: Uuid [10];
        name: Option<String> [];
    }
    Response {
        throttle_time_ms: i32 [3];
        brokers: Vec<MetadataResponseBroker> [];
        cluster_id: Option<String> [2];
        controller_id: i32 [1] = -1;
        topics: Vec<MetadataResponseTopic> [];
        cluster_authorized_operations: i32 [8 to 10] = i32::MIN;
        error_code: i16 [13];
    }
    MetadataResponseBroker {
        node_id: i32 [];
        host: String [];
        port: i32 [];
        rack: Option<String> [1];
    }
    MetadataResponseTopic {
        error_code: i16 [];
        name: Option<String> [];
        topic_id: Uuid [10];
        is_internal: bool [1];
        partitions: Vec<MetadataResponsePartition> [];
        topic_authorized_operations: i32 [8] = i32::MIN;
    }
    MetadataResponsePartition {
        error_code: i16 [];
        partition_index: i32 [];
        leader_id: i32 [];
        leader_epoch: i32 [7] = -1;
        replica_nodes: Vec<i32> [];
        isr_nodes: Vec<i32> [];
        offline_replicas: Vec<i32> [5];
    }
}

api! {
    describe_cluster = 60, "DescribeCluster", 0 to 2, flexible from 0;
    Request {
        include_cluster_authorized_operations: bool [];
        endpoint_type: i8 [1] = 1;
        include_fenced_brokers: bool [2];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
        endpoint_type: i8 [1] = 1;
        cluster_id: String [];
        controller_id: i32 [] = -1;
        brokers: Vec<DescribeClusterBroker> [];
        cluster_authorized_operations: i32 [] = i32::MIN;
    }
    DescribeClusterBroker {
        broker_id: i32 [];
        host: String [];
        port: i32 [];
        rack: Option<String> [];
        is_fenced: bool [2];
    }
}

api! {
    describe_topic_partitions = 75, "DescribeTopicPartitions", 0 to 0, flexible from 0;
    Request {
        topics: Vec<TopicRequest> [];
        response_partition_limit: i32 [] = 2000;
        cursor: Option<Cursor> [];
    }
    TopicRequest {
        name: String [];
    }
    Cursor {
        topic_name: String [];
        partition_index: i32 [];
    }
    Response {
        throttle_time_ms: i32 [];
        topics: Vec<DescribeTopicPartitionsResponseTopic> [];
        next_cursor: Option<Cursor> [];
    }
    DescribeTopicPartitionsResponseTopic {
        error_code: i16 [];
        name: Option<String> [];
        topic_id: Uuid [];
        is_internal: bool [];
        partitions: Vec<DescribeTopicPartitionsResponsePartition> [];
        topic_authorized_operations: i32 [] = i32::MIN;
    }
    DescribeTopicPartitionsResponsePartition {
        error_code: i16 [];
        partition_index: i32 [];
        leader_id: i32 [];
        leader_epoch: i32 [] = -1;
        replica_nodes: Vec<i32> [];
        isr_nodes: Vec<i32> [];
        eligible_leader_replicas: Option<Vec<i32>> [];
        last_known_elr: Option<Vec<i32>> [];
        offline_replicas: Vec<i32> [];
    }
}

api! {
    find_coordinator = 10, "FindCoordinator", 0 to 6, flexible from 3;
    Request {
        key: String [0 to 3];
        key_type: i8 [1];
        coordinator_keys: Vec<String> [4];
    }
    Response {
        throttle_time_ms: i32 [1];
        error_code: i16 [0 to 3];
        error_message: Option<String> [1 to 3];
        node_id: i32 [0 to 3];
        host: String [0 to 3];
        port: i32 [0 to 3];
        coordinators: Vec<Coordinator> [4];
    }
    Coordinator {
        key: String [];
        node_id: i32 [];
        host: String [];
        port: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
    }
}
