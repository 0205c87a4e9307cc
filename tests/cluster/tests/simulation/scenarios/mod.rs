//! Scripted tests of simulated clusters. They wait for conditions with a deadline in virtual time.

mod backup;
mod copies;
mod damage;
mod delays;
mod disks;
mod distance;
mod follower_reads;
mod groups;
mod handlers;
mod loss;
mod metadata;
mod metadata_snapshots;
mod metrics;
mod operations;
mod previews;
mod queues;
mod seeds;
mod space;
mod stale_metadata;
mod standby;
mod tiering;
mod transactions;
mod trims;
mod unclean_recovery;
mod write_caching;
