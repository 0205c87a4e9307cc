//! Authentication, authorization and quotas over the Kafka protocol.

use std::time::Duration;

use timberline_broker::BrokerConfig;
use timberline_broker::config::AccessMode;
use timberline_client::v1::{Acl, AclOperation, AclResource, Quota};
use timberline_client::{Admin, ClientOptions};
use timberline_kafka::Code;
use timberline_kafka::messages::{
    alter_client_quotas, alter_user_scram_credentials, consumer_group_heartbeat, delete_topics,
    describe_acls, describe_topic_partitions, leave_group, list_groups, metadata, offset_fetch,
    sasl_authenticate, sasl_handshake,
};
use timberline_login::{Mechanism, ScramClient};

use super::Client;
use super::client::from_offsets;
use crate::e2e::support::TestBroker;

fn enforce(config: &mut BrokerConfig) {
    config.access.mode = AccessMode::Enforce;
    config.access.super_users.0 = vec!["root".to_owned()];
}

/// A broker with topics `orders` and `secret`; ann may read `orders` in group `g`, eve nothing, and
/// root everything.
async fn secured() -> TestBroker {
    let mut broker = TestBroker::start().await;
    let address = broker.broker().grpc_addr().to_string();
    let client = timberline_client::Client::connect(ClientOptions::default().bootstrap([address]));
    let admin: Admin = client.await.unwrap().admin().preparing_access(true);
    for topic in ["orders", "secret"] {
        let new = timberline_client::NewTopic::new(topic, 1);
        admin.create_topic(new).await.unwrap();
    }
    for user in ["root", "ann", "eve"] {
        admin.set_password(user, "pencil").await.unwrap();
    }
    let acls = [
        Acl::allow("ann", AclOperation::Read, AclResource::Topic, "orders"),
        Acl::allow("ann", AclOperation::Read, AclResource::Group, "g"),
    ];
    admin.alter_acls(&acls, &[]).await.unwrap();
    drop(admin);
    broker.restart_with(enforce).await;
    broker
}

async fn send_sasl(client: &mut Client, message: String) -> sasl_authenticate::Response {
    let request = sasl_authenticate::Request {
        auth_bytes: message.into(),
    };
    client.call(&request, 2).await
}

async fn try_log_in(
    broker: &TestBroker,
    mechanism: Mechanism,
    user: &str,
    password: &str,
) -> Result<Client, i16> {
    let mut client = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    let request = sasl_handshake::Request {
        mechanism: mechanism.name().to_owned(),
    };
    assert_eq!(client.call(&request, 1).await.error_code, 0);
    let mut prover = ScramClient::new(mechanism, user, password);
    let message = send_sasl(&mut client, prover.first()).await;
    let client_final = prover.respond(&message.auth_bytes).unwrap();
    let last = send_sasl(&mut client, client_final).await;
    if last.error_code != 0 {
        return Err(last.error_code);
    }
    prover.check(&last.auth_bytes).unwrap();
    Ok(client)
}

async fn log_in(broker: &TestBroker, user: &str) -> Client {
    let logged_in = try_log_in(broker, Mechanism::Sha256, user, "pencil").await;
    logged_in.unwrap_or_else(|code| panic!("{user}: {code}"))
}

fn heartbeat_request(
    member: &str,
    epoch: i32,
    topics: &[&str],
) -> consumer_group_heartbeat::Request {
    consumer_group_heartbeat::Request {
        group_id: "g".to_owned(),
        member_id: member.to_owned(),
        member_epoch: epoch,
        rebalance_timeout_ms: 10_000,
        subscribed_topic_names: Some(topics.iter().map(|entry| (*entry).to_owned()).collect()),
        topic_partitions: Some(Vec::new()),
        ..consumer_group_heartbeat::Request::default()
    }
}

