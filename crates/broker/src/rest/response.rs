//! Responses, with errors in the format of Confluent's REST Proxy.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};

use serde::Serialize;
use serde_json::{Value, json};
use timberline_proto::error::{ApiError, Reason};

use bytes::Bytes;
use tonic::Code;

pub(super) type Result<T, E = Reply> = std::result::Result<T, E>;

pub(super) struct Reply {
    /// An HTTP status, or an error code that starts with one.
    code: u32,
    body: Vec<u8>,
    allowed_methods: Option<&'static str>,
}

pub(super) fn ok(body: &impl Serialize) -> Result<Reply> {
    with_code(200, body)
}

pub(super) fn with_code(code: u32, body: &impl Serialize) -> Result<Reply> {
    let mut body =
        serde_json::to_vec(body).map_err(|error| Reply::error(500, error.to_string()))?;
    body.push(b'\n');
    Ok(Reply::new(code, body))
}

pub(super) fn invalid(message: impl Into<String>) -> Reply {
    Reply::error(422, message)
}

pub(super) fn code_of(error: &ApiError) -> u32 {
    match (error.reason, error.code) {
        (Some(Reason::UnknownTopic), _) => 40401,
        (Some(Reason::UnknownPartition), _) => 40402,
        (Some(Reason::RecordTooLarge), _) => 413,
        (Some(Reason::Overloaded), _) => 42901,
        (Some(reason), _) if reason.is_retriable() => 50301,
        (Some(Reason::NotSupported), _)
        | (
            _,
            Code::FailedPrecondition
            | Code::AlreadyExists
            | Code::Aborted
            | Code::ResourceExhausted,
        ) => 409,
        (_, Code::Unauthenticated) => 401,
        (_, Code::PermissionDenied) => 40301,
        (_, Code::NotFound) => 404,
        (_, Code::InvalidArgument | Code::OutOfRange) => 422,
        (_, Code::Unavailable | Code::DeadlineExceeded) => 50301,
        _ => 500,
    }
}

impl From<ApiError> for Reply {
    fn from(error: ApiError) -> Reply {
        Reply::failure(&error, json!({}))
    }
}

impl Reply {
    pub(super) fn new(code: u32, body: Vec<u8>) -> Reply {
        Reply {
            code,
            body,
            allowed_methods: None,
        }
    }

    pub(super) fn error(code: u32, message: impl Into<String>) -> Reply {
        let body = json!({"error_code": code, "message": format!("{:.1000}", message.into())});
        Reply::new(code, format!("{body}\n").into_bytes())
    }

    /// Adds an error to a body, which may have the results of a request's items.
    pub(super) fn failure(error: &ApiError, mut body: Value) -> Reply {
        body["error_code"] = code_of(error).into();
        body["message"] = error.message.as_str().into();
        Reply::new(code_of(error), format!("{body}\n").into_bytes())
    }

    pub(super) fn allows(methods: &'static str) -> Reply {
        Reply {
            allowed_methods: Some(methods),
            ..Reply::error(405, format!("this path allows {methods}"))
        }
    }

    fn status(&self) -> u16 {
        match self.code {
            ..1000 => self.code as u16,
            code => (code / 100) as u16,
        }
    }

    /// The code under which the metrics count this reply.
    pub(super) fn grpc_code(&self) -> Code {
        match self.status() {
            200 => Code::Ok,
            401 => Code::Unauthenticated,
            403 => Code::PermissionDenied,
            404 => Code::NotFound,
            409 => Code::FailedPrecondition,
            429 => Code::ResourceExhausted,
            503 => Code::Unavailable,
            500.. => Code::Internal,
            _ => Code::InvalidArgument,
        }
    }

    pub(super) fn into_response(self, counted: impl FnOnce(Vec<u8>) -> Bytes) -> Response {
        let status = self.status();
        let headers = [
            (header::X_CONTENT_TYPE_OPTIONS, Some("nosniff")),
            (header::CACHE_CONTROL, Some("no-store")),
            (header::ALLOW, self.allowed_methods),
            (
                header::WWW_AUTHENTICATE,
                (status == 401).then_some("Basic realm=\"timberline\""),
            ),
            (
                header::RETRY_AFTER,
                matches!(status, 429 | 503).then_some("1"),
            ),
        ];
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = (status, counted(self.body)).into_response();
        response.headers_mut().extend(
            headers
                .into_iter()
                .filter_map(|(name, value)| Some((name, HeaderValue::from_static(value?)))),
        );
        response
    }
}

/// The error that decides the status of a request with several items: preferably a retriable one.
pub(super) fn deciding<'a>(errors: impl Iterator<Item = &'a ApiError>) -> Option<&'a ApiError> {
    errors.min_by_key(|error| !error.reason.is_some_and(Reason::is_retriable))
}
