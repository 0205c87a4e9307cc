//! TLS settings and SASL authentication for the source cluster.

use bytes::Bytes;
use timberline_client::ClientTls;
use timberline_kafka::messages::{sasl_authenticate, sasl_handshake};
use timberline_login::{Mechanism, ScramClient, ScramError};

use super::connection::Connection;
use super::token::Token;
use crate::Error;

/// The version of `SaslHandshake` that is followed by `SaslAuthenticate`.
const HANDSHAKE_VERSION: i16 = 1;

/// Security settings for the source cluster.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Trusted CAs and the client certificate; `None` for plaintext.
    pub tls: Option<ClientTls>,
    /// The SASL credentials.
    pub login: Option<Login>,
}

/// SASL credentials.
#[derive(Clone)]
pub enum Login {
    /// A password. Uses SCRAM if the source offers it, otherwise PLAIN over TLS.
    Password {
        /// The user.
        user: String,
        /// The user's password.
        password: String,
        /// Allows PLAIN without TLS, which exposes the password on the network.
        allows_plaintext: bool,
    },
    /// A token signed by an issuer that the source trusts (OAUTHBEARER).
    Token(Token),
}

impl std::fmt::Debug for Login {
    /// Omits the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Login::Password { user, .. } => write!(f, "Login({user})"),
            Login::Token(_) => f.write_str("Login(token)"),
        }
    }
}

/// A SASL mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SaslMechanism {
    Scram(Mechanism),
    Plain,
    Token,
}

impl SaslMechanism {
    fn name(self) -> &'static str {
        match self {
            SaslMechanism::Scram(mechanism) => mechanism.name(),
            SaslMechanism::Plain => "PLAIN",
            SaslMechanism::Token => "OAUTHBEARER",
        }
    }
}

impl Login {
    /// Returns the usable mechanisms, most secure first.
    fn mechanisms(&self, is_encrypted: bool) -> Vec<SaslMechanism> {
        match self {
            Login::Token(_) => vec![SaslMechanism::Token],
            Login::Password {
                allows_plaintext: in_clear,
                ..
            } => {
                let scram = [Mechanism::Sha512, Mechanism::Sha256].map(SaslMechanism::Scram);
                let plain = (is_encrypted || *in_clear).then_some(SaslMechanism::Plain);
                scram.into_iter().chain(plain).collect()
            }
        }
    }
}

/// Opens a connection and authenticates if credentials are configured.
pub(super) async fn open(broker: i32, address: &str, access: &Access) -> Result<Connection, Error> {
    let tls = access.tls.as_ref();
    let Some(login) = &access.login else {
        return Connection::open(broker, address, tls).await;
    };
    let mut offered: Option<Vec<String>> = None;
    for sasl in login.mechanisms(tls.is_some()) {
        let is_offered = |offered: &Vec<String>| offered.iter().any(|name| name == sasl.name());
        if !offered.as_ref().is_none_or(is_offered) {
            continue;
        }
        // Reconnect each time, because brokers close the connection after an unsupported mechanism.
        let mut connection = Connection::open(broker, address, tls).await?;
        let request = sasl_handshake::Request {
            mechanism: sasl.name().to_owned(),
        };
        let response = connection
            .request_with_version(&request, HANDSHAKE_VERSION)
            .await?;
        if response.error_code == 0 {
            authenticate(&mut connection, login, sasl).await?;
            return Ok(connection);
        }
        offered = Some(response.mechanisms);
    }
    let offered = offered.unwrap_or_default();
    let is_plain = offered
        .iter()
        .any(|name| name == SaslMechanism::Plain.name());
    let reason = match matches!(login, Login::Password { .. }) && is_plain {
        true => {
            "the broker requires SASL PLAIN, and a plain password is sent over TLS only".to_owned()
        }
        false => format!("the broker supports only {}", offered.join(", ")),
    };
    Err(Error::Authentication(reason))
}

async fn authenticate(
    connection: &mut Connection,
    login: &Login,
    sasl: SaslMechanism,
) -> Result<(), Error> {
    match (login, sasl) {
        (Login::Password { user, password, .. }, SaslMechanism::Scram(mechanism)) => {
            let mut prover = ScramClient::new(mechanism, user, password);
            let malformed = |reason: ScramError| Error::Authentication(reason.to_string());
            let challenge = sasl_exchange(connection, prover.first()).await?;
            let reply = prover.respond(&challenge).map_err(malformed)?;
            let last = sasl_exchange(connection, reply).await?;
            prover.check(&last).map_err(malformed)
        }
        (Login::Password { user, password, .. }, _) => {
            let result = sasl_exchange(connection, format!("\0{user}\0{password}")).await;
            result.map(drop)
        }
        (Login::Token(token), _) => match sasl_exchange(connection, token.message().await?).await {
            Ok(challenge) if challenge.is_empty() => Ok(()),
            // A non-empty challenge carries the reason for the rejection.
            Ok(reason) => Err(token.failure(String::from_utf8_lossy(&reason).into_owned())),
            Err(Error::Authentication(reason)) => Err(token.failure(reason)),
            Err(error) => Err(error),
        },
    }
}

async fn sasl_exchange(connection: &mut Connection, message: String) -> Result<Bytes, Error> {
    let request = sasl_authenticate::Request {
        auth_bytes: message.into(),
    };
    let response = connection.request(&request, 0..=1).await?;
    connection.set_session_lifetime(response.session_lifetime_ms);
    match response.error_code {
        0 => Ok(response.auth_bytes),
        _ => Err(Error::Authentication(
            response.error_message.unwrap_or_default(),
        )),
    }
}
