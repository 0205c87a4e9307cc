//! Adds an error reason and a matching status code to errors raised by tonic, so that they have the
//! same form as the broker's own errors.

use std::time::Duration;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use http::HeaderMap;
use timberline_proto::error::{ApiError, Reason};
use tonic::{Code, Status};

/// Deadlines fire this long before tonic's own timer, which would return CANCELLED.
const DEADLINE_MARGIN: Duration = Duration::from_millis(2);

/// Middleware that enforces the deadline and translates tonic's errors.
pub(super) async fn translate(request: Request, next: Next) -> Response {
    let deadline = deadline(request.headers());
    let origin = request.extensions().get::<timberline_service::Origin>();
    let peer = origin.map(|origin| origin.address);
    let pending_response = next.run(request);
    let response = match deadline {
        None => pending_response.await,
        Some(span) => {
            match tokio::time::timeout(span.saturating_sub(DEADLINE_MARGIN), pending_response).await
            {
                Ok(response) => response,
                Err(_) => {
                    let detail = "the call's deadline has passed; its outcome is unknown";
                    return ApiError::new(Reason::Timeout, detail)
                        .to_status()
                        .into_http();
                }
            }
        }
    };
    let without_reason = !response.headers().contains_key(Status::GRPC_STATUS_DETAILS);
    let status = Status::from_header_map(response.headers()).filter(|_| without_reason);
    match status.as_ref().and_then(with_reason) {
        Some(error) => {
            if let Some(peer) = peer.filter(|_| error.reason == Some(Reason::MessageTooLarge)) {
                crate::refusals::log(&peer.ip().to_string(), &error.message);
            }
            error.to_status().into_http()
        }
        None => response,
    }
}

/// Adds an error reason to a status created by tonic.
fn with_reason(status: &Status) -> Option<ApiError> {
    let (reason, summary) = match status.code() {
        // The second is for a message that is too large after decompression.
        Code::OutOfRange | Code::ResourceExhausted => (
            Reason::MessageTooLarge,
            "the request exceeds the size limit",
        ),
        Code::Internal => (Reason::InvalidArgument, "the request cannot be decoded"),
        Code::Unimplemented if status.message().is_empty() => {
            (Reason::NotSupported, "there is no such call")
        }
        // Such as its compression.
        Code::Unimplemented => (Reason::NotSupported, "the call is not supported"),
        _ => return None,
    };
    let message = match status.message() {
        "" => summary.to_owned(),
        detail => format!("{summary}: {detail}"),
    };
    Some(ApiError::new(reason, message))
}

/// Parses `grpc-timeout`: up to eight digits and a unit.
fn deadline(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number = u64::from(digits.parse::<u32>().ok()?);
    match unit {
        "H" => Some(Duration::from_secs(number * 3600)),
        "M" => Some(Duration::from_secs(number * 60)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::body::Body;
    use axum::routing::get;
    use tower_service::Service;

    use super::*;

    async fn send_request(path: &str, timeout: &str) -> Option<ApiError> {
        let reject = |code| get(async move || Status::new(code, "why").into_http::<Body>());
        let api_error = ApiError::new(Reason::OffsetOutOfRange, "behind the end");
        let mut router = Router::new()
            .route("/silent", get(std::future::pending::<()>))
            .route("/large", reject(Code::OutOfRange))
            .route("/bad", reject(Code::Internal))
            .route("/other", reject(Code::NotFound))
            .route(
                "/told",
                get(async move || api_error.to_status().into_http::<Body>()),
            )
            .route("/well", get(async || "well"))
            .layer(axum::middleware::from_fn(translate));
        let request = Request::get(path).header("grpc-timeout", timeout);
        let response = router.call(request.body(Body::empty()).unwrap()).await;
        let status = Status::from_header_map(response.unwrap().headers())?;
        Some(ApiError::from_status(&status))
    }

    #[tokio::test]
    async fn library_errors_get_a_reason() {
        for timeout in ["1m", "5000u", "0S"] {
            let late = send_request("/silent", timeout).await.unwrap();
            assert_eq!(
                (late.code, late.reason),
                (Code::DeadlineExceeded, Some(Reason::Timeout))
            );
        }
        for (path, code, reason) in [
            (
                "/large",
                Code::ResourceExhausted,
                Some(Reason::MessageTooLarge),
            ),
            ("/bad", Code::InvalidArgument, Some(Reason::InvalidArgument)),
            ("/other", Code::NotFound, None),
            ("/told", Code::OutOfRange, Some(Reason::OffsetOutOfRange)),
        ] {
            let error = send_request(path, "1H").await.unwrap();
            assert_eq!((error.code, error.reason), (code, reason), "{path}");
        }
        assert_eq!(send_request("/well", "1M").await, None);
        assert_eq!(send_request("/well", "nonsense").await, None);
    }
}