/// After SaslHandshake version 0, clients send tokens without request headers.
#[tokio::test]
async fn old_clients_authenticate_with_raw_tokens() {
    let broker = secured().await;
    let mechanism = Mechanism::Sha256;
    for (password, fits) in [("pencil", true), ("pen", false)] {
        let mut client = Client::connect(broker.broker().kafka_addr().unwrap()).await;
        let request = sasl_handshake::Request {
            mechanism: mechanism.name().to_owned(),
        };
        assert_eq!(client.call(&request, 0).await.error_code, 0);
        let mut prover = ScramClient::new(mechanism, "ann", password);
        client.send_raw(&prover.first()).await;
        let message = client.frame().await.unwrap();
        client.send_raw(&prover.respond(&message).unwrap()).await;
        match client.frame().await {
            Some(last) if fits => prover.check(&last).unwrap(),
            last => {
                assert!(last.is_none() && !fits);
                continue;
            }
        }
        assert_eq!(client.topic("orders").await.error_code, 0);
    }
}

#[tokio::test]
async fn requests_require_authentication() {
    let broker = secured().await;
    let address = broker.broker().kafka_addr().unwrap();
    let mut stranger = Client::connect(address).await;
    stranger.send(&metadata::Request::default(), 9).await;
    assert!(stranger.frame().await.is_none());
    for (user, password) in [("ann", "pen"), ("nobody", "pencil")] {
        for mechanism in Mechanism::ALL {
            let rejected = try_log_in(&broker, mechanism, user, password).await;
            let expected = Code::SaslAuthenticationFailed.number();
            assert_eq!(rejected.err(), Some(expected), "{user}");
        }
    }
    // PLAIN is rejected without TLS.
    let mut plain = Client::connect(address).await;
    let request = sasl_handshake::Request {
        mechanism: "PLAIN".to_owned(),
    };
    assert_eq!(plain.call(&request, 1).await.error_code, 0);
    let response = send_sasl(&mut plain, "\0ann\0pencil".to_owned()).await;
    assert!(response.error_message.unwrap().contains("over TLS only"));
    // A SCRAM message without a handshake is rejected too.
    let response = send_sasl(&mut plain, "n,,n=ann,r=x".to_owned()).await;
    assert_eq!(response.error_code, Code::IllegalSaslState.number());
    for mechanism in Mechanism::ALL {
        let mut ann = try_log_in(&broker, mechanism, "ann", "pencil")
            .await
            .unwrap_or_else(|code| panic!("{code}"));
        let response = ann.call(&metadata::Request::default(), 9).await;
        assert_eq!(response.topics.len(), 1);
    }
}

#[tokio::test]
async fn responses_contain_only_authorized_resources() {
    let broker = secured().await;
    let mut ann = log_in(&broker, "ann").await;
    let all = metadata::Request {
        topics: None,
        ..metadata::Request::default()
    };
    let response = ann.call(&all, 12).await;
    let names: Vec<_> = response
        .topics
        .into_iter()
        .filter_map(|entry| entry.name)
        .collect();
    assert_eq!(names, ["orders"]);
    let rejected = Code::TopicAuthorizationFailed.number();
    // Existing and missing topics give the same error.
    for name in ["secret", "nothing"] {
        let response = ann.topic(name).await;
        assert_eq!(
            (response.error_code, response.partitions.len()),
            (rejected, 0)
        );
        assert!(response.topic_id.is_nil());
        let message = describe_topic_partitions::Request {
            topics: vec![describe_topic_partitions::TopicRequest {
                name: name.to_owned(),
            }],
            response_partition_limit: 10,
            ..describe_topic_partitions::Request::default()
        };
        let response = ann.call(&message, 0).await;
        assert_eq!(response.topics[0].error_code, rejected);
        let message = delete_topics::Request {
            topics: vec![delete_topics::DeleteTopicState {
                name: Some(name.to_owned()),
                ..Default::default()
            }],
            ..delete_topics::Request::default()
        };
        let response = &ann.call(&message, 6).await.responses[0];
        assert_eq!(response.error_code, rejected);
        assert!(response.topic_id.is_nil());
        let message = offset_fetch::Request {
            groups: vec![offset_fetch::OffsetFetchRequestGroup {
                group_id: "g".to_owned(),
                topics: Some(vec![offset_fetch::OffsetFetchRequestTopics {
                    name: name.to_owned(),
                    partition_indexes: vec![0],
                    ..Default::default()
                }]),
                ..Default::default()
            }],
            ..offset_fetch::Request::default()
        };
        let response = ann.call(&message, 9).await;
        assert_eq!(
            response.groups[0].topics[0].partitions[0].error_code, rejected,
            "{name}"
        );
    }
    let mut eve = log_in(&broker, "eve").await;
    let response = eve.call(&list_groups::Request::default(), 4).await;
    assert_eq!((response.error_code, response.groups.len()), (0, 0));
    let response = eve.call(&describe_acls::Request::default(), 3).await;
    assert_eq!(
        response.error_code,
        Code::ClusterAuthorizationFailed.number()
    );
}

