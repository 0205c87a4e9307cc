//! Server-sent events: sends a page's JSON whenever it changes.
//!
//! Nothing is queued. A stream builds its next event from current data once the client has read the
//! previous one. A stalled client therefore holds one event, and eventually times out.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use timberline_proto::error::ApiError;
use tokio::sync::watch;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::Console;
use super::response::{Failure, encoded};
use super::view::View;
use super::watch::OpenStream;
use timberline_service::{Phase, Session};

/// Delay that coalesces a burst of changes.
const COALESCE_DELAY: Duration = Duration::from_millis(100);
/// Maximum time between events. Pages treat a longer silence as a failure.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The browser's reconnect delay.
const RETRY_MS: u64 = 1000;

struct EventStream {
    console: Arc<Console>,
    /// The viewer's session. The stream ends if it loses permission.
    viewer: Session,
    view: View,
    slot: OpenStream,
    /// Hash of the JSON last sent to the browser.
    sent: Option<u64>,
    sent_at: Instant,
    greeted: bool,
    /// Signals the changes since the last page was built.
    changes: Option<watch::Receiver<u64>>,
}

/// Opens a server-sent event stream.
///
/// # Errors
/// `OVERLOADED` if too many streams are open.
pub(super) fn open(
    console: &Arc<Console>,
    visitor: Session,
    view: View,
    streams_max: usize,
) -> Result<Response, ApiError> {
    let live = EventStream {
        slot: console.watch(streams_max)?,
        console: Arc::clone(console),
        viewer: visitor,
        view,
        sent: None,
        sent_at: Instant::now(),
        greeted: false,
        changes: None,
    };
    let stream = futures::stream::unfold(live, |mut live| async move {
        let event = live.next().await?;
        Some((Ok::<_, std::convert::Infallible>(Bytes::from(event)), live))
    });
    let headers = [
        (header::CONTENT_TYPE, "text/event-stream"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    Ok((headers, Body::from_stream(stream)).into_response())
}

impl EventStream {
    /// The next event; `None` ends the stream.
    async fn next(&mut self) -> Option<Vec<u8>> {
        if !self.slot.set_pending(false) {
            return None;
        }
        let event = self.wait().await?;
        self.sent_at = Instant::now();
        self.slot.set_pending(true).then_some(event)
    }

    async fn wait(&mut self) -> Option<Vec<u8>> {
        if !self.greeted {
            self.greeted = true;
            return Some(format!("retry: {RETRY_MS}\n\n").into_bytes());
        }
        let stopped = self.console.lifecycle.reached(Phase::Stopped);
        tokio::pin!(stopped);
        loop {
            // A page with ages differs every time, so there is a pause after each, sent or not.
            if let Some(changes) = &mut self.changes {
                let sooner = async {
                    // Also resolves when the broker stops.
                    let _ = changes.changed().await;
                    tokio::time::sleep(COALESCE_DELAY).await;
                };
                tokio::select! {
                    () = sooner => {}
                    () = tokio::time::sleep(self.view.refresh_interval()) => {}
                    () = &mut stopped => return None,
                }
            }
            let cluster = self.viewer.overview().ok()?;
            self.view.authorize(&cluster).ok()?;
            self.changes = Some(cluster.changes());
            let (name, data) = match self.view.json(&self.console, &cluster).await {
                Ok(json) => ("page", json),
                Err(error) => ("failed", encoded(&Failure::of(&error))),
            };
            drop(cluster);
            let hash = xxh3_64(&data);
            if self.sent != Some(hash) {
                self.sent = Some(hash);
                return Some(event(name, &data));
            }
            if self.sent_at.elapsed() >= HEARTBEAT_INTERVAL {
                return Some(event("beat", b"{}"));
            }
        }
    }
}

/// JSON has no line breaks: each event is one line of data.
fn event(name: &str, data: &[u8]) -> Vec<u8> {
    let mut event = Vec::with_capacity(data.len() + 32);
    event.extend_from_slice(b"event: ");
    event.extend_from_slice(name.as_bytes());
    event.extend_from_slice(b"\ndata: ");
    event.extend_from_slice(data);
    event.extend_from_slice(b"\n\n");
    event
}
