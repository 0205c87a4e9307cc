//! Messages for both consumer group protocols and for committed offsets.

use crate::wire::schema::api;

api! {
    join_group = 11, "JoinGroup", 0 to 9, flexible from 6;
    Request {
        group_id: String [];
        session_timeout_ms: i32 [];
        rebalance_timeout_ms: i32 [1] = -1;
        member_id: String [];
        group_instance_id: Option<String> [5];
        protocol_type: String [];
        protocols: Vec<JoinGroupRequestProtocol> [];
        reason: Option<String> [8];
    }
    JoinGroupRequestProtocol {
        name: String [];
        metadata: Bytes [];
    }
    Response {
        throttle_time_ms: i32 [2];
        error_code: i16 [];
        generation_id: i32 [] = -1;
        protocol_type: Option<String> [7];
        protocol_name: Option<String> [];
        leader: String [];
        skip_assignment: bool [9];
        member_id: String [];
        members: Vec<JoinGroupResponseMember> [];
    }
    JoinGroupResponseMember {
        member_id: String [];
        group_instance_id: Option<String> [5];
        metadata: Bytes [];
    }
}

api! {
    sync_group = 14, "SyncGroup", 0 to 5, flexible from 4;
    Request {
        group_id: String [];
        generation_id: i32 [];
        member_id: String [];
        group_instance_id: Option<String> [3];
        protocol_type: Option<String> [5];
        protocol_name: Option<String> [5];
        assignments: Vec<SyncGroupRequestAssignment> [];
    }
    SyncGroupRequestAssignment {
        member_id: String [];
        assignment: Bytes [];
    }
    Response {
        throttle_time_ms: i32 [1];
        error_code: i16 [];
        protocol_type: Option<String> [5];
        protocol_name: Option<String> [5];
        assignment: Bytes [];
    }
}

api! {
    heartbeat = 12, "Heartbeat", 0 to 4, flexible from 4;
    Request {
        group_id: String [];
        generation_id: i32 [];
        member_id: String [];
        group_instance_id: Option<String> [3];
    }
    Response {
        throttle_time_ms: i32 [1];
        error_code: i16 [];
    }
}

api! {
    leave_group = 13, "LeaveGroup", 0 to 5, flexible from 4;
    Request {
        group_id: String [];
        member_id: String [0 to 2];
        members: Vec<MemberIdentity> [3];
    }
    MemberIdentity {
        member_id: String [];
        group_instance_id: Option<String> [];
        reason: Option<String> [5];
    }
    Response {
        throttle_time_ms: i32 [1];
        error_code: i16 [];
        members: Vec<MemberResponse> [3];
    }
    MemberResponse {
        member_id: String [];
        group_instance_id: Option<String> [];
        error_code: i16 [];
    }
}

