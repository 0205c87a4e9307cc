//! Users who log in with a password.

use std::sync::Arc;

use timberline_proto::error::ApiError;
use timberline_proto::v1::{ScramCredential, ScramMechanism};

/// Maximum length of a user name, in bytes.
const NAME_BYTES_MAX: usize = 249;
/// Allowed SCRAM iteration counts. The minimum is from RFC 7677.
const ITERATIONS: std::ops::RangeInclusive<u32> = 4096..=16_384;
const SALT_BYTES: std::ops::RangeInclusive<usize> = 1..=128;

/// A user's SCRAM credentials, by mechanism.
#[derive(Clone, Default)]
pub struct User {
    pub credentials: Vec<ScramCredential>,
    pub creation: Creation,
}

impl PartialEq for User {
    fn eq(&self, other: &User) -> bool {
        self.credentials == other.credentials
    }
}

/// Distinguishes a user from earlier and later users of the same name. Only clones are equal. It is
/// not stored, so the users of a snapshot get new ones.
#[derive(Clone, Debug, Default)]
pub struct Creation(Arc<()>);

impl PartialEq for Creation {
    fn eq(&self, other: &Creation) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl std::fmt::Debug for User {
    /// Omits the credentials, which would allow password guessing.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "User({})", self.credentials.len())
    }
}

/// Validates a user name. Names must be ASCII, so that different users cannot have names that look
/// the same.
///
/// # Errors
/// `INVALID_ARGUMENT`.
pub fn check_name(name: &str) -> Result<(), ApiError> {
    let fits = (1..=NAME_BYTES_MAX).contains(&name.len())
        && name
            .bytes()
            .all(|b| b.is_ascii_graphic() && !matches!(b, b':' | b',' | b'='))
        && name != "*";
    fits.ok_or_else(|| ApiError::invalid(
            "name",
            format!(
                "a username must have 1 to {NAME_BYTES_MAX} visible ASCII characters, excluding `:`, `,` and `=`"
            ),
        ))
}

/// # Errors
/// `INVALID_ARGUMENT` if the credential cannot verify a password, or verification would take too
/// long.
pub fn check_credential(credential: &ScramCredential) -> Result<(), ApiError> {
    let key_bytes = match credential.mechanism() {
        ScramMechanism::Sha256 => 32,
        ScramMechanism::Sha512 => 64,
        ScramMechanism::Unspecified => {
            return Err(ApiError::invalid("mechanism", "the mechanism is unknown"));
        }
    };
    if !ITERATIONS.contains(&credential.iterations) {
        let (min, max) = (ITERATIONS.start(), ITERATIONS.end());
        let message = format!("the SCRAM iteration count must be from {min} to {max}");
        return Err(ApiError::invalid("iterations", message));
    }
    let keys = [&credential.stored_key, &credential.server_key];
    if !SALT_BYTES.contains(&credential.salt.len()) || keys.iter().any(|key| key.len() != key_bytes)
    {
        let message = "salt or keys have a wrong length";
        return Err(ApiError::invalid("credential", message));
    }
    Ok(())
}
