//! Delayed delivery (ADR 0059).
//!
//! - [`time`]: the header with a record's delivery time.
//! - [`schedule`]: the waiting records of a delay topic's partition.
//! - [`overdue`]: how long those records have been due.
//! - [`release`]: the readable part of a partition with `delivery.delay.ms`.

pub mod overdue;
pub mod release;
pub mod schedule;
pub mod time;
