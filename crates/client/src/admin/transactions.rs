//! [`Admin`] methods for transactions. Any broker forwards these requests to the coordinator.

use std::time::Duration;

use timberline_proto::v1;

use crate::admin::{Admin, millis};
use crate::error::Result;

impl Admin {
    /// Lists the transactional IDs that start with `prefix`, which may be empty. `open_for` selects
    /// transactions that have been open at least that long.
    pub async fn list_transactions(
        &self,
        prefix: &str,
        open_for: Option<Duration>,
    ) -> Result<v1::ListTransactionsResponse> {
        let request = v1::ListTransactionsRequest {
            prefix: prefix.to_owned(),
            open_for_ms: open_for.map(millis),
            max: 0,
        };
        self.call(request).await
    }

    /// Describes a transactional ID.
    ///
    /// # Errors
    /// `UNKNOWN_TRANSACTIONAL_ID`, or the request fails.
    pub async fn describe_transaction(&self, id: &str) -> Result<v1::Transaction> {
        let transactional_id = id.to_owned();
        let response = self.call(v1::DescribeTransactionRequest { transactional_id });
        Ok(response.await?.transaction.unwrap_or_default())
    }

    /// Aborts an open transaction in all its partitions. The producer can no longer commit it.
    ///
    /// # Errors
    /// `UNKNOWN_TRANSACTIONAL_ID`; `INVALID_TRANSACTION_STATE` if no transaction is open; or the
    /// request fails.
    pub async fn abort_transaction(&self, id: &str) -> Result<()> {
        let transactional_id = id.to_owned();
        self.call(v1::AbortTransactionRequest { transactional_id })
            .await
            .map(drop)
    }
}
