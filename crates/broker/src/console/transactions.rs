//! Lists open and completing transactions, which block `read_committed` consumers.

use serde::Serialize;
use timberline_proto::error::ApiError;
use timberline_proto::v1::{ListTransactionsRequest, Transaction, TransactionPhase};

use timberline_node::Overview;

/// Maximum transactions listed, oldest first.
const LISTED_MAX: i32 = 500;

#[derive(Serialize)]
pub(super) struct List {
    me: i32,
    transactions: Vec<Row>,
    /// Number of transactions that match the filter.
    found: i64,
    /// Errors from coordinators that did not respond.
    errors: Vec<String>,
}

#[derive(Serialize)]
struct Row {
    id: String,
    phase: &'static str,
    age_ms: i64,
    timeout_ms: i64,
    topics: Vec<Written>,
    coordinator: i32,
}

#[derive(Serialize)]
struct Written {
    topic: String,
    partitions: Vec<i32>,
}

impl Row {
    fn of(one: Transaction) -> Row {
        let topics = one.topics.iter().map(|written| Written {
            topic: written.topic.clone(),
            partitions: written.partitions.clone(),
        });
        Row {
            phase: match one.phase() {
                TransactionPhase::Open => "open",
                TransactionPhase::Committing => "committing",
                TransactionPhase::Aborting => "aborting",
                TransactionPhase::Idle | TransactionPhase::Unspecified => "idle",
            },
            topics: topics.collect(),
            id: one.transactional_id,
            age_ms: one.age_ms,
            timeout_ms: one.timeout_ms,
            coordinator: one.coordinator_id,
        }
    }
}

/// Lists transactions whose ID starts with `prefix`.
pub(super) async fn list(cluster: &Overview, prefix: &str) -> Result<List, ApiError> {
    let request = ListTransactionsRequest {
        prefix: prefix.to_owned(),
        open_for_ms: Some(0),
        max: LISTED_MAX,
    };
    let answer = cluster.call(request).await?;
    Ok(List {
        me: cluster.me(),
        found: answer.transactions.len() as i64 + answer.left_out,
        transactions: answer.transactions.into_iter().map(Row::of).collect(),
        errors: answer.errors.into_iter().map(|one| one.message).collect(),
    })
}
