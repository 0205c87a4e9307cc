//! Brokers in the test's process.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;

use tokio::runtime::{Builder, Runtime};
use tracing::Span;
use tracing::span::EnteredSpan;

use crate::logs::{self, Lines};
use crate::report::{Log, watch};
use crate::wait::TEST_TIMEOUT;

thread_local! {
    static ENTERED: RefCell<Option<EnteredSpan>> = const { RefCell::new(None) };
}

/// A broker's place in the failure report, which it keeps through restarts.
pub struct EmbeddedBroker {
    id: i32,
    span: Span,
    lines: Arc<Lines>,
}

impl EmbeddedBroker {
    /// Adds a broker to the failure report of the calling test.
    pub fn new(id: i32) -> EmbeddedBroker {
        let (span, lines) = logs::capture(id);
        watch(id, Log::Memory(Arc::downgrade(&lines)), None);
        EmbeddedBroker { id, span, lines }
    }

    /// A runtime on which to spawn the broker's start, so that its log is captured.
    pub fn runtime(&self) -> BrokerRuntime {
        let span = self.span.clone();
        let runtime = Builder::new_multi_thread()
            .thread_name(format!("broker-{}", self.id))
            .worker_threads(2)
            .on_thread_start(move || ENTERED.set(Some(span.clone().entered())))
            .on_thread_stop(|| ENTERED.set(None))
            .enable_all()
            .build();
        BrokerRuntime(Some(runtime.unwrap()))
    }

    /// Sets the gRPC address that serves the health report.
    pub fn serves_at(&self, grpc: SocketAddr) {
        watch(
            self.id,
            Log::Memory(Arc::downgrade(&self.lines)),
            Some(grpc),
        );
    }
}

/// A runtime that can be dropped in any context. Its tasks end at their next await.
pub struct BrokerRuntime(Option<Runtime>);

impl BrokerRuntime {
    /// Stops the runtime's tasks and waits for them. Blocking.
    pub fn end(mut self) {
        self.0.take().unwrap().shutdown_timeout(TEST_TIMEOUT);
    }
}

impl Deref for BrokerRuntime {
    type Target = Runtime;

    fn deref(&self) -> &Runtime {
        self.0.as_ref().unwrap()
    }
}

impl Drop for BrokerRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
