//! The share group APIs (KIP-932).
//!
//! - `members`: heartbeats and descriptions. `offsets`: start offsets.
//! - `sessions`: share sessions. `fetch`: fetching and acknowledging in a session.
//! - `acknowledgements`: validates and applies acknowledgements.

mod acknowledgements;
pub(super) mod fetch;
pub(super) mod members;
pub(super) mod offsets;
pub(super) mod sessions;

use timberline_kafka::Code;
use timberline_proto::error::ApiError;

use super::groups;

/// The code and message for a failed request to a group.
fn failure(cause: &ApiError) -> (i16, Option<String>) {
    let code = match groups::code(cause) {
        // Any broker serves these requests, so another broker would do no better.
        Code::NotCoordinator => Code::CoordinatorLoadInProgress,
        code => code,
    };
    (code.number(), Some(cause.message.clone()))
}

/// Kafka's name for the state of a group with this many workers.
pub(super) fn state(workers: i32) -> &'static str {
    if workers == 0 { "Empty" } else { "Stable" }
}
