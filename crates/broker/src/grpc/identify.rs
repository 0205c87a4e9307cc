//! Authenticates calls. When authentication is required, only health checks are exempt.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use timberline_node::{Caller, Flow, Node, Origin, Session};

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
    request.extensions_mut().insert(session.clone());
    session.await_quota(Flow::Requests, "").await;
    let busy = BusyTime::default();
    let response = busy.measure(next.run(request)).await;
    busy.charge(&session, "");
    response
}
