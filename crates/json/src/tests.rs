use serde_json::json;
use timberline_proto::v1;

use super::*;

#[test]
fn every_message_is_converted_with_all_its_fields() {
    let messages = POOL
        .all_messages()
        .filter(|at| at.parent_message().is_none());
    for message in messages {
        let object = decode(message.name(), &[]);
        // Only `reshape` merges or drops fields.
        let is_reshaped = ["Acl", "GroupMember"].contains(&message.name());
        assert!(
            is_reshaped || object.len() >= message.fields().len(),
            "{}",
            message.name()
        );
    }
}

#[test]
fn enum_values_have_the_names_that_tables_show() {
    for kind in v1::OperationKind::ALL {
        let operation = v1::Operation {
            kind: (*kind).into(),
            state: 99,
            ..Default::default()
        };
        let object = of(&operation);
        assert_eq!(
            [&object["kind"], &object["state"]],
            [kind.as_str(), "unknown"]
        );
    }
    assert_eq!(
        v1::OperationKind::ReplicationFactor.as_str(),
        "replication-factor"
    );
}

#[test]
fn an_operation_on_a_whole_topic_has_no_partition() {
    let at = |partition| {
        let partition = Some(v1::TopicPartition {
            topic_id: vec![0x11; 16].into(),
            partition,
        });
        let object = of(&v1::Operation {
            partition,
            ..Default::default()
        });
        json!([
            object["topic_id"],
            object["partition"],
            object["ended_at_ms"]
        ])
    };
    let id = "11111111-1111-1111-1111-111111111111";
    assert_eq!(
        [at(-1), at(0)],
        [json!([id, null, null]), json!([id, 0, null])]
    );
}

#[test]
fn a_failed_item_has_its_error_and_no_result() {
    let error = v1::ItemError {
        reason: "NO_LEADER".into(),
        message: "no leader".into(),
        ..Default::default()
    };
    let failed = of(&v1::ResetOffsetsResult {
        error: Some(error),
        ..Default::default()
    });
    assert_eq!(
        json!([failed["offset"], failed["error"], failed["reason"]]),
        json!([null, "no leader", "NO_LEADER"])
    );
    let done = of(&v1::ResetOffsetsResult::default());
    assert_eq!(
        json!([done["offset"], done["error"], done["reason"]]),
        json!([0, null, null])
    );
}

#[test]
fn numbers_that_parsers_would_round_are_text() {
    let producer = Some(v1::ProducerIdentity {
        id: i64::MAX,
        epoch: 2,
    });
    let transaction = of(&v1::Transaction {
        producer,
        ..Default::default()
    });
    assert_eq!(transaction["producer_id"], "9223372036854775807");
    let replica = of(&v1::SurvivingReplica {
        chain: 255,
        ..Default::default()
    });
    assert_eq!(
        [&replica["chain"], &replica["unverified"]],
        ["00000000000000ff", ""]
    );
}

#[test]
fn a_silent_broker_has_no_status() {
    let broker = |broker_id| v1::BrokerInfo {
        broker_id,
        ..Default::default()
    };
    let status = cluster(&v1::ClusterInfoResponse {
        cluster: Some(v1::ClusterInfo {
            brokers: vec![broker(1), broker(2)],
            ..Default::default()
        }),
        brokers: vec![v1::BrokerStatus {
            broker: Some(broker(2)),
            ..Default::default()
        }],
        ..Default::default()
    });
    let writable = |at: usize| status["brokers"][at].get("writable");
    assert_eq!(
        [writable(0), writable(1)],
        [Some(&Value::Null), Some(&json!(false))]
    );
}
