//! This broker's replicas, and the metadata log that places them.
//!
//! - `partition`: state shared by all threads. `shard`: the threads that own the write side. `ack`:
//!   acknowledgements to producers. `trace`: spans of writes. `live`: finds stalled threads.
//! - `leadership`: partition leaders and broker liveness. `terms`: whether this broker still leads
//!   its partitions. `positions`: offsets, fetched from partition leaders.
//! - `metadata`: applying and changing the metadata log.
//! - `replicas`: which local replica may serve a request. `damage`: those that await a repair.
//!   `transfer`: sending sealed segments to followers. `tier`: access to evicted records.

pub(crate) mod ack;
pub(crate) mod damage;
pub(crate) mod downloads;
pub(crate) mod handover;
pub(crate) mod leadership;
pub(crate) mod live;
pub(crate) mod metadata;
pub(crate) mod partition;
pub(crate) mod positions;
pub(crate) mod replicas;
pub(crate) mod shard;
pub(crate) mod terms;
pub(crate) mod throttle;
pub(crate) mod tier;
pub(crate) mod trace;
pub(crate) mod transfer;
