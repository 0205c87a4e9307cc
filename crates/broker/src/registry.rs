//! The schema registry's HTTP listener.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::CallRegistryRequest;
use timberline_service::{Caller, Flow, Listener, Node, Origin, Phase, Session};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use crate::busy::BusyTime;
use crate::config::BrokerConfig;
use crate::{console, login};

/// The first is the default.
const MEDIA_TYPES: [&str; 3] = [
    "application/vnd.schemaregistry.v1+json",
    "application/vnd.schemaregistry+json",
    "application/json",
];
const BODY_BYTES_MAX: usize = 3 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Only so many bodies above this size are held at a time.
const SMALL_BODY_BYTES: u64 = 32 << 10;
const LARGE_BODIES_MAX: usize = 32;

struct Server {
    node: Arc<Node>,
    large_bodies: Semaphore,
}

/// Confluent's error code, which starts with the HTTP status, and a message.
struct Refusal(u32, String);

impl From<ApiError> for Refusal {
    fn from(error: ApiError) -> Refusal {
        let code = match error.reason {
            Some(Reason::Unauthenticated) => 401,
            Some(Reason::PermissionDenied) => 40301,
            Some(Reason::InvalidArgument | Reason::RecordTooLarge) => 422,
            Some(Reason::Internal) => 500,
            _ => 50301,
        };
        Refusal(code, error.message)
    }
}

/// Serves until the broker has stopped.
pub(crate) fn serve(node: &Arc<Node>, listener: Listener, address: SocketAddr) -> JoinHandle<()> {
    tracing::info!(%address, "serving the schema registry");
    let server = Server {
        node: Arc::clone(node),
        large_bodies: Semaphore::new(LARGE_BODIES_MAX),
    };
    let router = Router::new()
        .fallback(respond)
        .with_state(Arc::new(server))
        .into_make_service_with_connect_info::<Origin>();
    let stopped = node.lifecycle().reached(Phase::Stopped);
    node.lifecycle()
        .spawn("registry-listener", |task| async move {
            task.works();
            task.report(
                axum::serve(listener, router)
                    .with_graceful_shutdown(stopped)
                    .await
                    .err(),
            );
        })
}

async fn respond(
    State(server): State<Arc<Server>>,
    ConnectInfo(origin): ConnectInfo<Origin>,
    request: Request,
) -> Response {
    let media_type = negotiate(text_of(request.headers(), header::ACCEPT));
    let result = match media_type {
        Some(_) => perform(&server, &origin, request).await,
        None => Err(Refusal(406, "HTTP 406 Not Acceptable".to_owned())),
    };
    let (code, body) = result.unwrap_or_else(|Refusal(code, message)| {
        (
            code,
            json!({"error_code": code, "message": message})
                .to_string()
                .into(),
        )
    });
    let status = StatusCode::from_u16(if code < 1000 { code } else { code / 100 } as u16)
        .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let headers = [
        (header::CONTENT_TYPE, media_type.unwrap_or(MEDIA_TYPES[0])),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    let mut response = (status, headers, body).into_response();
    if status == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(
            header::WWW_AUTHENTICATE,
            HeaderValue::from_static("Basic realm=\"timberline\""),
        );
    }
    response
}

async fn perform(
    server: &Server,
    origin: &Origin,
    request: Request,
) -> Result<(u32, Body), Refusal> {
    let (head, body) = request.into_parts();
    check_headers(server.node.config(), &head.headers, !head.method.is_safe())?;
    let session = Session::new(&server.node, Caller::client(Some(origin)));
    session.set_client_name(login::user_agent(&head.headers));
    login::log_in(&session, &head.headers).await?;
    let receive = async {
        let is_small = body
            .size_hint()
            .upper()
            .is_some_and(|bytes| bytes <= SMALL_BODY_BYTES);
        let permit = if is_small {
            None
        } else {
            server.large_bodies.acquire().await.ok()
        };
        (permit, to_bytes(body, BODY_BYTES_MAX).await)
    };
    let Ok((_permit, body)) = tokio::time::timeout(BODY_TIMEOUT, receive).await else {
        return Err(Refusal(
            408,
            format!("The request's body was not received within {BODY_TIMEOUT:?}"),
        ));
    };
    let request = CallRegistryRequest {
        method: if head.method == "HEAD" {
            "GET"
        } else {
            head.method.as_str()
        }
        .to_owned(),
        target: head
            .uri
            .path_and_query()
            .map(ToString::to_string)
            .unwrap_or_default(),
        body: body.map_err(|_| {
            Refusal(
                413,
                format!("The request's body is incomplete or exceeds {BODY_BYTES_MAX} bytes"),
            )
        })?,
        basic_fields: ![
            "confluent-accept-unknown-properties",
            "confluent-client-version",
        ]
        .iter()
        .any(|name| head.headers.contains_key(*name)),
    };
    session.await_quota(Flow::Requests, "").await;
    let busy = BusyTime::default();
    let response = busy.measure(session.call(request)).await;
    busy.charge(&session, "");
    let response = response?;
    Ok((response.status, response.body.into()))
}

fn text_of(headers: &HeaderMap, name: header::HeaderName) -> &str {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

/// Keeps web pages from using the registry through their visitors' browsers.
fn check_headers(
    config: &BrokerConfig,
    headers: &HeaderMap,
    may_change: bool,
) -> Result<(), Refusal> {
    // Only a browser can be misled by DNS rebinding. Other clients use the names of load balancers.
    let is_browser = login::is_browser(headers) || headers.contains_key(header::ORIGIN);
    if is_browser && let Err(error) = console::check_host(config, headers) {
        return Err(Refusal(40301, error.message));
    }
    if may_change && headers.contains_key(header::ORIGIN) {
        return Err(Refusal(
            40301,
            "A web page cannot change the registry".to_owned(),
        ));
    }
    let content_type = text_of(headers, header::CONTENT_TYPE)
        .split(';')
        .next()
        .unwrap_or_default()
        .trim();
    let mut accepted = MEDIA_TYPES
        .into_iter()
        .chain(["application/octet-stream", ""]);
    if may_change && !accepted.any(|known| known.eq_ignore_ascii_case(content_type)) {
        return Err(Refusal(415, "HTTP 415 Unsupported Media Type".to_owned()));
    }
    Ok(())
}

/// The media type that the client prefers.
fn negotiate(accept: &str) -> Option<&'static str> {
    let offers = accept.rsplit(',').filter_map(|offer| {
        let mut parts = offer.split(';').map(str::trim);
        let media_type = match parts.next()? {
            "" | "*" | "*/*" | "application/*" => MEDIA_TYPES[0],
            name => MEDIA_TYPES
                .into_iter()
                .find(|known| known.eq_ignore_ascii_case(name))?,
        };
        let quality: f32 = parts
            .find_map(|part| part.strip_prefix("q=")?.parse().ok())
            .unwrap_or(1.0);
        (quality > 0.0).then_some((quality, media_type))
    });
    Some(offers.max_by(|one, other| one.0.total_cmp(&other.0))?.1)
}
