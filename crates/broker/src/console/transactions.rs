//! Lists open and completing transactions, which block `read_committed` consumers.

use serde_json::{Value, json};
use timberline_json as json;
use timberline_proto::error::ApiError;
use timberline_proto::v1::ListTransactionsRequest;
use timberline_service::Overview;

/// Maximum transactions listed, oldest first.
const LISTED_MAX: i32 = 500;

/// Lists transactions whose ID starts with `prefix`.
pub(super) async fn list(cluster: &Overview, prefix: &str) -> Result<Value, ApiError> {
    let request = ListTransactionsRequest {
        prefix: prefix.to_owned(),
        open_for_ms: Some(0),
        max: LISTED_MAX,
    };
    let response = cluster.call(request).await?;
    Ok(json!({
        "me": cluster.me(),
        "found": response.transactions.len() as i64 + response.left_out,
        "transactions": json::list(&response.transactions),
        "errors": Vec::from_iter(response.errors.iter().map(|error| &error.message)),
    }))
}
