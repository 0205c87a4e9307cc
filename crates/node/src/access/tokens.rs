//! Token verification keys, reloaded when their file changes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use timberline_login::{BadToken, Bearer, Expected, TokenKeys};

use crate::Error;
use crate::base::clock;
use crate::base::config::AccessSection;

/// Minimum interval between checks of the file, even if tokens name unknown keys.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Validates tokens against the current keys.
pub(crate) struct Tokens {
    file: PathBuf,
    expected: Expected,
    keys: ArcSwap<TokenKeys>,
    last_check: Mutex<(Instant, Option<SystemTime>)>,
}

fn read(file: &PathBuf) -> Result<TokenKeys, String> {
    let text = std::fs::read_to_string(file).map_err(|error| error.to_string())?;
    TokenKeys::read(text.trim_start_matches('\u{feff}'))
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
        let tokens = Tokens {
            file: file.clone(),
            expected: Expected {
                issuer: access.token_issuer.clone(),
                audience: access.token_audience.clone(),
            },
            keys: ArcSwap::from_pointee(keys),
            last_check: Mutex::new((Instant::now(), None)),
        };
        tokens.last_check.lock().1 = tokens.changed_at();
        Ok(Some(tokens))
    }

    fn changed_at(&self) -> Option<SystemTime> {
        std::fs::metadata(&self.file).ok()?.modified().ok()
    }

    fn reload_if_changed(&self) {
        let mut last_check = self.last_check.lock();
        if last_check.0.elapsed() < CHECK_INTERVAL {
            return;
        }
        let changed_at = self.changed_at();
        let is_new =
            std::mem::replace(&mut *last_check, (Instant::now(), changed_at)).1 != changed_at;
        drop(last_check);
        if !is_new {
            return;
        }
        match read(&self.file) {
            Ok(keys) => self.keys.store(Arc::new(keys)),
            Err(why) => {
                tracing::error!(
                    why,
                    "the new token keys cannot be used; the previous ones stay in effect"
                );
            }
        }
    }

    /// # Errors
    /// [`BadToken`].
    pub(crate) fn check(&self, token: &str) -> Result<Bearer, BadToken> {
        self.reload_if_changed();
        let now_s = clock::now_ms() / 1000;
        self.keys.load().check(token, &self.expected, now_s)
    }
}
