//! Caches the token of a provider, and renews it on each open connection (ADR 0081).
//!
//! **Invariants.** At most one call of the provider runs at a time. A connection is closed before the
//! broker would reject its token, so that an expiry is a retriable failure for every stream.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use timberline_login::{LEEWAY_S, claimed_expiry_s};
use tokio::time::{Instant, sleep, timeout};

use crate::error::{Error, Result};

const PROVIDER_TIMEOUT: Duration = Duration::from_secs(30);
/// The least time between two calls of the provider, or two attempts to renew a connection.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The longest sleep or attempt after which a connection compares its token with the wall clock.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long a token is used after its expiry. The rest of the brokers' leeway is for clock skew.
const GRACE_MS: i64 = LEEWAY_S * 1000 / 2;

type Provider = Box<dyn Fn() -> BoxFuture<'static, Result<String, String>> + Send + Sync>;

/// The times of a token, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lifetime {
    renew_at_ms: i64,
    usable_until_ms: i64,
}

fn now_ms() -> i64 {
    let since_epoch = timberline_runtime::wall_time().duration_since(UNIX_EPOCH);
    since_epoch.unwrap_or_default().as_millis() as i64
}

impl Lifetime {
    fn of(token: &str, now_ms: i64) -> Result<Lifetime, String> {
        let expiry_s = claimed_expiry_s(token)
            .filter(|_| token.bytes().all(|byte| byte.is_ascii_graphic()))
            .ok_or("it returned something other than a JWT with the claim `exp`")?;
        let expiry_ms = expiry_s.saturating_mul(1000);
        let remaining_ms = expiry_ms.saturating_sub(now_ms);
        if remaining_ms <= -GRACE_MS {
            let age_s = remaining_ms.unsigned_abs() / 1000;
            return Err(format!(
                "it returned a token that expired {age_s} s ago, by this machine's clock"
            ));
        }
        Ok(Lifetime {
            renew_at_ms: now_ms + remaining_ms / 2,
            usable_until_ms: expiry_ms.saturating_add(GRACE_MS),
        })
    }
}

pub(crate) struct Tokens {
    provider: Provider,
    latest: Mutex<(String, Lifetime)>,
    /// When the last call of the provider ended, and its result. Locked during a call.
    last_call: tokio::sync::Mutex<Option<(Instant, Result<(), String>)>>,
}

impl Tokens {
    pub(super) fn new(provider: Provider) -> Tokens {
        Tokens {
            provider,
            latest: Mutex::default(),
            last_call: tokio::sync::Mutex::default(),
        }
    }

    /// The latest token, which is empty before the first.
    pub(super) fn text(&self) -> String {
        self.latest.lock().0.clone()
    }

    fn lifetime(&self) -> Lifetime {
        self.latest.lock().1
    }

    /// Waits for the provider only if there is no usable token.
    pub(crate) async fn usable(self: &Arc<Self>) -> Result<Lifetime> {
        match self.lifetime() {
            lifetime if now_ms() < lifetime.usable_until_ms => Ok(lifetime),
            _ => self.renew_if_due().await,
        }
    }

    /// The provider runs in a task, so that a caller's shorter timeout does not cancel it.
    async fn renew_if_due(self: &Arc<Self>) -> Result<Lifetime> {
        let tokens = Arc::clone(self);
        let renewal = tokio::spawn(async move {
            let mut last_call = tokens.last_call.lock().await;
            match &*last_call {
                _ if now_ms() < tokens.lifetime().renew_at_ms => Ok(()),
                Some((ended, result)) if ended.elapsed() < RETRY_INTERVAL => result.clone(),
                _ => {
                    let result = tokens.call_provider().await;
                    if let Err(error) = &result {
                        tracing::warn!(error, "the token provider failed");
                    }
                    *last_call = Some((Instant::now(), result.clone()));
                    result
                }
            }
        });
        let result = renewal.await.map_err(|_| Error::Closed)?;
        result.map_err(|message| Error::TokenUnavailable { message })?;
        Ok(self.lifetime())
    }

    async fn call_provider(&self) -> Result<(), String> {
        let call = AssertUnwindSafe(async { (self.provider)().await }).catch_unwind();
        let token = timeout(PROVIDER_TIMEOUT, call)
            .await
            .map_err(|_| format!("it returned no token within {PROVIDER_TIMEOUT:?}"))?
            .map_err(|_| "it panicked")??;
        let lifetime = Lifetime::of(token.trim(), now_ms())?;
        *self.latest.lock() = (token.trim().to_owned(), lifetime);
        Ok(())
    }

    /// Keeps a connection's login valid. `present` makes a call on that connection, which carries the
    /// latest token. Returns when the last token that the broker has accepted is no longer usable.
    pub(crate) async fn keep_valid<F: Future<Output = bool>>(
        self: &Arc<Self>,
        mut accepted: Lifetime,
        present: impl Fn() -> F,
    ) {
        while now_ms() < accepted.usable_until_ms {
            let due_in_ms = u64::try_from(accepted.renew_at_ms - now_ms()).unwrap_or(0);
            sleep(Duration::from_millis(due_in_ms).clamp(RETRY_INTERVAL, CHECK_INTERVAL)).await;
            if now_ms() < accepted.renew_at_ms {
                continue;
            }
            let attempt = async {
                let latest = self.renew_if_due().await.ok()?;
                let is_newer = latest.usable_until_ms > accepted.usable_until_ms;
                (is_newer && present().await).then_some(latest)
            };
            if let Ok(Some(latest)) = timeout(CHECK_INTERVAL, attempt).await {
                accepted = latest;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    use super::*;

    fn token(claims: &str) -> String {
        format!("e30.{}.c2VjcmV0", URL_SAFE_NO_PAD.encode(claims))
    }

    #[test]
    fn a_token_is_renewed_halfway_to_its_expiry() {
        let lifetime = Lifetime::of(&token(r#"{"exp":1100.5}"#), 1_000_000).unwrap();
        assert_eq!(lifetime.renew_at_ms, 1_050_000);
        assert_eq!(lifetime.usable_until_ms, 1_130_000);
        assert!(Lifetime::of(&token(r#"{"exp":1e300}"#), 1_000_000).is_ok());
    }

    #[test]
    fn an_unusable_token_is_refused_without_being_shown() {
        let valid = token(r#"{"exp":1100}"#);
        for (text, cause) in [
            (token(r#"{"exp":900}"#), "expired 100 s ago"),
            (token(r#"{"exp":-1e300}"#), "expired"),
            (token("{}"), "JWT"),
            (format!("Bearer {valid}"), "JWT"),
            (String::new(), "JWT"),
        ] {
            let error = Lifetime::of(&text, 1_000_000).unwrap_err();
            assert!(error.contains(cause) && !error.contains("e30"), "{error}");
        }
    }
}
