//! The consumer group APIs.
//!
//! - `classic`: the classic protocol, with client-side assignment.
//! - `consumer`: the consumer protocol (KIP-848), with server-side assignment, and its `timing`.
//! - `assigned`: classic members of a group that uses the consumer protocol.
//! - `commit`, `offsets`: committed offsets. `describe`: listing, describing and deleting groups.

mod assigned;
pub(super) mod classic;
pub(super) mod commit;
pub(super) mod consumer;
pub(super) mod describe;
pub(super) mod offsets;
pub(super) mod timing;

use timberline_kafka::Code;
use timberline_proto::error::{ApiError, Reason};
use timberline_state::groups::limits::REBALANCE_MS;

use super::error;

/// The error code for a group request. An unavailable coordinator maps to NOT_COORDINATOR, the only
/// code that every client retries for every API.
pub(super) fn code(cause: &ApiError) -> Code {
    match cause.reason {
        Some(Reason::InvalidArgument) => match cause.field.as_deref() {
            Some("session_timeout_ms") => Code::InvalidSessionTimeout,
            Some("group_id") => Code::InvalidGroupId,
            _ => Code::InvalidRequest,
        },
        _ => error::code_or(cause, Code::NotCoordinator),
    }
}

/// Raises a rebalance timeout to the coordinator's minimum. Kafka accepts any positive value.
fn rebalance_timeout_ms(requested: i32) -> i64 {
    match i64::from(requested) {
        ms @ 1.. => ms.max(*REBALANCE_MS.start()),
        ms => ms,
    }
}
