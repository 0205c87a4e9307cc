//! Logins with a password. Each belongs to one creation of a user.

use std::sync::Arc;

use timberline_login::{Credential, Mechanism};
use timberline_proto::v1::{ScramCredential, ScramMechanism};
use timberline_state::access::{Access, Creation};

/// The credential against which a caller's password is verified, and the user who had it.
pub struct PasswordLogin {
    pub user: String,
    pub credential: Credential,
    creation: Creation,
}

impl std::fmt::Debug for PasswordLogin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("PasswordLogin").field(&self.user).finish()
    }
}

impl PasswordLogin {
    /// Uses the user's credential for a mechanism, or else the newest one: Kafka's tools change the
    /// password for one mechanism only.
    pub fn of(
        access: &Access,
        user: &str,
        mechanism: Option<Mechanism>,
    ) -> Option<Arc<PasswordLogin>> {
        let known = access.users.get(user)?;
        let mut credentials = known.credentials.iter().rev().filter_map(credential_of);
        let credential = credentials.find(|one| mechanism.is_none_or(|is| is == one.mechanism))?;
        Some(Arc::new(PasswordLogin {
            user: user.to_owned(),
            credential,
            creation: known.creation.clone(),
        }))
    }

    /// Whether the user has not been deleted since. A snapshot of the metadata does not tell, so after
    /// one, the password must be unchanged.
    pub fn is_valid(&self, access: &Access) -> bool {
        access.users.get(&self.user).is_some_and(|user| {
            let mut keys = user.credentials.iter().map(|one| &one.stored_key);
            user.creation == self.creation || keys.any(|key| *key == self.credential.stored_key)
        })
    }
}

fn credential_of(stored: &ScramCredential) -> Option<Credential> {
    Some(Credential {
        mechanism: match stored.mechanism() {
            ScramMechanism::Sha256 => Mechanism::Sha256,
            ScramMechanism::Sha512 => Mechanism::Sha512,
            ScramMechanism::Unspecified => return None,
        },
        iterations: stored.iterations,
        salt: stored.salt.to_vec(),
        stored_key: stored.stored_key.to_vec(),
        server_key: stored.server_key.to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use timberline_state::access::User;

    use super::*;

    fn with_password(key: u8, creation: &Creation) -> Access {
        let credentials = vec![ScramCredential {
            mechanism: ScramMechanism::Sha256.into(),
            stored_key: vec![key; 32].into(),
            ..ScramCredential::default()
        }];
        let user = User {
            credentials,
            creation: creation.clone(),
        };
        Access {
            users: [("ann".to_owned(), user)].into_iter().collect(),
            ..Access::default()
        }
    }

    #[test]
    fn a_login_outlasts_a_new_password_or_a_snapshot_but_not_its_user() {
        let (first, second) = (Creation::default(), Creation::default());
        let login = PasswordLogin::of(&with_password(1, &first), "ann", None).unwrap();
        assert!(login.is_valid(&with_password(2, &first)));
        assert!(login.is_valid(&with_password(1, &second)));
        assert!(!login.is_valid(&with_password(2, &second)));
        assert!(!login.is_valid(&Access::default()));
    }
}
