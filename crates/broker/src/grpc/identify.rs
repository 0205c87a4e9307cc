//! Authenticates calls. When authentication is required, only health checks are exempt.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use futures::future::{BoxFuture, FutureExt};
use http::HeaderMap;
use http_body::Frame;
use timberline_proto::error::ApiError;
use timberline_service::{Caller, Flow, Node, Origin, Session};

use crate::busy::BusyTime;
use crate::login;

/// Path prefix of health checks.
const HEALTH: &str = "/grpc.health.v1.Health/";

/// Middleware that attaches a session to each call.
pub(super) async fn authenticate(
    State(node): State<Arc<Node>>,
    mut request: Request,
    next: Next,
) -> Response {
    let origin = request.extensions().get::<Origin>();
    let session = Session::new(&node, Caller::grpc(origin));
    session.set_client_name(login::user_agent(request.headers()));
    if !request.uri().path().starts_with(HEALTH)
        && let Err(error) = login::log_in(&session, request.headers()).await
    {
        return error.to_status().into_http();
    }
    let is_primary_only = request
        .headers()
        .contains_key(timberline_proto::PRIMARY_ONLY_HEADER);
    if is_primary_only && let Err(error) = session.check_not_standby() {
        return error.to_status().into_http();
    }
    request.extensions_mut().insert(session.clone());
    session.await_quota(Flow::Requests, "").await;
    let busy = BusyTime::default();
    let response = busy.measure(next.run(request)).await;
    busy.charge(&session, "");
    let ends = [
        session.token_expiry().map(FutureExt::boxed),
        is_primary_only.then(|| session.becomes_standby().boxed()),
    ];
    ends.into_iter().flatten().fold(response, |response, end| {
        response.map(|body| Body::new(Until(Some((body, end)))))
    })
}

/// A response that ends with an error when a future completes, even if its stream is idle.
struct Until(Option<(Body, BoxFuture<'static, ApiError>)>);

impl HttpBody for Until {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Some((body, end)) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let Poll::Ready(error) = end.as_mut().poll(context) else {
            return Pin::new(body).poll_frame(context);
        };
        self.0 = None;
        let mut trailers = HeaderMap::new();
        let added = error.to_status().add_header(&mut trailers);
        Poll::Ready(Some(
            added
                .map(|()| Frame::trailers(trailers))
                .map_err(axum::Error::new),
        ))
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|(body, _)| body.is_end_stream())
    }
}
