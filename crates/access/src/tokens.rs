//! Token verification keys, reloaded from their file every few seconds.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use timberline_base::clock;
use timberline_base::error::Error;
use timberline_config::AccessSection;
use timberline_login::{BadToken, Bearer, Expected, TokenKeys};
use timberline_runtime::sync::Mutex;

/// Minimum interval between checks of the file, even if tokens name unknown keys.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Validates tokens against the current keys.
pub struct Tokens {
    file: PathBuf,
    expected: Expected,
    keys: ArcSwap<TokenKeys>,
    last_check: Mutex<Check>,
}

struct Check {
    at: Instant,
    result: Result<(), String>,
}

fn read(file: &PathBuf) -> Result<TokenKeys, String> {
    let text = std::fs::read_to_string(file).map_err(|error| error.to_string())?;
    TokenKeys::read(timberline_text::without_bom(&text))
}

impl Tokens {
    /// Returns `None` if token authentication is not configured.
    ///
    /// # Errors
    /// Fails if the keys cannot be read.
    pub(crate) fn load(access: &AccessSection) -> Result<Option<Tokens>, Error> {
        let Some(file) = &access.token_keys_file.0 else {
            return Ok(None);
        };
        let keys = read(file).map_err(|reason| Error::System {
            what: "the token keys (access.token_keys_file)",
            why: reason,
        })?;
        Ok(Some(Tokens {
            file: file.clone(),
            expected: Expected {
                issuer: access.token_issuer.clone(),
                audience: access.token_audience.clone(),
            },
            keys: ArcSwap::from_pointee(keys),
            last_check: Mutex::new(Check {
                at: Instant::now(),
                result: Ok(()),
            }),
        }))
    }

    /// Reads the file if that is due. Its modification time may be the same after a replacement.
    ///
    /// # Errors
    /// Why the file cannot be used. The previous keys then stay in effect.
    pub fn reload_if_due(&self) -> Result<(), String> {
        let mut last = self.last_check.lock();
        if last.at.elapsed() >= CHECK_INTERVAL {
            let keys = read(&self.file).map_err(|why| {
                format!(
                    "the new token keys cannot be used; the previous ones stay in effect: {why}"
                )
            });
            last.result = keys.map(|keys| self.keys.store(Arc::new(keys)));
            last.at = Instant::now();
        }
        last.result.clone()
    }

    /// # Errors
    /// [`BadToken`].
    pub fn check(&self, token: &str) -> Result<Bearer, BadToken> {
        // The task `certificates` reports a failure.
        let _ = self.reload_if_due();
        let now_s = clock::now_ms() / 1000;
        self.keys.load().check(token, &self.expected, now_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use timberline_config::Maybe;

    #[test]
    fn an_unusable_file_is_reported_until_it_is_repaired() {
        let keys = r#"{"keys":[{"kty":"EC","crv":"P-256","kid":"a","x":"axfR8uEsQkf4vOblY6RA8ncDfYEt6zOg9KE5RdiYwpY","y":"T-NC4v4af5uO5-tKfA-eFivOM1drMV7Oy7ZAaDe_UfU"}]}"#;
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, keys).unwrap();
        let access = AccessSection {
            token_keys_file: Maybe(Some(file.path().to_owned())),
            ..AccessSection::default()
        };
        let tokens = Tokens::load(&access).unwrap().unwrap();
        for (text, is_usable) in [("<html>", false), ("<html>", false), (keys, true)] {
            let modified = file.as_file().metadata().unwrap().modified().unwrap();
            std::fs::write(&file, text).unwrap();
            file.as_file().set_modified(modified).unwrap();
            tokens.last_check.lock().at -= CHECK_INTERVAL;
            assert_eq!(tokens.reload_if_due().is_ok(), is_usable);
        }
    }
}
