//! Rejects all gRPC calls, with the reason, while a starting broker waits for other brokers.

use std::convert::Infallible;

use axum::Router;
use axum::body::Body;
use timberline_service::Listener;
use tonic::transport::Server;

use crate::waiting::WaitingStart;

/// Rejects calls while startup is waiting for other brokers. The future is dropped when startup
/// ends, which closes the connections so that clients reconnect.
pub(crate) async fn reject_while_waiting(start: WaitingStart, listener: &Listener) -> Infallible {
    loop {
        start.lifecycle.startup_blocked().await;
        let startup = start.clone();
        let rejected = move || {
            let status = startup.rejection().to_status();
            async move { status.into_http::<Body>() }
        };
        let connections = futures::stream::unfold(listener, |listener| async move {
            Some((Ok::<_, std::io::Error>(listener.next().await), listener))
        });
        let router = Server::builder().add_routes(Router::new().fallback(rejected).into());
        let served = router.serve_with_incoming_shutdown(connections, start.wait_ended());
        if let Err(error) = served.await {
            tracing::debug!(%error, "the gRPC listener failed during startup");
        }
    }
}
