//! SASL authentication: mechanism negotiation, then the token exchange.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use timberline_kafka::Code;
use timberline_kafka::messages::{sasl_authenticate, sasl_handshake};
use timberline_login::Mechanism;
use timberline_node::Asked;
use timberline_proto::error::{ApiError, Reason};

use super::Client;
use super::answer::{Answered, Outcome};

const PLAIN: &str = "PLAIN";
const TOKEN: &str = "OAUTHBEARER";

/// The state of a SASL exchange.
#[derive(Default)]
pub(super) enum Login {
    #[default]
    None,
    Plain,
    Token,
    Scram(Mechanism),
    Asked(Box<Asked>),
}

fn mechanisms() -> impl Iterator<Item = &'static str> {
    let scram = Mechanism::ALL.into_iter().map(Mechanism::name);
    scram.chain([PLAIN, TOKEN])
}

pub(super) async fn handshake(
    client: &Client,
    request: sasl_handshake::Request,
    version: i16,
) -> Answered<sasl_handshake::Response> {
    let mut scram = Mechanism::ALL.into_iter();
    let scram = scram.find(|one| one.name() == request.mechanism);
    let chosen = match (scram, request.mechanism.as_str()) {
        (Some(mechanism), _) => Login::Scram(mechanism),
        (None, PLAIN) => Login::Plain,
        (None, TOKEN) => Login::Token,
        _ => Login::None,
    };
    let error_code = match chosen {
        Login::None => {
            let why = format!("the mechanism {} is not available", request.mechanism);
            client.session.refuse_login(&why);
            Code::UnsupportedSaslMechanism.number()
        }
        _ => 0,
    };
    let is_bare = version == 0 && !matches!(chosen, Login::None);
    *client.login.lock().await = chosen;
    client.says_bare.store(is_bare, Ordering::Relaxed);
    Ok(sasl_handshake::Response {
        error_code,
        mechanisms: mechanisms().map(str::to_owned).collect(),
    })
}

pub(super) async fn authenticate(
    client: &Client,
    request: sasl_authenticate::Request,
    _: i16,
) -> Answered<sasl_authenticate::Response> {
    Ok(match take(client, &request.auth_bytes).await {
        Ok((message, session_lifetime_ms)) => sasl_authenticate::Response {
            auth_bytes: message.into(),
            session_lifetime_ms,
            ..sasl_authenticate::Response::default()
        },
        Err((code, why)) => sasl_authenticate::Response {
            error_code: code.number(),
            error_message: Some(why),
            ..sasl_authenticate::Response::default()
        },
    })
}

/// Like [`authenticate`], after SaslHandshake version 0: tokens have no request header, and a
/// failure closes the connection.
pub(super) async fn bare(client: Arc<Client>, message: Bytes) -> Outcome {
    let Ok((told, _)) = take(&client, &message).await else {
        return Outcome::Close;
    };
    let goes_on = matches!(*client.login.lock().await, Login::Asked(_));
    client.says_bare.store(goes_on, Ordering::Relaxed);
    let length = u32::try_from(told.len()).unwrap_or(u32::MAX).to_be_bytes();
    Outcome::Send(vec![Bytes::copy_from_slice(&length), told.into()])
}

/// Processes a SASL token. Returns the reply and the session lifetime in milliseconds, or 0 for
/// unlimited.
async fn take(client: &Client, said: &[u8]) -> Result<(String, i64), (Code, String)> {
    let mut login = client.login.lock().await;
    let session = &client.session;
    let told = match std::mem::take(&mut *login) {
        Login::None => {
            let why = "no SASL mechanism was negotiated";
            return Err((Code::IllegalSaslState, why.to_owned()));
        }
        Login::Plain => plain(client, said).await.map(|message| (message, 0)),
        // The client reauthenticates before the token expires.
        Login::Token => token(client, said)
            .await
            .map(|lifetime_ms| (String::new(), lifetime_ms)),
        Login::Scram(mechanism) => match session.ask_for_proof(mechanism, said).await {
            Ok(asked) => {
                let message = asked.message().to_owned();
                *login = Login::Asked(Box::new(asked));
                Ok((message, 0))
            }
            Err(why) => Err(why),
        },
        Login::Asked(asked) => {
            let last = session.take_proof(*asked, said).await;
            last.map(|message| (message, 0))
        }
    };
    told.map_err(|why| (Code::SaslAuthenticationFailed, why.message))
}

/// `authzid \0 user \0 password` (RFC 4616).
async fn plain(client: &Client, said: &[u8]) -> Result<String, ApiError> {
    let malformed = || {
        client
            .session
            .refuse_login("malformed authentication message")
    };
    let text = std::str::from_utf8(said).map_err(|_| malformed())?;
    let mut parts = text.split('\0');
    let (Some(other), Some(user), Some(password), None) =
        (parts.next(), parts.next(), parts.next(), parts.next())
    else {
        return Err(malformed());
    };
    if !other.is_empty() && other != user {
        return Err(malformed());
    }
    client.session.log_in(user, password, true).await?;
    Ok(String::new())
}

/// `n,,\x01auth=Bearer TOKEN\x01\x01` (RFC 7628).
async fn token(client: &Client, said: &[u8]) -> Result<i64, ApiError> {
    let text = std::str::from_utf8(said).ok();
    let mut parts = text.into_iter().flat_map(|text| text.split('\x01').skip(1));
    let token = parts.find_map(|part| part.strip_prefix("auth=Bearer "));
    let malformed = || ApiError::new(Reason::Unauthenticated, "malformed authentication message");
    client
        .session
        .log_in_by_token(token.ok_or_else(malformed)?.trim(), true)
        .await
}
