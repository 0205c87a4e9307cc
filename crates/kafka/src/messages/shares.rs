//! Messages for share groups.

use crate::wire::schema::api;

api! {
    share_group_heartbeat = 76, "ShareGroupHeartbeat", 1 to 1, flexible from 0;
    Request {
        group_id: String [];
        member_id: String [];
        member_epoch: i32 [];
        rack_id: Option<String> [];
        subscribed_topic_names: Option<Vec<String>> [];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
        member_id: Option<String> [];
        member_epoch: i32 [];
        heartbeat_interval_ms: i32 [];
        assignment: Option<Assignment> [];
    }
    Assignment {
        topic_partitions: Vec<TopicPartitions> [];
    }
    TopicPartitions {
        topic_id: Uuid [];
        partitions: Vec<i32> [];
    }
}

api! {
    share_group_describe = 77, "ShareGroupDescribe", 1 to 1, flexible from 0;
    Request {
        group_ids: Vec<String> [];
        include_authorized_operations: bool [];
    }
    Response {
        throttle_time_ms: i32 [];
        groups: Vec<DescribedGroup> [];
    }
    DescribedGroup {
        error_code: i16 [];
        error_message: Option<String> [];
        group_id: String [];
        group_state: String [];
        group_epoch: i32 [];
        assignment_epoch: i32 [];
        assignor_name: String [];
        members: Vec<Member> [];
        authorized_operations: i32 [] = i32::MIN;
    }
    Member {
        member_id: String [];
        rack_id: Option<String> [];
        member_epoch: i32 [];
        client_id: String [];
        client_host: String [];
        subscribed_topic_names: Vec<String> [];
        assignment: Assignment [];
    }
    Assignment {
        topic_partitions: Vec<TopicPartitions> [];
    }
    TopicPartitions {
        topic_id: Uuid [];
        topic_name: String [];
        partitions: Vec<i32> [];
    }
}

api! {
    share_fetch = 78, "ShareFetch", 1 to 2, flexible from 0;
    Request {
        group_id: Option<String> [];
        member_id: Option<String> [];
        share_session_epoch: i32 [];
        max_wait_ms: i32 [];
        min_bytes: i32 [];
        max_bytes: i32 [] = i32::MAX;
        max_records: i32 [];
        batch_size: i32 [];
        share_acquire_mode: i8 [2];
        is_renew_ack: bool [2];
        topics: Vec<crate::messages::share_acknowledge::AcknowledgeTopic> [];
        forgotten_topics_data: Vec<ForgottenTopic> [];
    }
    ForgottenTopic {
        topic_id: Uuid [];
        partitions: Vec<i32> [];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
        acquisition_lock_timeout_ms: i32 [];
        responses: Vec<ShareFetchableTopicResponse> [];
        node_endpoints: Vec<crate::messages::share_acknowledge::NodeEndpoint> [];
    }
    ShareFetchableTopicResponse {
        topic_id: Uuid [];
        partitions: Vec<PartitionData> [];
    }
    PartitionData {
        partition_index: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
        acknowledge_error_code: i16 [];
        acknowledge_error_message: Option<String> [];
        current_leader: crate::messages::share_acknowledge::LeaderIdAndEpoch [];
        records: Records [];
        acquired_records: Vec<AcquiredRecords> [];
    }
    AcquiredRecords {
        first_offset: i64 [];
        last_offset: i64 [];
        delivery_count: i16 [];
    }
}

api! {
    share_acknowledge = 79, "ShareAcknowledge", 1 to 2, flexible from 0;
    Request {
        group_id: Option<String> [];
        member_id: Option<String> [];
        share_session_epoch: i32 [];
        is_renew_ack: bool [2];
        topics: Vec<AcknowledgeTopic> [];
    }
    AcknowledgeTopic {
        topic_id: Uuid [];
        partitions: Vec<AcknowledgePartition> [];
    }
    AcknowledgePartition {
        partition_index: i32 [];
        acknowledgement_batches: Vec<AcknowledgementBatch> [];
    }
    AcknowledgementBatch {
        first_offset: i64 [];
        last_offset: i64 [];
        acknowledge_types: Vec<i8> [];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
        acquisition_lock_timeout_ms: i32 [2];
        responses: Vec<ShareAcknowledgeTopicResponse> [];
        node_endpoints: Vec<NodeEndpoint> [];
    }
    ShareAcknowledgeTopicResponse {
        topic_id: Uuid [];
        partitions: Vec<PartitionData> [];
    }
    PartitionData {
        partition_index: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
        current_leader: LeaderIdAndEpoch [];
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
    describe_share_group_offsets = 90, "DescribeShareGroupOffsets", 0 to 1, flexible from 0;
    Request {
        groups: Vec<RequestGroup> [];
    }
    RequestGroup {
        group_id: String [];
        topics: Option<Vec<RequestTopic>> [];
    }
    RequestTopic {
        topic_name: String [];
        partitions: Vec<i32> [];
    }
    Response {
        throttle_time_ms: i32 [];
        groups: Vec<ResponseGroup> [];
    }
    ResponseGroup {
        group_id: String [];
        topics: Vec<ResponseTopic> [];
        error_code: i16 [];
        error_message: Option<String> [];
    }
    ResponseTopic {
        topic_name: String [];
        topic_id: Uuid [];
        partitions: Vec<ResponsePartition> [];
    }
    ResponsePartition {
        partition_index: i32 [];
        start_offset: i64 [] = -1;
        leader_epoch: i32 [];
        lag: i64 [1] = -1;
        error_code: i16 [];
        error_message: Option<String> [];
    }
}

api! {
    alter_share_group_offsets = 91, "AlterShareGroupOffsets", 0 to 0, flexible from 0;
    Request {
        group_id: String [];
        topics: Vec<RequestTopic> [];
    }
    RequestTopic {
        topic_name: String [];
        partitions: Vec<RequestPartition> [];
    }
    RequestPartition {
        partition_index: i32 [];
        start_offset: i64 [];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
        responses: Vec<ResponseTopic> [];
    }
    ResponseTopic {
        topic_name: String [];
        topic_id: Uuid [];
        partitions: Vec<ResponsePartition> [];
    }
    ResponsePartition {
        partition_index: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
    }
}

api! {
    delete_share_group_offsets = 92, "DeleteShareGroupOffsets", 0 to 0, flexible from 0;
    Request {
        group_id: String [];
        topics: Vec<RequestTopic> [];
    }
    RequestTopic {
        topic_name: String [];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
        responses: Vec<ResponseTopic> [];
    }
    ResponseTopic {
        topic_name: String [];
        topic_id: Uuid [];
        error_code: i16 [];
        error_message: Option<String> [];
    }
}
