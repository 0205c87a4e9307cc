//! Durations, times and text as users write them, in flags, configuration files and requests.
//!
//! `docs/using/command-line.md` describes the grammar.
//!
//! **Invariants.** A time of day without a zone is refused. Nothing here reads the clock.
//!
//! Stored values, such as the delivery time in a record's header, are not parsed here, because
//! their meaning must not change with a library.
#![forbid(unsafe_code)]

mod duration;
pub mod shell;
mod time;

pub use duration::{parse_duration, parse_iso_duration, show_duration};
pub use time::{UNIX_SECONDS, UnixTime, show_time};

/// Removes the byte-order mark that some editors write at the beginning of a file.
pub fn without_bom(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}
