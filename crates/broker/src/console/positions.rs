//! Parses where a listing of records starts.

use timberline_proto::error::ApiError;
use timberline_proto::internal::console_browse_request::From;

use super::request::{Query, number};

/// Maximum records per listing.
pub(super) const RECORDS_MAX: i32 = 200;
/// Maximum partitions read per request.
pub(super) const PARTITIONS_MAX: usize = 32;

/// Where the listing starts; the tail by default.
pub(super) fn start_position(
    query: &Query,
    partition: Option<i32>,
    limit: i32,
) -> Result<From, ApiError> {
    let specified = ["start", "offset", "time_ms", "tail"]
        .into_iter()
        .filter(|name| query.text(name).is_some());
    if specified.count() > 1 {
        return Err(ApiError::invalid(
            "offset",
            "specify only one of offset, time_ms and tail, and none of them with start",
        ));
    }
    if let Some(offset) = query.number::<i64>("offset")? {
        if partition.is_none() || offset < 0 {
            let message = "an offset must not be negative and requires a partition";
            return Err(ApiError::invalid("offset", message));
        }
        return Ok(From::Offset(offset));
    }
    if query.flag("start")? {
        return Ok(From::TimestampMs(i64::MIN));
    }
    if let Some(time) = query.number::<i64>("time_ms")? {
        return Ok(From::TimestampMs(time));
    }
    Ok(From::Tail(query.bounded("tail", limit, 1, RECORDS_MAX)?))
}

/// Parses a list such as `0:15,1`: partitions, each with the offset at which its last page ended.
pub(super) fn cursors(text: &str) -> Result<Vec<(i32, Option<i64>)>, ApiError> {
    if text.split(',').count() > PARTITIONS_MAX {
        let message = format!("a request can read at most {PARTITIONS_MAX} partitions");
        return Err(ApiError::invalid("cursors", message));
    }
    let cursor = |text: &str| {
        let (partition, offset) = text.split_once(':').unzip();
        let offset = offset.map(|offset| number("cursors", offset)).transpose()?;
        Ok((number("cursors", partition.unwrap_or(text))?, offset))
    };
    text.split(',').map(cursor).collect()
}
