//! What an operator should know of the host that a broker runs on.

use rustix::process::{Resource, getrlimit};
use timberline_broker::BrokerConfig;
use timberline_broker::config::ByteSize;
use timberline_storage::disk::is_in_memory;

/// Logs limits of this process that a broker will meet.
pub(crate) fn warn_of_limits() {
    if let Some(limit) = getrlimit(Resource::As).current.map(ByteSize) {
        tracing::warn!(%limit, "the address space is limited (ulimit -v, LimitAS=): segments are copied instead of mapped. Limit memory by a control group instead");
    }
    if let Some(limit) = getrlimit(Resource::Fsize).current.map(ByteSize) {
        tracing::warn!(%limit, "the size of files is limited (ulimit -f, LimitFSIZE=): the system kills this broker when its journal or a segment grows beyond that");
    }
}

/// Logs it if the data directory, which must exist, keeps nothing for good.
pub(crate) fn warn_of_data_dir(config: &BrokerConfig) {
    let data_dir = &config.storage.data_dir;
    if is_in_memory(data_dir) {
        tracing::warn!(data_dir = %data_dir.display(), "the data directory is in memory: all records of this broker are lost when the machine stops");
    }
}
