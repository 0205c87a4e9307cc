//! SASL authentication: mechanism negotiation, then the token exchange.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use timberline_kafka::Code;
use timberline_kafka::messages::{sasl_authenticate, sasl_handshake};
use timberline_login::Mechanism;
use timberline_proto::error::{ApiError, Reason};
use timberline_service::PendingScram;

use super::Client;
use super::response::{HandlerResult, Outcome};

const PLAIN: &str = "PLAIN";
const TOKEN: &str = "OAUTHBEARER";

/// The state of a SASL exchange.
#[derive(Default)]
pub(super) enum SaslState {
    #[default]
    None,
    Plain,
    Token,
    Scram(Mechanism),
    Challenged(Box<PendingScram>),
}

fn mechanisms() -> impl Iterator<Item = &'static str> {
    let scram = Mechanism::ALL.into_iter().map(Mechanism::name);
    scram.chain([PLAIN, TOKEN])
}

pub(super) async fn handshake(
    client: &Client,
    request: sasl_handshake::Request,
    version: i16,
) -> HandlerResult<sasl_handshake::Response> {
    let mut scram = Mechanism::ALL.into_iter();
    let scram = scram.find(|candidate| candidate.name() == request.mechanism);
    let chosen = match (scram, request.mechanism.as_str()) {
        (Some(mechanism), _) => SaslState::Scram(mechanism),
        (None, PLAIN) => SaslState::Plain,
        (None, TOKEN) => SaslState::Token,
        _ => SaslState::None,
    };
    let error_code = match chosen {
        SaslState::None => {
            let cause = format!("the mechanism {} is not available", request.mechanism);
            client.session.reject_login(&cause);
            Code::UnsupportedSaslMechanism.number()
        }
        _ => 0,
    };
    let is_bare = version == 0 && !matches!(chosen, SaslState::None);
    *client.login.lock().await = chosen;
    client
        .expects_raw_sasl_token
        .store(is_bare, Ordering::Relaxed);
    Ok(sasl_handshake::Response {
        error_code,
        mechanisms: mechanisms().map(str::to_owned).collect(),
    })
}

pub(super) async fn authenticate(
    client: &Client,
    request: sasl_authenticate::Request,
    _: i16,
) -> HandlerResult<sasl_authenticate::Response> {
    Ok(match step(client, &request.auth_bytes).await {
        Ok((message, session_lifetime_ms)) => sasl_authenticate::Response {
            auth_bytes: message.into(),
            session_lifetime_ms,
            ..sasl_authenticate::Response::default()
        },
        Err((code, cause)) => sasl_authenticate::Response {
            error_code: code.number(),
            error_message: Some(cause),
            ..sasl_authenticate::Response::default()
        },
    })
}

/// Like [`authenticate`], after SaslHandshake version 0: tokens have no request header, and a
/// failure closes the connection.
pub(super) async fn authenticate_raw(client: Arc<Client>, message: Bytes) -> Outcome {
    let Ok((reply, _)) = step(&client, &message).await else {
        return Outcome::Close;
    };
    let in_progress = matches!(*client.login.lock().await, SaslState::Challenged(_));
    client
        .expects_raw_sasl_token
        .store(in_progress, Ordering::Relaxed);
    let length = u32::try_from(reply.len()).unwrap_or(u32::MAX).to_be_bytes();
    Outcome::Send(vec![Bytes::copy_from_slice(&length), reply.into()])
}

/// Processes a SASL token. Returns the reply and the session lifetime in milliseconds, or 0 for
/// unlimited.
async fn step(client: &Client, received: &[u8]) -> Result<(String, i64), (Code, String)> {
    let mut login = client.login.lock().await;
    let session = &client.session;
    let reply = match std::mem::take(&mut *login) {
        SaslState::None => {
            let cause = "no SASL mechanism was negotiated";
            return Err((Code::IllegalSaslState, cause.to_owned()));
        }
        SaslState::Plain => plain(client, received).await.map(|message| (message, 0)),
        // The client reauthenticates before the token expires.
        SaslState::Token => token(client, received)
            .await
            .map(|lifetime_ms| (String::new(), lifetime_ms)),
        SaslState::Scram(mechanism) => match session.begin_scram(mechanism, received).await {
            Ok(challenge) => {
                let message = challenge.message().to_owned();
                *login = SaslState::Challenged(Box::new(challenge));
                Ok((message, 0))
            }
            Err(cause) => Err(cause),
        },
        SaslState::Challenged(challenge) => {
            let last = session.finish_scram(*challenge, received).await;
            last.map(|message| (message, 0))
        }
    };
    reply.map_err(|cause| (Code::SaslAuthenticationFailed, cause.message))
}

/// Authenticates a SASL/PLAIN message: `authzid \0 user \0 password` (RFC 4616).
async fn plain(client: &Client, received: &[u8]) -> Result<String, ApiError> {
    let malformed = || {
        client
            .session
            .reject_login("malformed authentication message")
    };
    let text = std::str::from_utf8(received).map_err(|_| malformed())?;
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

/// Authenticates a SASL/OAUTHBEARER message: `n,,\x01auth=Bearer TOKEN\x01\x01` (RFC 7628).
async fn token(client: &Client, received: &[u8]) -> Result<i64, ApiError> {
    let text = std::str::from_utf8(received).ok();
    let mut parts = text.into_iter().flat_map(|text| text.split('\x01').skip(1));
    let token = parts.find_map(|part| part.strip_prefix("auth=Bearer "));
    let malformed = || ApiError::new(Reason::Unauthenticated, "malformed authentication message");
    client
        .session
        .log_in_by_token(token.ok_or_else(malformed)?.trim(), None, true)
        .await
}
