//! Authenticates callers by certificate, password, SCRAM or token.

use std::sync::Arc;
use std::time::Duration;

use timberline_login::{Challenge, ClientFirst, Credential, LEEWAY_S, Mechanism, ScramError};
use timberline_proto::error::ApiError;
use timberline_proto::v1::{ScramCredential, ScramMechanism};

use super::{Session, blocking};
use crate::access::{Entry, LOGIN, User, Validity, unauthenticated};
use crate::base::clock;

/// Delay after a failed authentication, to slow down guessing.
const FAILURE_DELAY: Duration = Duration::from_millis(300);

/// A SCRAM exchange awaiting the client's proof.
pub struct PendingScram {
    user: String,
    challenge: Challenge,
}

impl PendingScram {
    /// The challenge to send to the client.
    pub fn message(&self) -> &str {
        self.challenge.message()
    }
}

fn mechanism_of(mechanism: ScramMechanism) -> Option<Mechanism> {
    match mechanism {
        ScramMechanism::Sha256 => Some(Mechanism::Sha256),
        ScramMechanism::Sha512 => Some(Mechanism::Sha512),
        ScramMechanism::Unspecified => None,
    }
}

fn credential_of(stored: &ScramCredential) -> Option<Credential> {
    Some(Credential {
        mechanism: mechanism_of(stored.mechanism())?,
        iterations: stored.iterations,
        salt: stored.salt.to_vec(),
        stored_key: stored.stored_key.to_vec(),
        server_key: stored.server_key.to_vec(),
    })
}

impl Session {
    /// Whether the caller must authenticate before making requests.
    pub fn must_log_in(&self) -> bool {
        self.node.access.is_enforced() && self.caller.user().is_none()
    }

    /// Whether the caller's user was deleted or its token has expired.
    pub fn login_has_expired(&self) -> bool {
        let node = &self.node;
        let user = self.caller.user().filter(|_| node.access.is_enforced());
        user.is_some_and(|user| user.expiry_reason(&node.metadata.acls()).is_some())
    }

    /// Audits a request that lacks the required authentication.
    pub fn audit_missing_login(&self) {
        let reason =
            "the client sends requests without a login; clients need a user and a password";
        self.audit_login("", "refused", reason);
    }

    /// Rejects and audits missing or malformed credentials.
    pub fn reject_login(&self, reason: &str) -> ApiError {
        self.reject_now("", reason, self.node.access.is_enforced())
    }

    fn credentials(&self, user: &str) -> Vec<Credential> {
        let rights = self.node.metadata.acls();
        let known = rights.access().users.get(user);
        let stored = known.into_iter().flat_map(|user| &user.credentials);
        stored.filter_map(credential_of).collect()
    }

    /// Authenticates with a password. If `required` is set, a failure rejects the caller; otherwise
    /// it is only audited.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, after a delay.
    pub async fn log_in(&self, user: &str, password: &str, required: bool) -> Result<(), ApiError> {
        if !self.caller.is_encrypted() {
            let reason = "passwords are accepted over TLS only";
            return Err(self.reject_now(user, reason, required));
        }
        let cache = &self.node.access.password_cache;
        // Use the newest credential: Kafka's tools change the password for one mechanism only.
        let stored = self.credentials(user).into_iter().next_back();
        let knows = stored
            .as_ref()
            .is_some_and(|stored| cache.contains(stored, user, password));
        if !knows {
            let permit = self.node.access.hash_permits.acquire().await;
            let (tried, password_tried) = (stored.clone(), password.to_owned());
            let fits = blocking(move || match tried {
                Some(stored) => stored.verify(&password_tried),
                None => Credential::verify_decoy(&password_tried),
            });
            let fits = fits.await?;
            drop(permit);
            match (fits, &stored) {
                (true, Some(stored)) => cache.remember(stored, user, password),
                _ => {
                    return Err(self
                        .reject_after_delay(user, &ScramError::Wrong.to_string(), required)
                        .await);
                }
            }
        }
        self.set_user(user, Validity::WhileUserExists)
    }

