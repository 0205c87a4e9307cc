//! Delayed delivery (ADR 0059).
//!
//! - [`time`]: the header with a record's delivery time.
//! - [`schedule`]: the waiting records of a delay topic's partition.
//! - [`release`]: the readable part of a partition with `delivery.delay.ms`.

pub mod release;
pub mod schedule;
pub mod time;
