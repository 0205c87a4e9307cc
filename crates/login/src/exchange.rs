//! The server side of SCRAM: two client messages and two responses.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::credential::{Credential, Mechanism, constant_time_eq, random};

/// Maximum message size.
const MESSAGE_BYTES_MAX: usize = 4096;
pub(crate) const NONCE_BYTES: usize = 18;

/// An authentication failure. A wrong password and an unknown user are indistinguishable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScramError {
    /// The message is not valid SCRAM.
    #[error("malformed authentication message: {0}")]
    Malformed(&'static str),
    /// The client's SCRAM proof is incorrect.
    #[error("unknown user or wrong password")]
    Wrong,
}

/// The client's first message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientFirst {
    /// The claimed user name.
    pub user: String,
    nonce: String,
    /// The message without its GS2 header.
    bare: String,
    /// The GS2 header, which the client's final message repeats.
    header: String,
}

/// The server's challenge, and the state needed to verify the reply.
pub struct Challenge {
    credential: Credential,
    /// The client's part of the nonce. `nonce` combines the client's and the server's parts.
    client_nonce: String,
    nonce: String,
    header: String,
    /// The first two messages, concatenated for signing.
    signed: String,
    server_first: String,
}

/// The value of `KEY=VALUE`.
pub(crate) fn attribute<'a>(text: Option<&'a str>, key: &str) -> Result<&'a str, ScramError> {
    let value = text.and_then(|text| text.strip_prefix(key)?.strip_prefix('='));
    value.ok_or(ScramError::Malformed("an attribute is missing"))
}

/// Unescapes a user name: `=2C` is a comma and `=3D` an equals sign.
fn unescape(name: &str) -> Result<String, ScramError> {
    let mut parts = name.split('=');
    let mut whole = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (character, rest) = match part.split_at_checked(2) {
            Some(("2C", rest)) => (',', rest),
            Some(("3D", rest)) => ('=', rest),
            _ => return Err(ScramError::Malformed("invalid escape in the name")),
        };
        whole.push(character);
        whole.push_str(rest);
    }
    Ok(whole)
}

pub(crate) fn text(message: &[u8]) -> Result<&str, ScramError> {
    if message.len() > MESSAGE_BYTES_MAX {
        return Err(ScramError::Malformed("the message is too long"));
    }
    std::str::from_utf8(message).map_err(|_| ScramError::Malformed("the message is not UTF-8"))
}

impl ClientFirst {
    /// Reads `n,,n=USER,r=NONCE`.
    ///
    /// # Errors
    /// [`ScramError::Malformed`].
    pub fn read(message: &[u8]) -> Result<ClientFirst, ScramError> {
        let message = text(message)?;
        let mut parts = message.splitn(3, ',');
        let (binding, on_behalf) = (parts.next(), parts.next());
        let bare = parts
            .next()
            .ok_or(ScramError::Malformed("the header is missing"))?;
        if !matches!(binding, Some("n" | "y")) {
            return Err(ScramError::Malformed("channel binding is not supported"));
        }
        let mut fields = bare.split(',');
        let user = unescape(attribute(fields.next(), "n")?)?;
        let nonce = attribute(fields.next(), "r")?;
        let on_behalf = on_behalf.unwrap_or_default();
        if !on_behalf.is_empty() && unescape(attribute(Some(on_behalf), "a")?)? != user {
            return Err(ScramError::Malformed(
                "authenticating on behalf of another user is not supported",
            ));
        }
        if user.is_empty() || nonce.is_empty() || !nonce.bytes().all(|b| b.is_ascii_graphic()) {
            return Err(ScramError::Malformed("invalid name or nonce"));
        }
        if fields.next().is_some_and(|more| more.starts_with("m=")) {
            return Err(ScramError::Malformed("unknown extension"));
        }
        Ok(ClientFirst {
            user,
            nonce: nonce.to_owned(),
            bare: bare.to_owned(),
            header: message[..message.len() - bare.len()].to_owned(),
        })
    }

