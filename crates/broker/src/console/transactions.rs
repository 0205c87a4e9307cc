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
    fn of(entry: Transaction) -> Row {
        let topics = entry.topics.iter().map(|written| Written {
            topic: written.topic.clone(),
            partitions: written.partitions.clone(),
        });
        Row {
            phase: match entry.phase() {
                TransactionPhase::Open => "open",
                TransactionPhase::Committing => "committing",
                TransactionPhase::Aborting => "aborting",
                TransactionPhase::Idle | TransactionPhase::Unspecified => "idle",
            },
            topics: topics.collect(),
            id: entry.transactional_id,
            age_ms: entry.age_ms,
            timeout_ms: entry.timeout_ms,
            coordinator: entry.coordinator_id,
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
    let response = cluster.call(request).await?;
    Ok(List {
        me: cluster.me(),
        found: response.transactions.len() as i64 + response.left_out,
        transactions: response.transactions.into_iter().map(Row::of).collect(),
        errors: response
            .errors
            .into_iter()
            .map(|entry| entry.message)
            .collect(),
    })
}
