//! Builds responses: security headers, JSON and errors.

use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use timberline_proto::error::ApiError;
use tonic::Code;

/// The content security policy. It allows only same-origin files and API calls, and forbids inline
/// scripts, inline styles and the interpretation of text as HTML or script.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

static HEADERS: [(HeaderName, &str); 6] = [
    (header::CONTENT_SECURITY_POLICY, POLICY),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::X_FRAME_OPTIONS, "DENY"),
    (header::REFERRER_POLICY, "no-referrer"),
    (
        HeaderName::from_static("cross-origin-opener-policy"),
        "same-origin",
    ),
    (
        HeaderName::from_static("cross-origin-resource-policy"),
        "same-origin",
    ),
];

/// Adds the security headers that every response carries.
pub(super) fn add_security_headers(headers: &mut HeaderMap) {
    for (name, value) in &HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    let unset = headers.entry(header::CACHE_CONTROL);
    unset.or_insert(HeaderValue::from_static("no-store"));
}

/// Builds a JSON response.
pub(super) fn json(body: Vec<u8>) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// Serializes a response body as JSON.
pub(super) fn encoded(value: &impl Serialize) -> Vec<u8> {
    // Cannot fail: these types have no map keys that JSON cannot represent.
    serde_json::to_vec(value).unwrap_or_default()
}

/// An error in the form that the console displays.
#[derive(Serialize)]
pub(super) struct Failure<'a> {
    reason: &'a str,
    message: &'a str,
}

impl<'a> Failure<'a> {
    pub(super) fn of(error: &'a ApiError) -> Failure<'a> {
        Failure {
            reason: error.reason.map_or("", |reason| reason.as_str()),
            message: &error.message,
        }
    }
}

#[derive(Serialize)]
struct ErrorBody<'a> {
    error: Failure<'a>,
}

/// Converts an error to an HTTP response.
pub(super) fn error_response(error: &ApiError) -> Response {
    let status = match error.code {
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => {
            StatusCode::BAD_REQUEST
        }
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    let body = encoded(&ErrorBody {
        error: Failure::of(error),
    });
    let mut response = (status, json(body)).into_response();
    if status == StatusCode::UNAUTHORIZED {
        // Makes the browser prompt for credentials.
        let scheme = HeaderValue::from_static("Basic realm=\"timberline\", charset=\"UTF-8\"");
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, scheme);
    }
    response
}

/// Whether a browser will display the response as a document.
pub(crate) fn wants_page(headers: &HeaderMap) -> bool {
    let accept = headers.get(header::ACCEPT);
    accept.is_some_and(|types| types.as_bytes().starts_with(b"text/html,application/xhtml"))
}

/// Like [`error_response`], but optionally as a page. That uses no assets, which would be refused too.
pub(crate) fn refusal(error: &ApiError, as_page: bool) -> Response {
    let mut response = error_response(error);
    if as_page {
        let title = match error.code {
            Code::Unauthenticated => "Log in to continue",
            Code::PermissionDenied => "Access is denied",
            _ => "This page cannot be displayed",
        };
        let message = error.message.replace('&', "&amp;").replace('<', "&lt;");
        *response.body_mut() = format!(
            include_str!("refusal.html"),
            title = title,
            message = message
        )
        .into();
        let headers = response.headers_mut();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("text/html; charset=utf-8"),
        );
        add_security_headers(headers);
    }
    response
}
