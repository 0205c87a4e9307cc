//! Consumer groups. `classic`: members that share partitions out among themselves. `consumer`: members that the broker assigns them to.
//! `assigned`: members that speak the protocol of the first, in a group of the second.
//! `commit`: commits, by either. `offsets`: what is committed. `describe`: how groups are shown.

mod assigned;
pub(super) mod classic;
pub(super) mod commit;
pub(super) mod consumer;
pub(super) mod describe;
pub(super) mod offsets;

use timberline_kafka::Code;
use timberline_proto::error::{ApiError, Reason};
use timberline_state::groups::limits::REBALANCE_MS;

use super::error;

/// What a member is told. Where the coordinator could not answer, it is looked for again: that is the only refusal after which every client
/// repeats each call.
fn code(why: &ApiError) -> Code {
    match why.reason {
        Some(Reason::InvalidArgument) => match why.field.as_deref() {
            Some("session_timeout_ms") => Code::InvalidSessionTimeout,
            Some("group_id") => Code::InvalidGroupId,
            _ => Code::InvalidRequest,
        },
        _ => error::code_or(why, Code::NotCoordinator),
    }
}

/// Raises a rebalance timeout to the coordinator's minimum. Kafka accepts any positive value.
fn rebalance_timeout_ms(requested: i32) -> i64 {
    match i64::from(requested) {
        ms @ 1.. => ms.max(*REBALANCE_MS.start()),
        ms => ms,
    }
}
