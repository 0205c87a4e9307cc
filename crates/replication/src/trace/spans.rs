//! Creates all of a batch's spans at response time, from timestamps recorded earlier. Batches
//! rejected before reaching a shard have none.

use std::sync::Arc;
use std::time::SystemTime;

use opentelemetry::global::BoxedTracer;
use opentelemetry::trace::{
    SpanBuilder, SpanContext, SpanId, SpanKind, Status, TraceContextExt, TraceFlags, TraceId,
    TraceState, Tracer,
};
use opentelemetry::{Context, KeyValue};
use timberline_config::BrokerConfig;
use timberline_record::{Batch, Limits, TraceParent};

use crate::partition::Outcome;

/// Decides which batches are traced.
pub struct Tracing(Option<On>);

struct On {
    tracer: Arc<BoxedTracer>,
    /// Sampling ratio for batches without a trace.
    ratio: f64,
}

/// When a batch arrived, if tracing is enabled.
pub struct Arrived(Option<SystemTime>);

/// A batch's trace, if it is sampled.
#[derive(Default)]
pub struct BatchTrace(Option<Box<Noted>>);

struct Noted {
    tracer: Arc<BoxedTracer>,
    parent: Context,
    attributes: Vec<KeyValue>,
    arrived: SystemTime,
    taken: Option<SystemTime>,
    appended: Option<SystemTime>,
}

impl Tracing {
    pub fn new(config: &BrokerConfig) -> Tracing {
        let telemetry = &config.telemetry;
        let on = !telemetry.otlp_endpoint.is_empty();
        Tracing(on.then(|| On {
            tracer: Arc::new(opentelemetry::global::tracer("timberline")),
            ratio: telemetry.sample_ratio,
        }))
    }

    #[inline]
    pub fn arrived(&self) -> Arrived {
        Arrived(self.0.as_ref().map(|_| timberline_runtime::wall_time()))
    }

    #[inline]
    pub fn begin(
        &self,
        arrived: Arrived,
        topic: &str,
        partition: i32,
        batch: &Batch,
    ) -> BatchTrace {
        match (&self.0, arrived.0) {
            (Some(on), Some(arrived)) => BatchTrace(on.note(arrived, topic, partition, batch)),
            _ => BatchTrace(None),
        }
    }
}

impl On {
    fn note(
        &self,
        arrived: SystemTime,
        topic: &str,
        partition: i32,
        batch: &Batch,
    ) -> Option<Box<Noted>> {
        // The batch was already validated against stricter limits.
        let first = batch.records(&Limits::stored()).ok()?.next();
        let first = first.and_then(Result::ok);
        let trace_parent = first.and_then(|record| TraceParent::of(&record.headers));
        let parent = match trace_parent {
            Some(trace_parent) if trace_parent.is_sampled() => remote(trace_parent),
            Some(_) => return None,
            None if rand::random::<f64>() < self.ratio => Context::new(),
            None => return None,
        };
        Some(Box::new(Noted {
            tracer: Arc::clone(&self.tracer),
            parent,
            attributes: vec![
                KeyValue::new("messaging.system", "timberline"),
                KeyValue::new("messaging.operation.name", "produce"),
                KeyValue::new("messaging.destination.name", topic.to_owned()),
                KeyValue::new("messaging.destination.partition.id", partition.to_string()),
                KeyValue::new(
                    "messaging.batch.message_count",
                    i64::from(batch.header().record_count),
                ),
                KeyValue::new("messaging.message.body.size", batch.bytes().len() as i64),
            ],
            arrived,
            taken: None,
            appended: None,
        }))
    }
}

fn remote(trace_parent: TraceParent) -> Context {
    Context::new().with_remote_span_context(SpanContext::new(
        TraceId::from_bytes(trace_parent.trace_id),
        SpanId::from_bytes(trace_parent.span_id),
        TraceFlags::new(trace_parent.flags),
        true,
        TraceState::default(),
    ))
}

impl BatchTrace {
    /// Records that the shard started on the batch.
    #[inline]
    pub(crate) fn taken(&mut self) {
        if let Some(noted) = &mut self.0 {
            noted.taken = Some(timberline_runtime::wall_time());
        }
    }

    /// Records the append to the leader's log.
    #[inline]
    pub(crate) fn appended(&mut self) {
        if let Some(noted) = &mut self.0 {
            noted.appended = Some(timberline_runtime::wall_time());
        }
    }

    /// Records the response and emits the spans.
    #[inline]
    pub(crate) fn acknowledged(self, outcome: &Outcome) {
        if let Some(noted) = self.0 {
            noted.export(outcome);
        }
    }
}

impl Noted {
    fn export(mut self, outcome: &Outcome) {
        let now = timberline_runtime::wall_time();
        let mut attributes = std::mem::take(&mut self.attributes);
        let status = match outcome {
            Ok(acked) => {
                attributes.extend([
                    KeyValue::new("timberline.base_offset", acked.base_offset),
                    KeyValue::new("timberline.leader_epoch", i64::from(acked.leader_epoch)),
                    KeyValue::new("timberline.duplicate", acked.duplicate),
                ]);
                Status::Unset
            }
            Err(error) => {
                if let Some(reason) = error.reason {
                    attributes.push(KeyValue::new("error.type", reason.as_str()));
                }
                Status::error(error.message.clone())
            }
        };
        let produce = SpanBuilder::from_name("produce")
            .with_kind(SpanKind::Server)
            .with_start_time(self.arrived)
            .with_attributes(attributes);
        let produce = self.tracer.build_with_context(produce, &self.parent);
        let within = self.parent.with_span(produce);
        self.child("append", self.taken, self.appended.unwrap_or(now), &within);
        self.child("commit", self.appended, now, &within);
        within.span().set_status(status);
        within.span().end_with_timestamp(now);
    }

    fn child(
        &self,
        name: &'static str,
        from: Option<SystemTime>,
        to: SystemTime,
        within: &Context,
    ) {
        use opentelemetry::trace::Span;
        let Some(from) = from else { return };
        let span = SpanBuilder::from_name(name)
            .with_kind(SpanKind::Internal)
            .with_start_time(from);
        let mut span = self.tracer.build_with_context(span, within);
        span.end_with_timestamp(to);
    }
}
