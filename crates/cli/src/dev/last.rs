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

/// Returns the default directory if it contains a cluster, otherwise the directory of the most
/// recently started cluster.
pub(super) fn find(default: &Path) -> PathBuf {
    let held = |dir: &Path| matches!(read(dir), Ok(Some(_)));
    if held(default) {
        return default.to_owned();
    }
    let noted = state_file().and_then(|path| fs::read_to_string(path).ok());
    let noted = noted.map(PathBuf::from).filter(|dir| held(dir));
    noted.unwrap_or_else(|| default.to_owned())
}

fn state_file() -> Option<PathBuf> {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let state = match set("XDG_STATE_HOME") {
        Some(state) => PathBuf::from(state),
        None => PathBuf::from(set("HOME")?).join(".local/state"),
    };
    Some(state.join("timberline").join("dev-cluster"))
}
