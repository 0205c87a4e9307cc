//! Tasks without brokers: real local stores and snapshot files, in a world whose snapshot store and database fail when told to.

mod faults;
mod histories;
mod local;
mod snapshots;
mod world;
