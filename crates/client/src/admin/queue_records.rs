//! [`Admin`] methods for single records of a queue.

use bytes::Bytes;
use timberline_proto::error::ApiError;
use timberline_proto::v1;

use crate::admin::Admin;
use crate::error::{Result, check_result_count};

/// Maximum number of records per request.
const PAGE_RECORDS: usize = 1_000;

/// Which unfinished records to list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordFilter {
    /// The first offset to consider.
    pub from_offset: i64,
    /// Only records in this state.
    pub state: Option<v1::QueueRecordState>,
    /// Only records with this key, and those whose key cannot be read.
    pub key: Option<Bytes>,
}

impl Admin {
    /// Lists up to `limit` unfinished records of a queue in a topic's partition, in order.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`, `UNKNOWN_TOPIC`, `PERMISSION_DENIED`; `UNKNOWN_PARTITION` if the queue has not
    /// begun to read the partition.
    pub async fn list_queue_records(
        &self,
        group: &str,
        (topic, partition): (&str, i32),
        filter: &RecordFilter,
        limit: usize,
    ) -> Result<Vec<v1::UnfinishedRecord>> {
        let (mut records, mut next) = (Vec::new(), Some(filter.from_offset));
        while let Some(from_offset) = next.filter(|_| records.len() < limit) {
            let request = v1::ListQueueRecordsRequest {
                group_id: group.to_owned(),
                topic: topic.to_owned(),
                partition,
                from_offset,
                max_records: match filter.key {
                    Some(_) => PAGE_RECORDS,
                    None => (limit - records.len()).min(PAGE_RECORDS),
                } as i32,
                state: filter.state.unwrap_or_default().into(),
                key: filter.key.clone(),
            };
            let page = self.call(request).await?;
            records.extend(page.records);
            next = page.next_offset;
        }
        records.truncate(limit);
        Ok(records)
    }

    /// Applies an action to unfinished records, and returns a result for each offset. With `force`,
    /// workers lose their locks on these records.
    ///
    /// # Errors
    /// Those of [`list_queue_records`](Self::list_queue_records); `INVALID_CONFIG` without a
    /// dead-letter topic; `NOT_SUPPORTED` for discarding below
    /// [`QUEUE_OPERATIONS_LEVEL`](crate::QUEUE_OPERATIONS_LEVEL).
    pub async fn alter_queue_records(
        &self,
        group: &str,
        (topic, partition): (&str, i32),
        offsets: &[i64],
        action: v1::QueueRecordAction,
        force: bool,
    ) -> Result<Vec<std::result::Result<(), ApiError>>> {
        let mut results = Vec::new();
        for offsets in offsets.chunks(PAGE_RECORDS) {
            let request = v1::AlterQueueRecordsRequest {
                group_id: group.to_owned(),
                topic: topic.to_owned(),
                partition,
                offsets: offsets.to_vec(),
                action: action.into(),
                force,
            };
            let page = self.call(request).await?;
            check_result_count(page.results.len(), offsets.len())?;
            let errors = page.results.iter().map(|result| result.error.as_ref());
            results.extend(errors.map(|error| error.map(ApiError::from_item).map_or(Ok(()), Err)));
        }
        Ok(results)
    }
}
