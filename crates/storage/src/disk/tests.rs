//! A conformance suite for both disks, and tests specific to each.

mod conformance;
mod faults;
mod overlap;
mod real;