api! {
    consumer_group_heartbeat = 68, "ConsumerGroupHeartbeat", 0 to 1, flexible from 0;
    Request {
        group_id: String [];
        member_id: String [];
        member_epoch: i32 [];
        instance_id: Option<String> [];
        rack_id: Option<String> [];
        rebalance_timeout_ms: i32 [] = -1;
        subscribed_topic_names: Option<Vec<String>> [];
        subscribed_topic_regex: Option<String> [1];
        server_assignor: Option<String> [];
        topic_partitions: Option<Vec<TopicPartitions>> [];
    }
    TopicPartitions {
        topic_id: Uuid [];
        partitions: Vec<i32> [];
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
}

api! {
    offset_commit = 8, "OffsetCommit", 2 to 10, flexible from 8;
    Request {
        group_id: String [];
        generation_id_or_member_epoch: i32 [] = -1;
        member_id: String [];
        group_instance_id: Option<String> [7];
        retention_time_ms: i64 [2 to 4] = -1;
        topics: Vec<OffsetCommitRequestTopic> [];
    }
    OffsetCommitRequestTopic {
        name: String [2 to 9];
        topic_id: Uuid [10];
        partitions: Vec<OffsetCommitRequestPartition> [];
    }
    OffsetCommitRequestPartition {
        partition_index: i32 [];
        committed_offset: i64 [];
        committed_leader_epoch: i32 [6] = -1;
        committed_metadata: Option<String> [];
    }
    Response {
        throttle_time_ms: i32 [3];
        topics: Vec<OffsetCommitResponseTopic> [];
    }
    OffsetCommitResponseTopic {
        name: String [2 to 9];
        topic_id: Uuid [10];
        partitions: Vec<OffsetCommitResponsePartition> [];
    }
    OffsetCommitResponsePartition {
        partition_index: i32 [];
        error_code: i16 [];
    }
}

api! {
    offset_fetch = 9, "OffsetFetch", 1 to 10, flexible from 6;
    Request {
        group_id: String [1 to 7];
        topics: Option<Vec<OffsetFetchRequestTopic>> [1 to 7];
        groups: Vec<OffsetFetchRequestGroup> [8];
        require_stable: bool [7];
    }
    OffsetFetchRequestTopic {
        name: String [];
        partition_indexes: Vec<i32> [];
    }
    OffsetFetchRequestGroup {
        group_id: String [];
        member_id: Option<String> [9];
        member_epoch: i32 [9] = -1;
        topics: Option<Vec<OffsetFetchRequestTopics>> [];
    }
    OffsetFetchRequestTopics {
        name: String [8 to 9];
        topic_id: Uuid [10];
        partition_indexes: Vec<i32> [];
    }
    Response {
        throttle_time_ms: i32 [3];
        topics: Vec<OffsetFetchResponseTopic> [1 to 7];
        error_code: i16 [2 to 7];
        groups: Vec<OffsetFetchResponseGroup> [8];
    }
    OffsetFetchResponseTopic {
        name: String [];
        partitions: Vec<OffsetFetchResponsePartition> [];
    }
    OffsetFetchResponsePartition {
        partition_index: i32 [];
        committed_offset: i64 [];
        committed_leader_epoch: i32 [5] = -1;
        metadata: Option<String> [];
        error_code: i16 [];
    }
    OffsetFetchResponseGroup {
        group_id: String [];
        topics: Vec<OffsetFetchResponseTopics> [];
        error_code: i16 [];
    }
    OffsetFetchResponseTopics {
        name: String [8 to 9];
        topic_id: Uuid [10];
        partitions: Vec<OffsetFetchResponsePartitions> [];
    }
    OffsetFetchResponsePartitions {
        partition_index: i32 [];
        committed_offset: i64 [];
        committed_leader_epoch: i32 [] = -1;
        metadata: Option<String> [];
        error_code: i16 [];
    }
}

api! {
    offset_delete = 47, "OffsetDelete", 0 to 0;
    Request {
        group_id: String [];
        topics: Vec<OffsetDeleteRequestTopic> [];
    }
    OffsetDeleteRequestTopic {
        name: String [];
        partitions: Vec<OffsetDeleteRequestPartition> [];
    }
    OffsetDeleteRequestPartition {
        partition_index: i32 [];
    }
    Response {
        error_code: i16 [];
        throttle_time_ms: i32 [];
        topics: Vec<OffsetDeleteResponseTopic> [];
    }
    OffsetDeleteResponseTopic {
        name: String [];
        partitions: Vec<OffsetDeleteResponsePartition> [];
    }
    OffsetDeleteResponsePartition {
        partition_index: i32 [];
        error_code: i16 [];
    }
}

api! {
    list_groups = 16, "ListGroups", 0 to 5, flexible from 3;
    Request {
        states_filter: Vec<String> [4];
        types_filter: Vec<String> [5];
    }
    Response {
        throttle_time_ms: i32 [1];
        error_code: i16 [];
        groups: Vec<ListedGroup> [];
    }
    ListedGroup {
        group_id: String [];
        protocol_type: String [];
        group_state: String [4];
        group_type: String [5];
    }
}

api! {
    describe_groups = 15, "DescribeGroups", 0 to 6, flexible from 5;
    Request {
        groups: Vec<String> [];
        include_authorized_operations: bool [3];
    }
    Response {
        throttle_time_ms: i32 [1];
        groups: Vec<DescribedGroup> [];
    }
    DescribedGroup {
        error_code: i16 [];
        error_message: Option<String> [6];
        group_id: String [];
        group_state: String [];
        protocol_type: String [];
        protocol_data: String [];
        members: Vec<DescribedGroupMember> [];
        authorized_operations: i32 [3] = i32::MIN;
    }
    DescribedGroupMember {
        member_id: String [];
        group_instance_id: Option<String> [4];
        client_id: String [];
        client_host: String [];
        member_metadata: Bytes [];
        member_assignment: Bytes [];
    }
}

api! {
    consumer_group_describe = 69, "ConsumerGroupDescribe", 0 to 1, flexible from 0;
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
        instance_id: Option<String> [];
        rack_id: Option<String> [];
        member_epoch: i32 [];
        client_id: String [];
        client_host: String [];
        subscribed_topic_names: Vec<String> [];
        subscribed_topic_regex: Option<String> [];
        assignment: Assignment [];
        target_assignment: Assignment [];
        member_type: i8 [1] = -1;
    }
    TopicPartitions {
        topic_id: Uuid [];
        topic_name: String [];
        partitions: Vec<i32> [];
    }
    Assignment {
        topic_partitions: Vec<TopicPartitions> [];
    }
}

api! {
    delete_groups = 42, "DeleteGroups", 0 to 2, flexible from 2;
    Request {
        groups_names: Vec<String> [];
    }
    Response {
        throttle_time_ms: i32 [];
        results: Vec<DeletableGroupResult> [];
    }
    DeletableGroupResult {
        group_id: String [];
        error_code: i16 [];
    }
}
