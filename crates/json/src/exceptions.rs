//! The fields whose JSON differs from their declaration. A new field needs no entry.

use serde_json::{Value, json};

use crate::Object;

pub(crate) fn name<'a>(message: &str, field: &'a str) -> &'a str {
    match (message, field) {
        ("BrokerInfo", "broker_id") | ("Operation", "operation_id") => "id",
        ("BrokerInfo", "address") => "grpc",
        ("BrokerInfo", "http_address") => "http",
        ("BrokerInfo", "kafka_address") => "kafka",
        ("BrokerStatus", "producers_forgotten") => "producers_evicted",
        ("ClusterInfoResponse", "fragile") => "critical_racks",
        ("DelayTopic", "name") => "delay_topic",
        ("DescribeQueueResponse", "group_id") => "queue",
        ("ExplainAccessResponse", "acl") => "rule",
        ("GroupMember" | "QueueMember", "client_id") => "client",
        ("GroupPartition" | "QueuePartition", "end_offset") => "end",
        ("GroupPartition", "log_start_offset") => "log_start",
        ("PlannedTopic", "name") => "topic",
        ("QueuePartition", "start_offset") => "start",
        ("Quota", "consume_bytes") => "consume_bytes_per_second",
        ("Quota", "produce_bytes") => "produce_bytes_per_second",
        ("Quota", "request_micros") => "request_micros_per_second",
        ("RoleStatus", "state") => "role",
        (_, "broker_id") => "broker",
        (_, "client_address") => "address",
        (_, "committed_offset") => "committed",
        (_, "coordinator_id") => "coordinator",
        (_, "deliver_at_ms") => "deliver_at",
        (_, "group_epoch" | "member_epoch") => "epoch",
        (_, "group_id") => "group",
        (_, "instance_id") => "instance",
        (_, "is_paused") => "paused",
        (_, "leader_id") => "leader",
        (_, "member_id") => "member",
        (_, "offset_before") => "before",
        (_, "replica_id") => "replica",
        (_, "taken_broker_id") => "taken",
        (_, "unproven") => "unverified",
        _ => field,
    }
}

/// Whether an empty string in this field means that there is no value.
pub(crate) fn is_null_if_empty(field: &str) -> bool {
    matches!(
        field,
        "cancellation"
            | "cause"
            | "damage"
            | "dead_letter_topic"
            | "error"
            | "first_unsupported"
            | "holder"
            | "kafka_address"
            | "limit"
            | "member_id"
            | "not_ready"
            | "obstacle"
            | "peer_url"
            | "permission"
            | "pin_reason"
            | "problem"
            | "rack"
            | "store_id"
    )
}

/// Changes the converted fields of a message, and adds derived ones.
pub(crate) fn reshape(message: &str, object: &mut Object) {
    let fields = match message {
        "Acl" => {
            let (name, resource) = (take(object, "name"), take(object, "resource"));
            json!({
                "permission": if take(object, "deny") == true { "deny" } else { "allow" },
                "name": if resource == "cluster" { "".into() } else { name },
                "resource": resource,
                "prefix": take(object, "pattern") == "prefixed",
            })
        }
        "DescribeDelaysResponse" => {
            let (source, partitions) = (take(object, "delay_topic"), take(object, "partitions"));
            let others = take(object, "other_delay_topics");
            let waiting: Option<i64> = items(&partitions).map(|at| at["waiting"].as_i64()).sum();
            json!({
                "delay_topic": source["delay_topic"],
                "target": source["target"],
                "max_delay_ms": source["max_delay_ms"],
                "paused": source["paused"] == true,
                "waiting": waiting.filter(|_| !source.is_null() || items(&others).len() == 0),
                "other_delay_topics": others,
                "partitions": partitions,
            })
        }
        "GroupMember" => {
            let subscription = take(object, "subscription");
            take(object, "classic_metadata");
            take(object, "classic_assignment");
            json!({
                "topics": Value::from_iter(items(&subscription["topics"]).cloned()),
                "topic_pattern": subscription["topic_pattern"],
                "assigned": by_topic(&take(object, "assigned")),
                "target": by_topic(&take(object, "target")),
            })
        }
        "Operation" => {
            let at = take(object, "partition");
            // The protocol names a whole topic as its partition -1.
            let partition = at["partition"].as_i64().filter(|number| *number >= 0);
            json!({"topic_id": at["topic_id"], "partition": partition})
        }
        "QueuePartition" if object["problem"].is_null() => json!({"problem": object["error"]}),
        "RegistryStatus" | "AlterRegistryResponse" if object["role"] == "unknown" => {
            json!({"role": "none", "topic": null})
        }
        "ResetOffsetsResult" if !object["error"].is_null() => json!({"offset": null}),
        "RestorePoint" => {
            json!({"time": object["time_ms"].as_i64().map(timberline_text::show_time)})
        }
        "SurvivingReplica" => {
            json!({"chain": take(object, "chain").as_u64().map(|chain| format!("{chain:016x}"))})
        }
        "TaskStatus" if object["state"] != "failing" => json!({
            "state": object["state"].as_str().map(|state| state.replace('-', "_")),
            "cause": null,
            "failing_ms": null,
        }),
        "Transaction" => {
            let producer = take(object, "producer");
            json!({
                // Many JSON parsers would round the number.
                "producer_id": producer["id"].as_i64().map(|id| id.to_string()),
                "producer_epoch": producer["epoch"],
                "topics": by_topic(&take(object, "topics")),
            })
        }
        "TrimResult" if !object["error"].is_null() => json!({"log_start_offset": null}),
        "UnfinishedRecord" => {
            let remaining =
                |state: &str| (object["state"] == state).then_some(&object["remaining_ms"]);
            json!({"lock_expires_in_ms": remaining("locked"), "next_attempt_in_ms": remaining("retrying")})
        }
        _ => return,
    };
    if let Value::Object(fields) = fields {
        object.extend(fields);
    }
}

fn take(object: &mut Object, field: &str) -> Value {
    object.shift_remove(field).unwrap_or_default()
}

fn items(array: &Value) -> std::slice::Iter<'_, Value> {
    array.as_array().map_or(&[][..], Vec::as_slice).iter()
}

/// Turns a list of topics with their partitions into an object, whose keys are the topics' names.
fn by_topic(topics: &Value) -> Object {
    let mut object = Object::new();
    for entry in items(topics) {
        let name = entry["topic"].as_str().unwrap_or_default();
        if let Value::Array(partitions) = object.entry(name).or_insert(json!([])) {
            partitions.extend(items(&entry["partitions"]).cloned());
        }
    }
    object.sort_keys();
    object
}
