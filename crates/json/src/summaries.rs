//! Objects that combine several messages.

use serde_json::{Value, json};
use timberline_proto::v1::{self, ClusterInfoResponse, DescribeQueueResponse, QueuePartition};

use crate::{merged, of, unknown};

/// The cluster and its brokers. The status of a broker that has not reported is null in every field.
pub fn cluster(status: &ClusterInfoResponse) -> Value {
    let brokers = status.cluster().brokers.iter().map(|broker| {
        let mut states = status.brokers.iter();
        let state = states.find(|state| state.broker().broker_id == broker.broker_id);
        let state = state.map_or_else(unknown::<v1::BrokerStatus>, of);
        merged(of(broker), without(state, &["broker"]))
    });
    let rest = without(of(status), &["cluster", "brokers"]);
    let whole = merged(without(of(status.cluster()), &["brokers"]), rest);
    merged(whole, json!({"brokers": Value::from_iter(brokers)}))
}

/// A queue with the sums of its partitions, but without its partitions and members.
pub fn queue(queue: &DescribeQueueResponse) -> Value {
    let sum = |count: fn(&QueuePartition) -> i64| queue.partitions.iter().map(count).sum::<i64>();
    let mut totals = of(&v1::QueueTotals::default());
    for partition in &queue.partitions {
        let own = of(partition.totals());
        for (name, total) in totals.as_object_mut().into_iter().flatten() {
            *total = total
                .as_i64()
                .zip(own[name].as_i64())
                .map(|(a, b)| a + b)
                .into();
        }
    }
    let head = of(&DescribeQueueResponse {
        partitions: Vec::new(),
        members: Vec::new(),
        ..queue.clone()
    });
    let sums = json!({
        "topics": queue.topics(),
        "lag": queue.lag(),
        "oldest_ms": queue.oldest_ms(),
        "locked": sum(|at| at.locked),
        "retrying": sum(|at| at.retrying),
        "dead_letters_pending": sum(|at| at.dead_letters_pending),
    });
    let head = without(head, &["partitions", "members", "redriven"]);
    merged(merged(head, sums), totals)
}

fn without(mut object: Value, names: &[&str]) -> Value {
    if let Value::Object(fields) = &mut object {
        fields.retain(|name, _| !names.contains(&name.as_str()));
    }
    object
}
