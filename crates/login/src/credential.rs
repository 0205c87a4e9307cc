//! Stored SCRAM credentials.

use std::num::NonZeroU32;

use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use aws_lc_rs::{digest, hmac, pbkdf2};

/// The default PBKDF2 iteration count.
pub const ITERATIONS: u32 = 4096;
/// The maximum iteration count, which bounds the broker's cost of checking a password.
pub const ITERATIONS_MAX: u32 = 16_384;
const SALT_BYTES: usize = 16;

/// A SCRAM mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Mechanism {
    /// SCRAM-SHA-256.
    Sha256,
    /// SCRAM-SHA-512.
    Sha512,
}

impl Mechanism {
    /// All mechanisms.
    pub const ALL: [Mechanism; 2] = [Mechanism::Sha256, Mechanism::Sha512];

    /// The SASL mechanism name.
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

    /// The hash length in bytes.
    pub fn hash_bytes(self) -> usize {
        self.hmac().digest_algorithm().output_len()
    }
}

/// Cryptographically secure random bytes.
pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    // Fails only if the system has no source of randomness, which makes authentication unsafe.
    assert!(
        SystemRandom::new().fill(&mut bytes).is_ok(),
        "the system's random number generator failed"
    );
    bytes
}

/// Compares in constant time.
pub(crate) fn constant_time_eq(a: &[u8], b: &[u8]) -> bool {
    let differing = a.iter().zip(b).fold(0, |all, (a, b)| all | (a ^ b));
    a.len() == b.len() && differing == 0
}

/// The stored values that verify a password.
#[derive(Clone, PartialEq, Eq)]
pub struct Credential {
    /// The SCRAM mechanism.
    pub mechanism: Mechanism,
    /// The PBKDF2 iteration count.
    pub iterations: u32,
    /// The salt.
    pub salt: Vec<u8>,
    /// The key that verifies the client's SCRAM proof.
    pub stored_key: Vec<u8>,
    /// The key that produces the server's SCRAM signature.
    pub server_key: Vec<u8>,
}

impl std::fmt::Debug for Credential {
    /// Omits the values that would allow guessing the password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} x {}", self.mechanism.name(), self.iterations)
    }
}

impl Credential {
    /// Derives a credential from a password, with a random salt.
    pub fn new(mechanism: Mechanism, password: &str, iterations: u32) -> Credential {
        let salt = random::<SALT_BYTES>().to_vec();
        let salted = salt_password(mechanism, password, &salt, iterations);
        Credential::of_salted(mechanism, iterations, salt, &salted)
    }

    /// Derives a credential from a password that the client has already salted.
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

    /// A fake credential that matches no password and is stable for each name.
    pub(crate) fn decoy(mechanism: Mechanism, secret: &[u8], name: &str) -> Credential {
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

    /// Verifies a password. Takes about a millisecond, whatever the outcome.
    pub fn verify(&self, password: &str) -> bool {
        let salted = salt_password(self.mechanism, password, &self.salt, self.iterations);
        let key = self.mechanism.sign(&salted, b"Client Key");
        constant_time_eq(&self.mechanism.hash(&key), &self.stored_key)
    }

    /// Spends the same time as [`Credential::verify`], for a user that does not exist.
    pub fn verify_decoy(password: &str) -> bool {
        Credential::decoy(Mechanism::Sha512, &[], "").verify(password)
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
    fn only_the_correct_password_verifies() {
        for mechanism in Mechanism::ALL {
            let credential = Credential::new(mechanism, "pencil", ITERATIONS);
            assert!(credential.verify("pencil"));
            assert!(!credential.verify("Pencil"));
            assert!(!credential.verify(""));
            let again = Credential::new(mechanism, "pencil", ITERATIONS);
            assert_ne!(credential.salt, again.salt);
            assert!(!format!("{credential:?}").contains(&format!("{:?}", credential.stored_key)));
        }
        assert!(!Credential::verify_decoy(""));
    }
}
