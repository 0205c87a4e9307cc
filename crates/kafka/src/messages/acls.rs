//! ACLs, SASL, SCRAM credentials and quotas.

use crate::wire::schema::api;

api! {
    describe_acls = 29, "DescribeAcls", 1 to 3, flexible from 2;
    Request {
        resource_type_filter: i8 [];
        resource_name_filter: Option<String> [];
        pattern_type_filter: i8 [] = 3;
        principal_filter: Option<String> [];
        host_filter: Option<String> [];
        operation: i8 [];
        permission_type: i8 [];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
        resources: Vec<DescribeAclsResource> [];
    }
    DescribeAclsResource {
        resource_type: i8 [];
        resource_name: String [];
        pattern_type: i8 [] = 3;
        acls: Vec<AclDescription> [];
    }
    AclDescription {
        principal: String [];
        host: String [];
        operation: i8 [];
        permission_type: i8 [];
    }
}

api! {
    create_acls = 30, "CreateAcls", 1 to 3, flexible from 2;
    Request {
        creations: Vec<AclCreation> [];
    }
    Response {
        throttle_time_ms: i32 [];
        results: Vec<AclCreationResult> [];
    }
    AclCreation {
        resource_type: i8 [];
        resource_name: String [];
        resource_pattern_type: i8 [] = 3;
        principal: String [];
        host: String [];
        operation: i8 [];
        permission_type: i8 [];
    }
    AclCreationResult {
        error_code: i16 [];
        error_message: Option<String> [];
    }
}

api! {
    delete_acls = 31, "DeleteAcls", 1 to 3, flexible from 2;
    Request {
        filters: Vec<DeleteAclsFilter> [];
    }
    Response {
        throttle_time_ms: i32 [];
        filter_results: Vec<DeleteAclsFilterResult> [];
    }
    DeleteAclsFilter {
        resource_type_filter: i8 [];
        resource_name_filter: Option<String> [];
        pattern_type_filter: i8 [] = 3;
        principal_filter: Option<String> [];
        host_filter: Option<String> [];
        operation: i8 [];
        permission_type: i8 [];
    }
    DeleteAclsFilterResult {
        error_code: i16 [];
        error_message: Option<String> [];
        matching_acls: Vec<DeleteAclsMatchingAcl> [];
    }
    DeleteAclsMatchingAcl {
        error_code: i16 [];
        error_message: Option<String> [];
        resource_type: i8 [];
        resource_name: String [];
        pattern_type: i8 [] = 3;
        principal: String [];
        host: String [];
        operation: i8 [];
        permission_type: i8 [];
    }
}

api! {
    sasl_handshake = 17, "SaslHandshake", 0 to 1;
    Request {
        mechanism: String [];
    }
    Response {
        error_code: i16 [];
        mechanisms: Vec<String> [];
    }
}

api! {
    sasl_authenticate = 36, "SaslAuthenticate", 0 to 2, flexible from 2;
    Request {
        auth_bytes: Bytes [];
    }
    Response {
        error_code: i16 [];
        error_message: Option<String> [];
        auth_bytes: Bytes [];
        session_lifetime_ms: i64 [1];
    }
}

api! {
    describe_user_scram_credentials = 50, "DescribeUserScramCredentials", 0 to 0, flexible from 0;
    Request {
        users: Option<Vec<UserName>> [];
    }
    UserName {
        name: String [];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
        results: Vec<DescribeUserScramCredentialsResult> [];
    }
    DescribeUserScramCredentialsResult {
        user: String [];
        error_code: i16 [];
        error_message: Option<String> [];
        credential_infos: Vec<CredentialInfo> [];
    }
    CredentialInfo {
        mechanism: i8 [];
        iterations: i32 [];
    }
}

api! {
    alter_user_scram_credentials = 51, "AlterUserScramCredentials", 0 to 0, flexible from 0;
    Request {
        deletions: Vec<ScramCredentialDeletion> [];
        upsertions: Vec<ScramCredentialUpsertion> [];
    }
    ScramCredentialDeletion {
        name: String [];
        mechanism: i8 [];
    }
    ScramCredentialUpsertion {
        name: String [];
        mechanism: i8 [];
        iterations: i32 [];
        salt: Bytes [];
        salted_password: Bytes [];
    }
    Response {
        throttle_time_ms: i32 [];
        results: Vec<AlterUserScramCredentialsResult> [];
    }
    AlterUserScramCredentialsResult {
        user: String [];
        error_code: i16 [];
        error_message: Option<String> [];
    }
}

api! {
    describe_client_quotas = 48, "DescribeClientQuotas", 0 to 1, flexible from 1;
    Request {
        components: Vec<ComponentData> [];
        strict: bool [];
    }
    ComponentData {
        entity_type: String [];
        match_type: i8 [];
        match_name: Option<String> [];
    }
    Response {
        throttle_time_ms: i32 [];
        error_code: i16 [];
        error_message: Option<String> [];
        entries: Option<Vec<EntryData>> [];
    }
    EntryData {
        entity: Vec<EntityData> [];
        values: Vec<ValueData> [];
    }
    EntityData {
        entity_type: String [];
        entity_name: Option<String> [];
    }
    ValueData {
        key: String [];
        value: f64 [];
    }
}

api! {
    alter_client_quotas = 49, "AlterClientQuotas", 0 to 1, flexible from 1;
    Request {
        entries: Vec<EntryData> [];
        validate_only: bool [];
    }
    EntryData {
        entity: Vec<EntityData> [];
        ops: Vec<OpData> [];
    }
    EntityData {
        entity_type: String [];
        entity_name: Option<String> [];
    }
    OpData {
        key: String [];
        value: f64 [];
        remove: bool [];
    }
    Response {
        throttle_time_ms: i32 [];
        entries: Vec<EntryResult> [];
    }
    EntryResult {
        error_code: i16 [];
        error_message: Option<String> [];
        entity: Vec<EntityData> [];
    }
}
