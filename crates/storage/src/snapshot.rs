//! Copies whole segments to a replica that cannot catch up from the Raft log.

pub(crate) mod install;
pub(crate) mod send;