    /// Starts SCRAM authentication with the client's first message.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`.
    pub async fn begin_scram(
        &self,
        mechanism: Mechanism,
        first: &[u8],
    ) -> Result<PendingScram, ApiError> {
        let first = match ClientFirst::read(first) {
            Ok(first) => first,
            Err(reason) => {
                return Err(self.reject_after_delay("", &reason.to_string(), true).await);
            }
        };
        let rights = self.node.metadata.acls();
        let stored = self.credentials(&first.user);
        let stored = stored
            .iter()
            .find(|credential| credential.mechanism == mechanism);
        Ok(PendingScram {
            user: first.user.clone(),
            challenge: first.challenge(mechanism, stored, &rights.access().secret),
        })
    }

    /// Verifies the client's proof and returns the server's signature.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, after a delay.
    pub async fn finish_scram(
        &self,
        pending: PendingScram,
        proof: &[u8],
    ) -> Result<String, ApiError> {
        match pending.challenge.finish(proof) {
            Ok(own) => {
                self.set_user(&pending.user, Validity::WhileUserExists)?;
                Ok(own)
            }
            Err(reason) => Err(self
                .reject_after_delay(&pending.user, &reason.to_string(), true)
                .await),
        }
    }

    /// Authenticates with a signed token. Returns its remaining lifetime in milliseconds.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, after a delay.
    pub async fn log_in_by_token(&self, token: &str, required: bool) -> Result<i64, ApiError> {
        let Some(tokens) = &self.node.access.tokens else {
            return Err(self.reject_now("", "token authentication is not configured", required));
        };
        if !self.caller.is_encrypted() {
            return Err(self.reject_now("", "tokens are accepted over TLS only", required));
        }
        match tokens.check(token) {
            Ok(bearer) => {
                // Allow the same clock skew as the token check.
                let until_ms = (bearer.until_s + LEEWAY_S).saturating_mul(1000);
                self.set_user(&bearer.user, Validity::Until(until_ms))?;
                Ok((bearer.until_s.saturating_mul(1000) - clock::now_ms()).max(1))
            }
            Err(reason) => Err(self
                .reject_after_delay("", &reason.to_string(), required)
                .await),
        }
    }

    /// # Errors
    /// `UNAUTHENTICATED` if the connection is authenticated as another user.
    fn set_user(&self, name: &str, validity: Validity) -> Result<(), ApiError> {
        let user = User {
            name: Arc::from(name),
            validity,
        };
        let before = self.caller.login.load_full();
        if before.is_some_and(|before| before.name != user.name) {
            let reason = "this connection belongs to another user; open a new one";
            let required = self.node.access.is_enforced();
            return Err(self.reject_now(name, reason, required));
        }
        self.caller.login.store(Some(Arc::new(user)));
        self.audit_login_once();
        Ok(())
    }

    /// Audits a successful login once per connection.
    pub fn audit_login_once(&self) {
        let audit = &self.node.access.audit;
        let Some(user) = self.caller.user().filter(|_| audit.is_on()) else {
            return;
        };
        if audit.is_new_login(&user.name, &self.caller.address) {
            self.audit_login(&user.name, "allowed", "");
        }
    }

    fn audit_login(&self, user: &str, outcome: &str, reason: &str) {
        let entry = Entry::new(
            user,
            self.caller.source(),
            LOGIN.to_owned(),
            outcome,
            reason,
        );
        let audit = &self.node.access.audit;
        match reason {
            "" => audit.write(&entry),
            _ => audit.record_denial(&entry),
        }
    }

    fn reject_now(&self, user: &str, reason: &str, required: bool) -> ApiError {
        let outcome = match required {
            true => "refused",
            false => "would be refused",
        };
        self.audit_login(user, outcome, reason);
        unauthenticated(reason)
    }

    async fn reject_after_delay(&self, user: &str, reason: &str, required: bool) -> ApiError {
        let rejected = self.reject_now(user, reason, required);
        tokio::time::sleep(FAILURE_DELAY).await;
        rejected
    }
}
