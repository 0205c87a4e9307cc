//! Coordinator tests: examples, random simulated runs (`simulation`, `mixed`) and invalid logs
//! (`inconsistent`).

mod classic;
mod examples;
mod inconsistent;
mod mixed;
mod redrives;
mod simulation;
mod transactions;
mod world;
