//! The client side of SCRAM.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::credential::{ITERATIONS_MAX, Mechanism, constant_time_eq, random, salt_password};
use crate::exchange::{NONCE_BYTES, ScramError, attribute, text};

/// A SCRAM client.
pub struct ScramClient {
    mechanism: Mechanism,
    password: String,
    nonce: String,
    bare: String,
    /// The expected server signature, set after responding to the challenge.
    expected: Vec<u8>,
}

impl ScramClient {
    /// Starts an exchange.
    pub fn new(mechanism: Mechanism, user: &str, password: &str) -> ScramClient {
        let nonce = STANDARD.encode(random::<NONCE_BYTES>());
        let user = user.replace('=', "=3D").replace(',', "=2C");
        ScramClient {
            mechanism,
            password: password.to_owned(),
            bare: format!("n={user},r={nonce}"),
            nonce,
            expected: Vec::new(),
        }
    }

    /// The first message.
    pub fn first(&self) -> String {
        format!("n,,{}", self.bare)
    }

    /// Responds to the server's challenge.
    ///
    /// # Errors
    /// [`ScramError::Malformed`], including for an excessive iteration count.
    pub fn respond(&mut self, challenge: &[u8]) -> Result<String, ScramError> {
        self.respond_with(challenge, str::to_owned)
    }

    /// Like [`ScramClient::respond`], with a function that transforms the nonce.
    pub(crate) fn respond_with(
        &mut self,
        challenge: &[u8],
        map_nonce: impl Fn(&str) -> String,
    ) -> Result<String, ScramError> {
        let challenge = text(challenge)?;
        let mut fields = challenge.split(',');
        let nonce = attribute(fields.next(), "r")?;
        let salt = STANDARD.decode(attribute(fields.next(), "s")?);
        let salt = salt.map_err(|_| ScramError::Malformed("the salt is not base64"))?;
        let iterations = attribute(fields.next(), "i")?.parse().ok();
        let iterations = iterations.filter(|count| (1..=8 * ITERATIONS_MAX).contains(count));
        let iterations =
            iterations.ok_or(ScramError::Malformed("the number of iterations is invalid"))?;
        if !nonce.starts_with(&self.nonce) || nonce == self.nonce {
            return Err(ScramError::Malformed("the nonce does not match"));
        }
        let mechanism = self.mechanism;
        let salted = salt_password(mechanism, &self.password, &salt, iterations);
        let key = mechanism.sign(&salted, b"Client Key");
        let before = format!("c=biws,r={}", map_nonce(nonce));
        let signed = format!("{},{challenge},{before}", self.bare);
        let signature = mechanism.sign(&mechanism.hash(&key), signed.as_bytes());
        let proof: Vec<u8> = key.iter().zip(signature).map(|(a, b)| a ^ b).collect();
        let server_key = mechanism.sign(&salted, b"Server Key");
        self.expected = mechanism.sign(&server_key, signed.as_bytes());
        Ok(format!("{before},p={}", STANDARD.encode(proof)))
    }

    /// Verifies the server's signature.
    ///
    /// # Errors
    /// [`ScramError::Wrong`].
    pub fn check(&self, last: &[u8]) -> Result<(), ScramError> {
        let proof = STANDARD.decode(attribute(Some(text(last)?), "v")?);
        match proof.is_ok_and(|proof| !proof.is_empty() && constant_time_eq(&proof, &self.expected))
        {
            true => Ok(()),
            false => Err(ScramError::Wrong),
        }
    }
}
