//! Adds the `traceparent` header to records through an application-supplied hook.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use timberline_record::TraceParent;

use super::ProducerRecord;

/// A hook that supplies the current span from the application's tracing library. The default is
/// none.
///
/// `send` and `try_send` call it on the caller's thread for records without a `traceparent` header.
#[derive(Clone, Default)]
pub struct TraceSource(Option<Arc<dyn Fn() -> Option<TraceParent> + Send + Sync>>);

impl TraceSource {
    /// Creates a trace source from a hook. If the hook returns `None`, the record is unchanged.
    pub fn new(current: impl Fn() -> Option<TraceParent> + Send + Sync + 'static) -> TraceSource {
        TraceSource(Some(Arc::new(current)))
    }

    /// Adds the current span, if any, to a record that has no trace context of its own.
    pub(super) fn apply<'a>(&self, record: &'a ProducerRecord) -> Cow<'a, ProducerRecord> {
        let Some(current) = &self.0 else {
            return Cow::Borrowed(record);
        };
        if record
            .headers
            .iter()
            .any(|(key, _)| key == TraceParent::KEY)
        {
            return Cow::Borrowed(record);
        }
        match current() {
            Some(parent) => Cow::Owned(record.clone().with_traceparent(parent)),
            None => Cow::Borrowed(record),
        }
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
