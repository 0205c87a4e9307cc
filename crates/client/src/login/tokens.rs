//! Caches the token of a provider, and renews it on each open connection.
//!
//! **Invariants.** At most one call of the provider runs at a time. A connection replaces its token only
//! with one that its broker has accepted, and is closed before that broker would reject it. No call thus fails
//! permanently because of a token.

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

/// A token and its times, in milliseconds since the Unix epoch.
#[derive(Clone, Default)]
pub(crate) struct Token {
    text: Arc<str>,
    renew_at_ms: i64,
    usable_until_ms: i64,
}

/// A broker's response to a call with a token.
pub(crate) enum Verdict {
    Accepted,
    Refused(String),
    /// The call has failed for another reason.
    Unknown,
}

fn now_ms() -> i64 {
    let since_epoch = timberline_runtime::wall_time().duration_since(UNIX_EPOCH);
    since_epoch.unwrap_or_default().as_millis() as i64
}

impl Token {
    pub(crate) fn authorization(&self) -> String {
        format!("Bearer {}", self.text)
    }

    fn is_usable(&self) -> bool {
        now_ms() < self.usable_until_ms
    }

    fn parse(token: &str, now_ms: i64) -> Result<Token, String> {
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
        Ok(Token {
            text: token.into(),
            renew_at_ms: now_ms + remaining_ms / 2,
            usable_until_ms: expiry_ms.saturating_add(GRACE_MS),
        })
    }
}

pub(crate) struct Tokens {
    provider: Provider,
    /// The provider's last token, which is empty at first. A refusal makes its renewal due.
    latest: Mutex<Token>,
    /// The last one that a broker has accepted.
    accepted: Mutex<Token>,
    /// When the last call of the provider ended, and its result. Locked during a call.
    last_call: tokio::sync::Mutex<Option<(Instant, Result<(), String>)>>,
}

impl Tokens {
    pub(super) fn new(provider: Provider) -> Tokens {
        Tokens {
            provider,
            latest: Mutex::default(),
            accepted: Mutex::default(),
            last_call: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn latest(&self) -> Token {
        self.latest.lock().clone()
    }

    /// Finds a token for a new connection. `present` makes a call on that connection.
    pub(crate) async fn log_in<F: Future<Output = Verdict>>(
        self: &Arc<Self>,
        present: impl Fn(&Token) -> F,
    ) -> Result<Token> {
        let accepted = Some(self.accepted.lock().clone()).filter(Token::is_usable);
        // While a token works, the open connections renew it, and a new one need not wait for the provider.
        let latest = match &accepted {
            Some(_) => self.latest(),
            None => self.renew_if_due().await?,
        };
        let older = accepted.filter(|accepted| accepted.text != latest.text);
        let mut refusal = String::new();
        for token in [latest].into_iter().chain(older) {
            match self.try_token(&token, &present).await {
                Verdict::Accepted | Verdict::Unknown => return Ok(token),
                Verdict::Refused(reason) => refusal = reason,
            }
        }
        *self.accepted.lock() = Token::default();
        let message = format!("a broker has refused its token: {refusal}");
        Err(Error::TokenUnavailable { message })
    }

    async fn try_token<F: Future<Output = Verdict>>(
        &self,
        token: &Token,
        present: &impl Fn(&Token) -> F,
    ) -> Verdict {
        let verdict = present(token).await;
        let mut latest = self.latest.lock();
        match &verdict {
            Verdict::Accepted => *self.accepted.lock() = token.clone(),
            Verdict::Refused(reason) => {
                tracing::warn!(reason, "a broker has refused the provider's token");
                if latest.text == token.text {
                    latest.renew_at_ms = 0;
                }
            }
            Verdict::Unknown => {}
        }
        verdict
    }

    /// The provider runs in a task, so that a caller's shorter timeout does not cancel it.
    async fn renew_if_due(self: &Arc<Self>) -> Result<Token> {
        let tokens = Arc::clone(self);
        let renewal = tokio::spawn(async move {
            let mut last_call = tokens.last_call.lock().await;
            match &*last_call {
                _ if now_ms() < tokens.latest().renew_at_ms => Ok(()),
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
        Ok(self.latest())
    }

    async fn call_provider(&self) -> Result<(), String> {
        let call = AssertUnwindSafe(async { (self.provider)().await }).catch_unwind();
        let token = timeout(PROVIDER_TIMEOUT, call)
            .await
            .map_err(|_| format!("it returned no token within {PROVIDER_TIMEOUT:?}"))?
            .map_err(|_| "it panicked")??;
        *self.latest.lock() = Token::parse(token.trim(), now_ms())?;
        Ok(())
    }

    /// Keeps a connection's login valid, and passes each token that its broker accepts to `adopt`. Returns when
    /// the last of them is no longer usable.
    pub(crate) async fn keep_valid<F: Future<Output = Verdict>>(
        self: &Arc<Self>,
        mut current: Token,
        present: impl Fn(&Token) -> F,
        adopt: impl Fn(&Token),
    ) {
        while current.is_usable() {
            let due_in_ms = u64::try_from(current.renew_at_ms - now_ms()).unwrap_or(0);
            sleep(Duration::from_millis(due_in_ms).clamp(RETRY_INTERVAL, CHECK_INTERVAL)).await;
            if now_ms() < current.renew_at_ms {
                continue;
            }
            let attempt = async {
                let latest = self.renew_if_due().await.ok();
                let newer =
                    latest.filter(|latest| latest.usable_until_ms > current.usable_until_ms)?;
                matches!(self.try_token(&newer, &present).await, Verdict::Accepted).then_some(newer)
            };
            if let Ok(Some(newer)) = timeout(CHECK_INTERVAL, attempt).await {
                adopt(&newer);
                current = newer;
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
        let parsed = Token::parse(&token(r#"{"exp":1100.5}"#), 1_000_000).unwrap();
        assert_eq!(parsed.renew_at_ms, 1_050_000);
        assert_eq!(parsed.usable_until_ms, 1_130_000);
        assert!(Token::parse(&token(r#"{"exp":1e300}"#), 1_000_000).is_ok());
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
            let error = Token::parse(&text, 1_000_000).err().unwrap();
            assert!(error.contains(cause) && !error.contains("e30"), "{error}");
        }
    }
}
