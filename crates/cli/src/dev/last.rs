//! Remembers the most recently started development cluster, so that commands need no `--dir`.
//!
//! The path is stored in the user's state directory. A missing or invalid path is ignored.

use std::fs;
use std::path::{Path, PathBuf};

use super::state::read;

/// Records this directory as that of the most recently started cluster.
pub(super) fn remember(dir: &Path) {
    let Some(path) = state_file() else { return };
    if let Some(parent) = path.parent() {
        let _ = fs::create_dir_all(parent);
    }
    let _ = fs::write(path, dir.as_os_str().as_encoded_bytes());
}

/// Returns the default directory or that of the most recently started cluster, preferring one whose
/// brokers are running.
pub(super) fn find(default: &Path) -> PathBuf {
    let noted = state_file().and_then(|path| fs::read_to_string(path).ok());
    let dirs = [default.to_owned()]
        .into_iter()
        .chain(noted.map(PathBuf::from));
    let clusters = dirs.filter_map(|dir| Some((read(&dir).ok()??, dir)));
    let found = clusters.min_by_key(|(cluster, _)| {
        cluster
            .brokers
            .iter()
            .all(|broker| broker.alive().is_none())
    });
    found.map_or_else(|| default.to_owned(), |(_, dir)| dir)
}

fn state_file() -> Option<PathBuf> {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let state = match set("XDG_STATE_HOME") {
        Some(state) => PathBuf::from(state),
        None => PathBuf::from(set("HOME")?).join(".local/state"),
    };
    Some(state.join("timberline").join("dev-cluster"))
}
