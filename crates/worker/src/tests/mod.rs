//! Tests tasks without brokers, using real local stores and injected snapshot store and database
//! faults.

mod faults;
mod histories;
mod local;
mod snapshots;
mod world;
