//! Authenticates callers by certificate, password, SCRAM or token.

use std::sync::Arc;
use std::time::Duration;

use timberline_login::{Challenge, Credential, First, LEEWAY_S, Mechanism, Refused};
use timberline_proto::error::ApiError;
use timberline_proto::v1::{ScramCredential, ScramMechanism};

use super::{Session, blocking};
use crate::access::{Entry, LOGIN, Lasts, User, unauthenticated};
use crate::clock;

/// Delay after a failed authentication, to slow down guessing.
const REFUSAL_DELAY: Duration = Duration::from_millis(300);

/// A SCRAM exchange awaiting the client's proof.
pub struct Asked {
    user: String,
    challenge: Challenge,
}

impl Asked {
    /// The challenge to send to the client.
    pub fn message(&self) -> &str {
        self.challenge.message()
    }
}

fn mechanism_of(told: ScramMechanism) -> Option<Mechanism> {
    match told {
        ScramMechanism::Sha256 => Some(Mechanism::Sha256),
        ScramMechanism::Sha512 => Some(Mechanism::Sha512),
        ScramMechanism::Unspecified => None,
    }
}

fn credential_of(kept: &ScramCredential) -> Option<Credential> {
    Some(Credential {
        mechanism: mechanism_of(kept.mechanism())?,
        iterations: kept.iterations,
        salt: kept.salt.to_vec(),
        stored_key: kept.stored_key.to_vec(),
        server_key: kept.server_key.to_vec(),
    })
}

impl Session {
    /// Whether the caller must authenticate before making requests.
    pub fn must_log_in(&self) -> bool {
        self.core().access.is_enforced() && self.caller.user().is_none()
    }

    /// Whether the caller's user was deleted or its token has expired.
    pub fn login_is_over(&self) -> bool {
        let core = self.core();
        let user = self.caller.user().filter(|_| core.access.is_enforced());
        user.is_some_and(|user| user.is_over(&core.metadata.rights()).is_some())
    }

    /// Audits a request that lacks the required authentication.
    pub fn note_no_login(&self) {
        let why = "the client sends requests without a login; clients need a user and a password";
        self.note_login("", "refused", why);
    }

    /// Rejects and audits missing or malformed credentials.
    pub fn refuse_login(&self, why: &str) -> ApiError {
        self.refuse_at_once("", why, self.core().access.is_enforced())
    }

    fn credentials(&self, user: &str) -> Vec<Credential> {
        let rights = self.core().metadata.rights();
        let known = rights.access().users.get(user);
        let kept = known.into_iter().flat_map(|user| &user.credentials);
        kept.filter_map(credential_of).collect()
    }

    /// Authenticates with a password. The flag states whether a failure rejects the caller or is
    /// only audited.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, after a delay.
    pub async fn log_in(&self, user: &str, password: &str, must: bool) -> Result<(), ApiError> {
        if !self.caller.is_encrypted() {
            let why = "passwords are accepted over TLS only";
            return Err(self.refuse_at_once(user, why, must));
        }
        let proven = &self.core().access.proven;
        // Use the newest credential: Kafka's tools change the password for one mechanism only.
        let kept = self.credentials(user).into_iter().next_back();
        let knows = kept
            .as_ref()
            .is_some_and(|kept| proven.knows(kept, user, password));
        if !knows {
            let turn = self.core().access.hashes.acquire().await;
            let (tried, password_tried) = (kept.clone(), password.to_owned());
            let fits = blocking(move || match tried {
                Some(kept) => kept.fits(&password_tried),
                None => Credential::fits_nobody(&password_tried),
            });
            let fits = fits.await?;
            drop(turn);
            match (fits, &kept) {
                (true, Some(kept)) => proven.remember(kept, user, password),
                _ => return Err(self.refuse(user, &Refused::Wrong.to_string(), must).await),
            }
        }
        self.known_as(user, Lasts::Listed)
    }

    /// Starts SCRAM authentication with the client's first message.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`.
    pub async fn ask_for_proof(
        &self,
        mechanism: Mechanism,
        first: &[u8],
    ) -> Result<Asked, ApiError> {
        let first = match First::read(first) {
            Ok(first) => first,
            Err(why) => return Err(self.refuse("", &why.to_string(), true).await),
        };
        let rights = self.core().metadata.rights();
        let kept = self.credentials(&first.user);
        let kept = kept.iter().find(|one| one.mechanism == mechanism);
        Ok(Asked {
            user: first.user.clone(),
            challenge: first.challenge(mechanism, kept, &rights.access().secret),
        })
    }

    /// Verifies the client's proof and returns the server's signature.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, after a delay.
    pub async fn take_proof(&self, asked: Asked, proof: &[u8]) -> Result<String, ApiError> {
        match asked.challenge.finish(proof) {
            Ok(own) => {
                self.known_as(&asked.user, Lasts::Listed)?;
                Ok(own)
            }
            Err(why) => Err(self.refuse(&asked.user, &why.to_string(), true).await),
        }
    }

    /// Authenticates with a signed token. Returns its remaining lifetime in milliseconds.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, after a delay.
    pub async fn log_in_by_token(&self, token: &str, must: bool) -> Result<i64, ApiError> {
        let Some(tokens) = &self.core().access.tokens else {
            return Err(self.refuse_at_once("", "token authentication is not configured", must));
        };
        if !self.caller.is_encrypted() {
            return Err(self.refuse_at_once("", "tokens are accepted over TLS only", must));
        }
        match tokens.check(token) {
            Ok(bearer) => {
                // Allow the same clock skew as the token check.
                let until_ms = (bearer.until_s + LEEWAY_S).saturating_mul(1000);
                self.known_as(&bearer.user, Lasts::Until(until_ms))?;
                Ok((bearer.until_s.saturating_mul(1000) - clock::now_ms()).max(1))
            }
            Err(why) => Err(self.refuse("", &why.to_string(), must).await),
        }
    }

    /// # Errors
    /// `UNAUTHENTICATED` if the connection is authenticated as another user.
    fn known_as(&self, name: &str, lasts: Lasts) -> Result<(), ApiError> {
        let user = User {
            name: Arc::from(name),
            lasts,
        };
        let before = self.caller.login.load_full();
        if before.is_some_and(|before| before.name != user.name) {
            let why = "this connection belongs to another user; open a new one";
            let must = self.core().access.is_enforced();
            return Err(self.refuse_at_once(name, why, must));
        }
        self.caller.login.store(Some(Arc::new(user)));
        self.note_caller();
        Ok(())
    }

    /// Audits a successful login once per connection.
    pub fn note_caller(&self) {
        let audit = &self.core().access.audit;
        let Some(user) = self.caller.user().filter(|_| audit.is_on()) else {
            return;
        };
        if audit.is_new_login(&user.name, &self.caller.address) {
            self.note_login(&user.name, "allowed", "");
        }
    }

    fn note_login(&self, user: &str, outcome: &str, why: &str) {
        let entry = Entry::new(user, self.caller.source(), LOGIN.to_owned(), outcome, why);
        let audit = &self.core().access.audit;
        match why {
            "" => audit.write(&entry),
            _ => audit.refuse(&entry),
        }
    }

    fn refuse_at_once(&self, user: &str, why: &str, must: bool) -> ApiError {
        let outcome = match must {
            true => "refused",
            false => "would be refused",
        };
        self.note_login(user, outcome, why);
        unauthenticated(why)
    }

    async fn refuse(&self, user: &str, why: &str, must: bool) -> ApiError {
        let refused = self.refuse_at_once(user, why, must);
        tokio::time::sleep(REFUSAL_DELAY).await;
        refused
    }
}
