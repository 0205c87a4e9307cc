//! The version that this program reports.

use std::sync::OnceLock;

const RELEASE: &str = env!("CARGO_PKG_VERSION");

static WITH_COMMIT: OnceLock<String> = OnceLock::new();

/// Adds the commit to the version. Call it before a broker starts; only the first call has an
/// effect.
///
/// The binary supplies the commit, so that a new commit does not recompile the libraries.
pub fn set_commit(commit: &str) {
    WITH_COMMIT.get_or_init(|| format!("{RELEASE}+{commit}"));
}

/// The version, with the commit if it is known, such as `0.1.1+d25591f4`.
pub fn current() -> &'static str {
    WITH_COMMIT.get().map_or(RELEASE, String::as_str)
}
