//! Adds the `traceparent` header to records through an application-supplied hook, or from the record that the
//! current task handles.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use timberline_record::TraceParent;

use super::ProducerRecord;

const TRACE_STATE: &str = "tracestate";

tokio::task_local! {
    static HANDLED: TraceContext;
}

/// The trace context of a consumed record.
pub(crate) struct TraceContext {
    parent: Option<TraceParent>,
    state: Option<Bytes>,
}

impl TraceContext {
    pub(crate) fn of(headers: &[(String, Option<Bytes>)]) -> TraceContext {
        let first = |name| headers.iter().find(|(key, _)| key == name)?.1.clone();
        TraceContext {
            parent: first(TraceParent::KEY).and_then(|value| TraceParent::parse(&value)),
            state: first(TRACE_STATE),
        }
    }

    /// Gives this context to the records that the future sends.
    pub(crate) fn scope<F: Future>(
        self,
        make: impl FnOnce() -> F,
    ) -> impl Future<Output = F::Output> {
        HANDLED.scope(self, async move { make().await })
    }

    fn apply(&self, record: &ProducerRecord) -> Option<ProducerRecord> {
        let parent = self.parent.filter(|_| !has_parent(record))?;
        let traced = record.clone().with_traceparent(parent);
        Some(match self.state.clone() {
            Some(state) => traced.with_header_value(TRACE_STATE, state),
            None => traced,
        })
    }
}

fn has_parent(record: &ProducerRecord) -> bool {
    record
        .headers
        .iter()
        .any(|(key, _)| key == TraceParent::KEY)
}

/// A hook that supplies the current span from the application's tracing library. The default is
/// none.
///
/// `send` and `try_send` call it on the caller's thread for records without a `traceparent` header.
#[derive(Clone, Default)]
pub struct TraceSource(Option<Arc<dyn Fn() -> Option<TraceParent> + Send + Sync>>);

impl TraceSource {
    /// Creates a trace source from a hook. If the hook returns `None`, a record that a handler sends gets
    /// the context of the handled record, and any other is unchanged.
    pub fn new(current: impl Fn() -> Option<TraceParent> + Send + Sync + 'static) -> TraceSource {
        TraceSource(Some(Arc::new(current)))
    }

    /// Adds the current span, if any, to a record that has no trace context of its own.
    pub(super) fn apply<'a>(&self, record: &'a ProducerRecord) -> Cow<'a, ProducerRecord> {
        let current = self.0.as_ref().filter(|_| !has_parent(record));
        let traced = match current.and_then(|current| current()) {
            Some(parent) => Some(record.clone().with_traceparent(parent)),
            None => HANDLED
                .try_with(|handled| handled.apply(record))
                .ok()
                .flatten(),
        };
        traced.map_or(Cow::Borrowed(record), Cow::Owned)
    }
}

impl fmt::Debug for TraceSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            Some(_) => "source",
            None => "nobody",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explicit_traceparent_overrides_the_hook() {
        let parent = |last: u8| TraceParent {
            trace_id: [1; 16],
            span_id: [0, 0, 0, 0, 0, 0, 0, last],
            flags: 1,
        };
        let own = ProducerRecord::value("t", "v").with_traceparent(parent(1));
        let none = ProducerRecord::value("t", "v").with_header("k", None);
        let source = TraceSource::new(move || Some(parent(2)));
        assert_eq!(*source.apply(&own), own);
        let given = source.apply(&none).into_owned();
        assert_eq!(given, none.clone().with_traceparent(parent(2)));
        for silent in [TraceSource::default(), TraceSource::new(|| None)] {
            assert_eq!(*silent.apply(&none), none);
        }
    }
}