    /// Creates the challenge. `known` is the user's credential. For an unknown user, a
    /// deterministic fake credential is derived from `secret`.
    pub fn challenge(
        self,
        mechanism: Mechanism,
        known: Option<&Credential>,
        secret: &[u8],
    ) -> Challenge {
        let known = known.filter(|known| known.mechanism == mechanism);
        let credential = known.cloned();
        let credential =
            credential.unwrap_or_else(|| Credential::decoy(mechanism, secret, &self.user));
        let nonce = format!("{}{}", self.nonce, STANDARD.encode(random::<NONCE_BYTES>()));
        let salt = STANDARD.encode(&credential.salt);
        let server_first = format!("r={nonce},s={salt},i={}", credential.iterations);
        Challenge {
            signed: format!("{},{server_first}", self.bare),
            credential,
            client_nonce: self.nonce,
            nonce,
            header: self.header,
            server_first,
        }
    }
}

impl Challenge {
    /// The message to send to the client.
    pub fn message(&self) -> &str {
        &self.server_first
    }

    /// Verifies the client's final message and returns the server's signature.
    ///
    /// # Errors
    /// [`ScramError`].
    pub fn finish(self, message: &[u8]) -> Result<String, ScramError> {
        let message = text(message)?;
        let (before, proof) = message
            .rsplit_once(",p=")
            .ok_or(ScramError::Malformed("the proof is missing"))?;
        let mut fields = before.split(',');
        let header = attribute(fields.next(), "c")?;
        if STANDARD.decode(header).ok().as_deref() != Some(self.header.as_bytes()) {
            return Err(ScramError::Malformed(
                "the header differs from the first message",
            ));
        }
        // librdkafka before 2.6.1 repeats the client nonce. The signature covers the whole value.
        let nonce = attribute(fields.next(), "r")?;
        let once = nonce.strip_prefix(&self.client_nonce);
        if nonce != self.nonce && once != Some(&self.nonce) {
            return Err(ScramError::Wrong);
        }
        let proof = STANDARD.decode(proof);
        let proof = proof.map_err(|_| ScramError::Malformed("the proof is not base64"))?;
        let mechanism = self.credential.mechanism;
        let signed = format!("{},{before}", self.signed);
        let signature = mechanism.sign(&self.credential.stored_key, signed.as_bytes());
        if proof.len() != signature.len() {
            return Err(ScramError::Wrong);
        }
        let key: Vec<u8> = proof.iter().zip(&signature).map(|(a, b)| a ^ b).collect();
        if !constant_time_eq(&mechanism.hash(&key), &self.credential.stored_key) {
            return Err(ScramError::Wrong);
        }
        let server = mechanism.sign(&self.credential.server_key, signed.as_bytes());
        Ok(format!("v={}", STANDARD.encode(server)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ITERATIONS, ScramClient};

    #[test]
    fn only_the_correct_password_authenticates() {
        for mechanism in Mechanism::ALL {
            let stored = Credential::new(mechanism, "pencil", ITERATIONS);
            let attempt = |user: &str, password: &str, known| {
                let mut prover = ScramClient::new(mechanism, user, password);
                let read = ClientFirst::read(prover.first().as_bytes()).unwrap();
                assert_eq!(read.user, user);
                let challenge = read.challenge(mechanism, known, b"secret");
                let client_final = prover.respond(challenge.message().as_bytes()).unwrap();
                (prover, challenge, client_final)
            };
            let (prover, challenge, right) = attempt("a,b=c", "pencil", Some(&stored));
            let own = challenge.finish(right.as_bytes()).unwrap();
            assert_eq!(prover.check(own.as_bytes()), Ok(()));
            assert_eq!(prover.check(b"v=AAAA"), Err(ScramError::Wrong));
            // Replay the message against another challenge.
            let (_, challenge, _) = attempt("a,b=c", "pencil", Some(&stored));
            assert_eq!(challenge.finish(right.as_bytes()), Err(ScramError::Wrong));
            let (_, challenge, wrong) = attempt("a", "pen", Some(&stored));
            assert_eq!(challenge.finish(wrong.as_bytes()), Err(ScramError::Wrong));
            // An unknown user always gets the same salt, and gets the same error as for a wrong
            // password.
            let salt = |server_first: &str| server_first.split(',').nth(1).unwrap().to_owned();
            let (_, challenge, guess) = attempt("nobody", "pencil", None);
            let (_, again, _) = attempt("nobody", "pencil", None);
            let (_, other, _) = attempt("none", "pencil", None);
            assert_eq!(salt(challenge.message()), salt(again.message()));
            assert_ne!(salt(challenge.message()), salt(other.message()));
            assert_eq!(challenge.finish(guess.as_bytes()), Err(ScramError::Wrong));
        }
    }

    #[test]
    fn a_client_may_send_its_nonce_twice() {
        let mechanism = Mechanism::Sha256;
        let stored = Credential::new(mechanism, "pencil", ITERATIONS);
        for (password, fits) in [("pencil", true), ("pen", false)] {
            let mut prover = ScramClient::new(mechanism, "a", password);
            let first = ClientFirst::read(prover.first().as_bytes()).unwrap();
            let own = first.nonce.clone();
            let challenge = first.challenge(mechanism, Some(&stored), b"");
            let server_first = challenge.message().as_bytes();
            let client_final = prover.respond_with(server_first, |nonce| format!("{own}{nonce}"));
            let last = challenge.finish(client_final.unwrap().as_bytes());
            assert_eq!(last.is_ok(), fits);
        }
        // Another client's nonce is rejected.
        let mut prover = ScramClient::new(mechanism, "a", "pencil");
        let first = ClientFirst::read(prover.first().as_bytes()).unwrap();
        let challenge = first.challenge(mechanism, Some(&stored), b"");
        let server_first = challenge.message().as_bytes();
        let client_final = prover.respond_with(server_first, |nonce| format!("x{nonce}"));
        let last = challenge.finish(client_final.unwrap().as_bytes());
        assert_eq!(last, Err(ScramError::Wrong));
    }

    /// The example of RFC 7677, section 3, whose nonce and salt are given.
    #[test]
    fn matches_the_rfc_7677_example() {
        let salt = STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        let mut salted = vec![0; 32];
        aws_lc_rs::pbkdf2::derive(
            aws_lc_rs::pbkdf2::PBKDF2_HMAC_SHA256,
            std::num::NonZeroU32::new(4096).unwrap(),
            &salt,
            b"pencil",
            &mut salted,
        );
        let mechanism = Mechanism::Sha256;
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let server_first = format!("r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096");
        let challenge = Challenge {
            credential: Credential::of_salted(mechanism, 4096, salt, &salted),
            client_nonce: "rOprNGfwEbeRWgbNEkqO".to_owned(),
            nonce: nonce.to_owned(),
            header: "n,,".to_owned(),
            signed: format!("n=user,r=rOprNGfwEbeRWgbNEkqO,{server_first}"),
            server_first,
        };
        let last = format!("c=biws,r={nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=");
        assert_eq!(
            challenge.finish(last.as_bytes()).unwrap(),
            "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
        );
    }

    #[test]
    fn malformed_messages_are_rejected() {
        for (message, reason) in [
            ("", "the header is missing"),
            ("n,,", "an attribute is missing"),
            ("p=tls-unique,,n=a,r=b", "channel binding is not supported"),
            (
                "n,a=b,n=a,r=b",
                "authenticating on behalf of another user is not supported",
            ),
            ("n,,n=a=2c,r=b", "invalid escape in the name"),
            ("n,,n=a=,r=b", "invalid escape in the name"),
            ("n,,n=,r=b", "invalid name or nonce"),
            ("n,,n=a,r=", "invalid name or nonce"),
            ("n,,m=x,n=a,r=b", "an attribute is missing"),
        ] {
            assert_eq!(
                ClientFirst::read(message.as_bytes()),
                Err(ScramError::Malformed(reason)),
                "{message}"
            );
        }
        assert_eq!(
            ClientFirst::read(b"n,a=x=2Cy,n=x=2Cy,r=b").unwrap().user,
            "x,y"
        );
        assert!(ClientFirst::read(&[0xff; 9]).is_err());
        assert!(ClientFirst::read(&vec![b'n'; MESSAGE_BYTES_MAX + 1]).is_err());
        let first = ClientFirst::read(b"n,,n=a,r=b").unwrap();
        for message in ["", "p=", "c=biws,r=x", "c=eSws,r=x,p=AA==", ",p=AA=="] {
            let challenge = first.clone().challenge(Mechanism::Sha256, None, b"");
            assert!(challenge.finish(message.as_bytes()).is_err(), "{message}");
        }
    }
}
