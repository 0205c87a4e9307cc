//! Logs requests that exceed a limit. Their clients may never show the reason.

use std::fmt::Display;
use std::sync::LazyLock;

use timberline_service::LogLimiter;

/// Logs a refusal, at most once in ten seconds for each host.
pub(crate) fn log(host: &str, reason: impl Display) {
    static LIMITER: LazyLock<LogLimiter<String>> = LazyLock::new(Default::default);
    if let Some(left_out) = LIMITER.due(host.to_owned()) {
        tracing::warn!(host, left_out, "a request was refused: {reason}");
    }
}
