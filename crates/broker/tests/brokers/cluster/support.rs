//! Shared helpers for cluster tests.

mod brokers;
mod load;
mod member;
mod peer;
mod requests;

pub(crate) use crate::e2e::support::{Fetching, Producing, batch, by_id, by_name, reason};
pub(crate) use brokers::{Cluster, rack};
pub(crate) use load::Load;
pub(crate) use member::Member;
pub(crate) use peer::{exchange, hello, status};
pub(crate) use requests::{channel, create, ended, once, put, transfer};
pub(crate) use timberline_test_support::{TEST_TIMEOUT, until};

/// An unused peer address.
pub(crate) fn free_peer() -> String {
    timberline_test_support::free_address().to_string()
}
