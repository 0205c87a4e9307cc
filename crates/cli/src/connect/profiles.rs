//! Stores connection profiles: one private TOML file for each, and the name of the current one.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::variable;
use crate::failure::Failure;
use crate::output::shell_word;
use crate::values::first_line;

const CURRENT_FILE: &str = "current";
const NAME_BYTES_MAX: usize = 100;

/// A password or a token.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Secret(pub(crate) String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(hidden)")
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Profile {
    pub(crate) bootstrap: String,
    #[serde(default)]
    pub(crate) tls: bool,
    pub(crate) tls_ca: Option<PathBuf>,
    pub(crate) tls_certificate: Option<PathBuf>,
    pub(crate) tls_key: Option<PathBuf>,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<Secret>,
    pub(crate) password_file: Option<PathBuf>,
    pub(crate) token: Option<Secret>,
}

fn failed(path: &Path, error: &io::Error) -> Failure {
    Failure::failed(format!("{}: {error}", path.display()))
}

fn directory() -> Result<PathBuf, Failure> {
    let config = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")? + "/.config"));
    let config = config.ok_or_else(|| Failure::usage("profiles need HOME or XDG_CONFIG_HOME"))?;
    Ok(Path::new(&config).join("timberline/profiles"))
}

pub(crate) fn path_of(name: &str) -> Result<PathBuf, Failure> {
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|at| at.is_ascii_alphanumeric() || "._-".contains(at));
    match is_valid {
        true => Ok(directory()?.join(format!("{name}.toml"))),
        false => Err(Failure::usage(format!(
            "a profile's name has up to {NAME_BYTES_MAX} characters from a-z A-Z 0-9 . _ -, and begins with a letter or digit"
        ))),
    }
}

/// Replaces a file atomically. Only its owner can read the new one.
fn write(path: &Path, text: &str) -> Result<(), Failure> {
    let directory = directory()?;
    let replace = || {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&directory)?;
        let mut file = tempfile::NamedTempFile::new_in(&directory)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(path).map(drop).map_err(io::Error::from)
    };
    replace().map_err(|error| failed(path, &error))
}

pub(crate) fn names() -> Result<Vec<String>, Failure> {
    let directory = directory()?;
    let entries = match fs::read_dir(&directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(|error| failed(&directory, &error))?,
    };
    let name = |entry: fs::DirEntry| {
        Some(
            entry
                .file_name()
                .to_str()?
                .strip_suffix(".toml")?
                .to_owned(),
        )
    };
    let mut names = Vec::from_iter(entries.flatten().filter_map(name));
    names.sort();
    Ok(names)
}

/// A service's user may have no accessible home directory, and then has no current profile.
pub(crate) fn current() -> Result<Option<String>, Failure> {
    let path = directory()
        .ok()
        .map(|directory| directory.join(CURRENT_FILE));
    let Some(path) = path.filter(|path| path.exists()) else {
        return Ok(None);
    };
    let text = fs::read_to_string(&path).map_err(|error| failed(&path, &error))?;
    Ok(Some(first_line(&text).trim().to_owned()).filter(|name| !name.is_empty()))
}

pub(crate) fn set_current(name: Option<&str>) -> Result<(), Failure> {
    write(&directory()?.join(CURRENT_FILE), name.unwrap_or_default())
}

pub(crate) fn delete(name: &str) -> Result<(), Failure> {
    let path = path_of(name)?;
    if current()?.as_deref() == Some(name) {
        set_current(None)?;
    }
    fs::remove_file(&path).map_err(|error| failed(&path, &error))
}

impl Profile {
    pub(crate) fn load(name: &str) -> Result<Profile, Failure> {
        let path = path_of(name)?;
        let text = fs::read_to_string(&path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => Failure::usage(format!(
                "there is no profile named {name}; see `timberline profile list`"
            )),
            _ => failed(&path, &error),
        })?;
        let mut profile: Profile = toml::from_str(&text).map_err(|error| {
            // The parser's message may quote a secret.
            let before = text.bytes().take(error.span().map_or(0, |span| span.start));
            let line = 1 + before.filter(|byte| *byte == b'\n').count();
            Failure::usage(format!(
                "{}, line {line}: a key is unknown, missing or invalid",
                path.display()
            ))
        })?;
        let metadata = fs::metadata(&path).map_err(|error| failed(&path, &error))?;
        if (profile.password.is_some() || profile.token.is_some())
            && metadata.permissions().mode() & 0o077 != 0
        {
            return Err(Failure::usage(format!(
                "other users have access to the secret of profile {name}; run chmod 600 {}",
                shell_word(&path.to_string_lossy())
            )));
        }
        profile
            .files()
            .for_each(|file| *file = path.with_file_name(&file));
        Ok(profile)
    }

    /// Relative paths are resolved in the working directory.
    pub(crate) fn save(mut self, name: &str) -> Result<(), Failure> {
        for file in self.files() {
            let found = fs::metadata(&file).and_then(|_| std::path::absolute(&file));
            *file = found.map_err(|error| failed(file, &error))?;
        }
        let text = toml::to_string(&self).map_err(|error| Failure::usage(error.to_string()))?;
        write(&path_of(name)?, &text)
    }

    fn files(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        [
            &mut self.tls_ca,
            &mut self.tls_certificate,
            &mut self.tls_key,
            &mut self.password_file,
        ]
        .into_iter()
        .flatten()
    }
}
