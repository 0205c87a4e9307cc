//! Does not compile if a released exhaustive type gains or loses a field or a variant, which would
//! break users' struct literals and patterns. Add new exhaustive types, but never change a pattern.

#![allow(unused_variables, reason = "only the patterns matter")]

use timberline_worker as worker;

const _: fn(worker::Checkpoint) = |worker::Checkpoint { offset, snapshot }| {};
const _: fn(worker::Event<()>) = |worker::Event {
                                      key,
                                      time_ms,
                                      value,
                                  }| {};
const _: fn(worker::Json<()>) = |worker::Json(_)| {};
