//! Clusters on loopback, with real threads and sockets. `tests/cluster` has the simulated ones.

mod bootstrap;
mod failover;
mod rejections;
