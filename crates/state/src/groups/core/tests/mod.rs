//! Coordinator tests: examples, random histories (`simulation`, `mixed`) and invalid logs
//! (`inconsistent`).

mod classic;
mod examples;
mod inconsistent;
mod mixed;
mod simulation;
mod transactions;
mod world;
