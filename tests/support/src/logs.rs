//! Keeps the recent log of each broker in this process. A thread belongs to the broker whose span
//! it has entered.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Write};
use std::sync::{Arc, Once, Weak};

use parking_lot::Mutex;
use tracing::span::Id;
use tracing::{Span, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::prelude::*;

/// The number of log lines that a report has for each broker.
pub(crate) const RECENT_LINES: usize = 40;

pub(crate) type Lines = Mutex<VecDeque<String>>;

static BY_SPAN: Mutex<BTreeMap<u64, Weak<Lines>>> = Mutex::new(BTreeMap::new());

thread_local! {
    static CURRENT: RefCell<Weak<Lines>> = const { RefCell::new(Weak::new()) };
}

/// Returns a span for a broker's threads, and the lines that they log.
pub(crate) fn capture(broker: i32) -> (Span, Arc<Lines>) {
    static SUBSCRIBER: Once = Once::new();
    SUBSCRIBER.call_once(|| {
        let chosen = std::env::var("RUST_LOG").ok();
        let filter = format!(
            "{},{}=info",
            chosen.as_deref().unwrap_or("info"),
            module_path!()
        );
        tracing_subscriber::registry()
            .with(EnvFilter::new(filter))
            .with(Router)
            .with(
                tracing_subscriber::fmt::layer()
                    .with_ansi(false)
                    .with_writer(|| Router),
            )
            .with(chosen.map(|_| {
                tracing_subscriber::fmt::layer()
                    .with_ansi(false)
                    .with_test_writer()
            }))
            .init();
    });
    let (span, lines) = (
        tracing::info_span!(parent: None, "broker", id = broker),
        Arc::default(),
    );
    BY_SPAN
        .lock()
        .insert(span.id().unwrap().into_u64(), Arc::downgrade(&lines));
    (span, lines)
}

struct Router;

impl<S: Subscriber> Layer<S> for Router {
    fn on_enter(&self, span: &Id, _: Context<'_, S>) {
        if let Some(lines) = BY_SPAN.lock().get(&span.into_u64()) {
            CURRENT.set(Weak::clone(lines));
        }
    }

    fn on_close(&self, span: Id, _: Context<'_, S>) {
        BY_SPAN.lock().remove(&span.into_u64());
    }
}

impl Write for Router {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Ok(Some(lines)) = CURRENT.try_with(|current| current.borrow().upgrade()) {
            let mut lines = lines.lock();
            if lines.len() == RECENT_LINES {
                lines.pop_front();
            }
            lines.push_back(String::from_utf8_lossy(line).into_owned());
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
