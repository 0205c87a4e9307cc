//! [`Admin`] support for logs with offset gaps: compacted topics and offset-preserving copies.

use bytes::Bytes;
use futures::future::BoxFuture;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1;
use tokio::time::Instant;

use crate::admin::Admin;
use crate::backoff::Backoff;
use crate::connection::Connection;
use crate::error::Result;
use crate::ids::by_name;

/// The feature level required for compaction and offset-preserving copies.
pub const COMPACTION_LEVEL: u32 = timberline_proto::levels::COMPACTION_LEVEL;

impl Admin {
    /// Appends encoded batches at their own offsets and returns the new log end offset. The batches
    /// must be contiguous and start at the log end. Offsets within them may have no record.
    ///
    /// # Errors
    /// `OFFSET_MISMATCH` if the log ends elsewhere, possibly because an earlier attempt wrote some
    /// batches; `NOT_SUPPORTED` below [`COMPACTION_LEVEL`]; any produce error.
    pub fn append_copy<'a>(
        &'a self,
        topic: &'a str,
        partition: i32,
        batches: &'a [Bytes],
    ) -> BoxFuture<'a, Result<i64>> {
        Box::pin(async move {
            let options = self.client.options();
            let deadline = Instant::now() + options.request_timeout;
            let mut backoff = Backoff::new(options.retry_backoff, options.retry_backoff_max);
            let request = v1::AppendCopyRequest {
                topic: Some(by_name(topic)),
                partition,
                batches: batches.to_vec(),
            };
            let send = |connection: Connection| connection.send(request.clone());
            let mut view = self.client.topic_with_partition(topic, partition).await?;
            loop {
                let response = match view.leaders.get(partition as usize).cloned().flatten() {
                    Some(address) => {
                        self.client
                            .call_broker_within(options.request_timeout, &address, send)
                            .await
                    }
                    None => Err(ApiError::new(
                        Reason::NoLeader,
                        format!("{topic}/{partition} has no leader"),
                    )
                    .into()),
                };
                let pause = backoff.next_delay();
                match response {
                    Err(error) if error.is_retriable() && Instant::now() + pause < deadline => {
                        tokio::time::sleep(pause).await
                    }
                    response => return response.map(|response| response.end_offset),
                }
                view = self.client.fetch_topic(topic).await?;
            }
        })
    }
}