#[tokio::test]
async fn membership_requires_permission_on_the_group() {
    let broker = secured().await;
    let (mut ann, mut eve) = (log_in(&broker, "ann").await, log_in(&broker, "eve").await);
    let rejected = Code::GroupAuthorizationFailed.number();
    let joined = loop {
        let joined = ann
            .call(&heartbeat_request("ann-1", 0, &["orders"]), 1)
            .await;
        if joined.error_code != Code::NotCoordinator.number() {
            break joined;
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    };
    assert_eq!(joined.error_code, 0, "{:?}", joined.error_message);
    let epoch = joined.member_epoch;
    for request in [
        heartbeat_request("ann-1", epoch, &["secret"]),
        heartbeat_request("ann-1", -1, &[]),
    ] {
        assert_eq!(eve.call(&request, 1).await.error_code, rejected);
    }
    let leave = leave_group::Request {
        group_id: "g".to_owned(),
        members: vec![leave_group::MemberIdentity {
            member_id: "ann-1".to_owned(),
            ..Default::default()
        }],
        ..leave_group::Request::default()
    };
    assert_eq!(eve.call(&leave, 5).await.error_code, rejected);
    let continued = ann
        .call(&heartbeat_request("ann-1", epoch, &["orders"]), 1)
        .await;
    assert_eq!(continued.error_code, 0, "{:?}", continued.error_message);
    // Subscribing to unreadable topics is denied, by name or by pattern.
    let topic = Code::TopicAuthorizationFailed.number();
    let changed = ann
        .call(&heartbeat_request("ann-1", epoch, &["secret"]), 1)
        .await;
    assert_eq!(changed.error_code, topic);
    let mut pattern = heartbeat_request("ann-2", 0, &[]);
    pattern.subscribed_topic_names = None;
    pattern.subscribed_topic_regex = Some(".*".to_owned());
    assert_eq!(ann.call(&pattern, 1).await.error_code, topic);
}

#[tokio::test]
async fn a_connection_outlasts_its_password_but_not_its_user() {
    let broker = secured().await;
    let (mut ann, mut root) = (log_in(&broker, "ann").await, log_in(&broker, "root").await);
    let mut waiting = log_in(&broker, "ann").await;
    let set = |key| alter_user_scram_credentials::Request {
        upsertions: vec![alter_user_scram_credentials::ScramCredentialUpsertion {
            name: "ann".to_owned(),
            mechanism: 1,
            iterations: 4096,
            salt: vec![7; 16].into(),
            salted_password: vec![key; 32].into(),
        }],
        ..Default::default()
    };
    let delete = |mechanism| alter_user_scram_credentials::Request {
        deletions: vec![alter_user_scram_credentials::ScramCredentialDeletion {
            name: "ann".to_owned(),
            mechanism,
        }],
        ..Default::default()
    };
    for change in [delete(2), set(1)] {
        assert_eq!(root.call(&change, 0).await.results[0].error_code, 0);
    }
    assert_eq!(ann.topic("orders").await.error_code, 0);
    let mut fetch = from_offsets("orders", &[(0, 0)]);
    (fetch.max_wait_ms, fetch.min_bytes) = (3_000, 1);
    waiting.send(&fetch, 12).await;
    for change in [delete(1), set(2)] {
        assert_eq!(root.call(&change, 0).await.results[0].error_code, 0);
    }
    ann.send(&metadata::Request::default(), 9).await;
    assert_eq!(ann.frame().await, None);
    assert_eq!(waiting.frame().await, None);
}

#[tokio::test]
async fn kafkas_tools_change_a_password() {
    let broker = secured().await;
    let change = |iterations| alter_user_scram_credentials::Request {
        upsertions: vec![alter_user_scram_credentials::ScramCredentialUpsertion {
            name: "ann".to_owned(),
            mechanism: 1,
            iterations,
            salt: vec![7; 16].into(),
            salted_password: vec![1; 32].into(),
        }],
        ..Default::default()
    };
    let mut eve = log_in(&broker, "eve").await;
    let response = eve.call(&change(4096), 0).await;
    assert_eq!(
        response.results[0].error_code,
        Code::ClusterAuthorizationFailed.number()
    );
    let mut root = log_in(&broker, "root").await;
    let response = root.call(&change(100), 0).await;
    assert_eq!(
        response.results[0].error_code,
        Code::UnacceptableCredential.number()
    );
    assert_eq!(root.call(&change(4096), 0).await.results[0].error_code, 0);
    let old = try_log_in(&broker, Mechanism::Sha256, "ann", "pencil").await;
    assert!(old.is_err());
    // Operators may delete credentials that no longer exist.
    let missing = alter_user_scram_credentials::Request {
        deletions: vec![alter_user_scram_credentials::ScramCredentialDeletion {
            name: "nobody".to_owned(),
            mechanism: 1,
        }],
        ..Default::default()
    };
    let response = root.call(&missing, 0).await;
    assert_eq!(
        response.results[0].error_code,
        Code::ResourceNotFound.number()
    );
}

#[tokio::test]
async fn only_clients_over_quota_are_throttled() {
    let broker = secured().await;
    let mut root = log_in(&broker, "root").await;
    let mut eve = log_in(&broker, "eve").await;
    let limit = |key: &str, value| alter_client_quotas::Request {
        entries: vec![alter_client_quotas::EntryData {
            entity: vec![alter_client_quotas::EntityData {
                entity_type: "user".to_owned(),
                entity_name: Some("eve".to_owned()),
            }],
            ops: vec![alter_client_quotas::OpData {
                key: key.to_owned(),
                value,
                remove: false,
            }],
        }],
        validate_only: false,
    };
    for (key, value) in [("request_percentage", 0.0), ("connections", 1.0)] {
        let rejected = root.call(&limit(key, value), 1).await;
        assert_ne!(rejected.entries[0].error_code, 0, "{key}");
    }
    // Set a quota of one microsecond per second, which is less than a single request takes.
    let set = root.call(&limit("request_percentage", 0.0001), 1).await;
    assert_eq!(set.entries[0].error_code, 0, "{set:?}");
    let requests = async {
        for _ in 0..100 {
            eve.call(&metadata::Request::default(), 9).await;
        }
    };
    let held = tokio::time::timeout(Duration::from_secs(1), requests).await;
    assert!(held.is_err());
    for _ in 0..100 {
        root.call(&metadata::Request::default(), 9).await;
    }
}

/// Clients that know only byte quotas must not erase the request quota.
#[tokio::test]
async fn setting_a_byte_quota_keeps_the_request_quota() {
    let broker = TestBroker::start().await;
    let address = broker.broker().grpc_addr().to_string();
    let client = timberline_client::Client::connect(ClientOptions::default().bootstrap([address]));
    let admin: Admin = client.await.unwrap().admin().preparing_access(true);
    let mut quota = Quota {
        user: Some("ann".to_owned()),
        ..Quota::default()
    };
    quota.request_micros = Some(200_000);
    quota.produce_bytes = Some(1000);
    admin.set_quota(&quota).await.unwrap();
    assert_eq!(admin.list_quotas().await.unwrap(), [quota.clone()]);
    quota.produce_bytes = None;
    admin.set_quota(&quota).await.unwrap();
    assert_eq!(admin.list_quotas().await.unwrap(), [quota.clone()]);
    quota.request_micros = None;
    admin.set_quota(&quota).await.unwrap();
    assert_eq!(admin.list_quotas().await.unwrap(), []);
}
