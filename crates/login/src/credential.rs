//! What is kept of a password.

use std::num::NonZeroU32;

use ring::rand::{SecureRandom, SystemRandom};
use ring::{digest, hmac, pbkdf2};

/// How often a password is hashed unless somebody says otherwise, and at most: each login costs the broker so much.
pub const ITERATIONS: u32 = 4096;
/// See [`ITERATIONS`].
pub const ITERATIONS_MAX: u32 = 16_384;
const SALT_BYTES: usize = 16;

/// The hash that a proof is made with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Mechanism {
    /// SCRAM-SHA-256.
    Sha256,
    /// SCRAM-SHA-512.
    Sha512,
}

impl Mechanism {
    /// Both.
    pub const ALL: [Mechanism; 2] = [Mechanism::Sha256, Mechanism::Sha512];

    /// As clients name it.
    pub fn name(self) -> &'static str {
        match self {
            Mechanism::Sha256 => "SCRAM-SHA-256",
            Mechanism::Sha512 => "SCRAM-SHA-512",
        }
    }

    fn hmac(self) -> hmac::Algorithm {
        match self {
            Mechanism::Sha256 => hmac::HMAC_SHA256,
            Mechanism::Sha512 => hmac::HMAC_SHA512,
        }
    }

    fn pbkdf2(self) -> pbkdf2::Algorithm {
        match self {
            Mechanism::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            Mechanism::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        }
    }

    pub(crate) fn hash(self, bytes: &[u8]) -> Vec<u8> {
        let algorithm = match self {
            Mechanism::Sha256 => &digest::SHA256,
            Mechanism::Sha512 => &digest::SHA512,
        };
        digest::digest(algorithm, bytes).as_ref().to_vec()
    }

    pub(crate) fn sign(self, key: &[u8], text: &[u8]) -> Vec<u8> {
        let key = hmac::Key::new(self.hmac(), key);
        hmac::sign(&key, text).as_ref().to_vec()
    }

    /// Bytes of a hash.
    pub fn hash_bytes(self) -> usize {
        self.hmac().digest_algorithm().output_len()
    }
}

/// Bytes that nobody can guess.
pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    // It fails where the system has no source of randomness at all: then nothing here can be trusted.
    assert!(
        SystemRandom::new().fill(&mut bytes).is_ok(),
        "the system's random number generator failed"
    );
    bytes
}

/// Whether both are the same, in a time that does not say where they differ.
pub(crate) fn same(a: &[u8], b: &[u8]) -> bool {
    let differing = a.iter().zip(b).fold(0, |all, (a, b)| all | (a ^ b));
    a.len() == b.len() && differing == 0
}

/// What a password is checked with.
#[derive(Clone, PartialEq, Eq)]
pub struct Credential {
    /// The hash.
    pub mechanism: Mechanism,
    /// How often it was applied.
    pub iterations: u32,
    /// What the password was mixed with.
    pub salt: Vec<u8>,
    /// Proves the client.
    pub stored_key: Vec<u8>,
    /// Proves the server.
    pub server_key: Vec<u8>,
}

impl std::fmt::Debug for Credential {
    /// Without what a password could be guessed by.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} x {}", self.mechanism.name(), self.iterations)
    }
}

impl Credential {
    /// Of a new password.
    pub fn new(mechanism: Mechanism, password: &str, iterations: u32) -> Credential {
        let salt = random::<SALT_BYTES>().to_vec();
        let salted = salt_password(mechanism, password, &salt, iterations);
        Credential::of_salted(mechanism, iterations, salt, &salted)
    }

    /// Of a password that a client has salted.
    pub fn of_salted(
        mechanism: Mechanism,
        iterations: u32,
        salt: Vec<u8>,
        salted: &[u8],
    ) -> Credential {
        Credential {
            mechanism,
            iterations,
            salt,
            stored_key: mechanism.hash(&mechanism.sign(salted, b"Client Key")),
            server_key: mechanism.sign(salted, b"Server Key"),
        }
    }

    /// One that no password fits, the same for a name each time.
    pub(crate) fn of_nobody(mechanism: Mechanism, secret: &[u8], name: &str) -> Credential {
        let mut salt = mechanism.sign(secret, name.as_bytes());
        salt.truncate(SALT_BYTES);
        Credential {
            mechanism,
            iterations: ITERATIONS,
            salt,
            stored_key: vec![0; mechanism.hash_bytes()],
            server_key: vec![0; mechanism.hash_bytes()],
        }
    }

    /// Whether this is the password. Takes about a millisecond, whatever the outcome.
    pub fn fits(&self, password: &str) -> bool {
        let salted = salt_password(self.mechanism, password, &self.salt, self.iterations);
        let key = self.mechanism.sign(&salted, b"Client Key");
        same(&self.mechanism.hash(&key), &self.stored_key)
    }

    /// Takes as long as [`Credential::fits`] of a user's, for a user that does not exist.
    pub fn fits_nobody(password: &str) -> bool {
        Credential::of_nobody(Mechanism::Sha512, &[], "").fits(password)
    }
}

pub(crate) fn salt_password(
    mechanism: Mechanism,
    password: &str,
    salt: &[u8],
    iterations: u32,
) -> Vec<u8> {
    let iterations = NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN);
    let mut salted = vec![0; mechanism.hash_bytes()];
    pbkdf2::derive(
        mechanism.pbkdf2(),
        iterations,
        salt,
        password.as_bytes(),
        &mut salted,
    );
    salted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_fits_what_was_kept_of_it_and_no_other_does() {
        for mechanism in Mechanism::ALL {
            let kept = Credential::new(mechanism, "pencil", ITERATIONS);
            assert!(kept.fits("pencil"));
            assert!(!kept.fits("Pencil"));
            assert!(!kept.fits(""));
            let again = Credential::new(mechanism, "pencil", ITERATIONS);
            assert_ne!(kept.salt, again.salt);
            assert!(!format!("{kept:?}").contains(&format!("{:?}", kept.stored_key)));
        }
        assert!(!Credential::fits_nobody(""));
    }
}
