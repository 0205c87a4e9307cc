//! Authenticates HTTP and gRPC requests by `authorization` header or client certificate.

use axum::http::{HeaderMap, header};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use timberline_proto::error::ApiError;
use timberline_service::Session;

use crate::config::AccessMode;

/// A longer name of a login is ignored.
const LOGIN_NAME_MAX: usize = 64;

/// Parses the user and password from a `Basic …` header value (RFC 7617).
fn basic(value: &[u8]) -> Option<(String, String)> {
    let (scheme, rest) = value.split_at_checked(6)?;
    let text = STANDARD.decode(rest.trim_ascii()).ok()?;
    let (user, password) = std::str::from_utf8(&text).ok()?.split_once(':')?;
    let fits = scheme.eq_ignore_ascii_case(b"Basic ");
    fits.then(|| (user.to_owned(), password.to_owned()))
}

/// Parses the token from a `Bearer …` header value (RFC 6750).
fn bearer(value: &[u8]) -> Option<&str> {
    let (scheme, token) = std::str::from_utf8(value).ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("Bearer").then(|| token.trim())
}

/// The caller's user agent.
pub(crate) fn user_agent(headers: &HeaderMap) -> &str {
    let agent = headers.get(header::USER_AGENT);
    agent
        .and_then(|agent| agent.to_str().ok())
        .unwrap_or_default()
}

/// Whether the user agent is a browser's. PowerShell's has the same prefix.
pub(crate) fn is_browser(headers: &HeaderMap) -> bool {
    let agent = user_agent(headers);
    agent.starts_with("Mozilla/") && !agent.contains("PowerShell/")
}

/// Whether a web page may have made the request. A page can choose the user agent in some browsers,
/// but not the other headers.
pub(crate) fn is_from_page(headers: &HeaderMap) -> bool {
    is_browser(headers)
        || [header::ORIGIN, header::REFERER]
            .iter()
            .any(|name| headers.contains_key(name))
}

/// Authenticates the caller if the request has credentials.
///
/// # Errors
/// `UNAUTHENTICATED` if credentials are required but missing or invalid.
pub(crate) async fn log_in(session: &Session, headers: &HeaderMap) -> Result<(), ApiError> {
    let mode = session.config().access.mode;
    let Some(value) = headers.get(header::AUTHORIZATION) else {
        return match session.must_log_in() {
            true => Err(session.reject_login("authentication is required")),
            false => {
                session.audit_login_once();
                Ok(())
            }
        };
    };
    // Ignore the header, as versions without access control did.
    if mode == AccessMode::Off {
        return Ok(());
    }
    let required = mode == AccessMode::Enforce;
    let logged_in = match (basic(value.as_bytes()), bearer(value.as_bytes())) {
        (Some((user, password)), _) => session.log_in(&user, &password, required).await,
        (None, Some(token)) => {
            let name = headers.get(timberline_proto::LOGIN_HEADER);
            let name = name
                .and_then(|name| name.to_str().ok())
                .filter(|name| name.len() <= LOGIN_NAME_MAX);
            session
                .log_in_by_token(token, name, required)
                .await
                .map(drop)
        }
        _ => Err(session.reject_login(
            "`authorization` must be `Basic` with user and password, or `Bearer` with a token",
        )),
    };
    match required {
        true => logged_in,
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_and_password_are_read() {
        let read = |text: &str| basic(text.as_bytes());
        let pair = |user: &str, password: &str| Some((user.to_owned(), password.to_owned()));
        assert_eq!(read("Basic YW5uOnBlbjpjaWw="), pair("ann", "pen:cil"));
        assert_eq!(read("basic YW5uOg=="), pair("ann", ""));
        for wrong in [
            "",
            "Basic",
            "Basic ",
            "Basic YW5u",
            "Basic ?",
            "Bearer YW5uOg==",
        ] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }
}
