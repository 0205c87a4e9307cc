//! Tests span export from the real binary to an in-process OTLP receiver.
//!
//! Requires the `otlp` feature: `cargo test -p timberline-cli --features otlp --test otlp`.

#![allow(
    clippy::unwrap_used,
    reason = "a test that finds something missing is to fail there"
)]

#[path = "product/harness.rs"]
#[allow(dead_code, reason = "the other tests use the rest")]
mod harness;

use std::sync::{Arc, Mutex};

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue, any_value};
use opentelemetry_proto::tonic::trace::v1::Span;
use tokio::net::TcpListener;
use tonic::{Request, Response, Status};

use harness::Broker;

/// Spans, each with the attributes of its resource.
type Received = Arc<Mutex<Vec<(Vec<KeyValue>, Span)>>>;

/// Stores the spans that it receives.
#[derive(Clone, Default)]
struct Receiver {
    spans: Received,
}

#[tonic::async_trait]
impl TraceService for Receiver {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let mut spans = self.spans.lock().unwrap();
        for of_resource in request.into_inner().resource_spans {
            let resource = of_resource.resource.unwrap_or_default().attributes;
            for of_scope in of_resource.scope_spans {
                let with = of_scope.spans.into_iter();
                spans.extend(with.map(|span| (resource.clone(), span)));
            }
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Receiver {
    /// Listens on a free port until the runtime shuts down.
    fn start(runtime: &tokio::runtime::Runtime) -> (Receiver, String) {
        let receiver = Receiver::default();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let service = TraceServiceServer::new(receiver.clone());
        let incoming = async_stream(listener);
        runtime.spawn(
            tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming(incoming),
        );
        (receiver, format!("http://{address}"))
    }

    fn taken(&self) -> Vec<(Vec<KeyValue>, Span)> {
        std::mem::take(&mut self.spans.lock().unwrap())
    }
}

fn async_stream(
    listener: TcpListener,
) -> impl futures::Stream<Item = std::io::Result<tokio::net::TcpStream>> {
    futures::stream::unfold(listener, |listener| async move {
        let accepted = listener.accept().await.map(|(stream, _)| stream);
        Some((accepted, listener))
    })
}

fn attribute_value<'a>(attributes: &'a [KeyValue], key: &str) -> Option<&'a any_value::Value> {
    let found = attributes.iter().find(|attribute| attribute.key == key)?;
    match &found.value {
        Some(AnyValue { value: Some(value) }) => Some(value),
        _ => None,
    }
}

fn text(value: &str) -> Option<any_value::Value> {
    Some(any_value::Value::StringValue(value.to_owned()))
}

fn broker(endpoint: &str, ratio: &str) -> Broker {
    let endpoint = format!("telemetry.otlp_endpoint={endpoint}");
    let ratio = format!("telemetry.sample_ratio={ratio}");
    Broker::start_with(&["--set", &endpoint, "--set", &ratio])
}

#[test]
fn trace_context_propagates_through_the_broker_to_consumers() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (receiver, endpoint) = Receiver::start(&runtime);
    let mut broker = broker(&endpoint, "0");
    broker.run(&["topic", "create", "orders"]).ok();
    let recorded = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let not_recorded = "00-1af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
    for header in [
        &["-H", &format!("traceparent={recorded}")][..],
        &["-H", &format!("traceparent={not_recorded}")],
        &["-H", "traceparent=nonsense"],
        &[],
    ] {
        let produce = [&["produce", "orders"][..], header].concat();
        broker.run_with(&produce, "two books\n").ok();
    }
    // Consumers get the header as it was sent.
    let read = broker.run(&["consume", "orders", "--until-end", "-o", "jsonl"]);
    let read = read.ok().json_lines();
    assert_eq!(read[0]["headers"][0]["key"], "traceparent");
    assert_eq!(read[0]["headers"][0]["value"], recorded);
    assert_eq!(read.len(), 4);
    // The remaining spans are exported during shutdown.
    assert_eq!(broker.stop().code(), Some(0));

    let spans = receiver.taken();
    let by_name = |name: &str| -> &Span {
        let mut found = spans.iter().filter(|(_, span)| span.name == name);
        let (Some((_, span)), None) = (found.next(), found.next()) else {
            panic!("not one {name} in {spans:#?}");
        };
        span
    };
    assert_eq!(spans.len(), 3, "{spans:#?}");
    let (produce, append, commit) = (by_name("produce"), by_name("append"), by_name("commit"));
    let trace: u128 = 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c;
    for (resource, span) in &spans {
        assert_eq!(span.trace_id, trace.to_be_bytes());
        assert_eq!(
            attribute_value(resource, "service.name").cloned(),
            text("timberline")
        );
        assert_eq!(
            attribute_value(resource, "service.instance.id").cloned(),
            text("1")
        );
        assert!(span.start_time_unix_nano <= span.end_time_unix_nano);
    }
    assert_eq!(
        produce.parent_span_id,
        0xb7ad_6b71_6920_3331_u64.to_be_bytes()
    );
    assert_eq!(append.parent_span_id, produce.span_id);
    assert_eq!(commit.parent_span_id, produce.span_id);
    let times = [
        produce.start_time_unix_nano,
        append.start_time_unix_nano,
        append.end_time_unix_nano,
        commit.start_time_unix_nano,
        commit.end_time_unix_nano,
        produce.end_time_unix_nano,
    ];
    assert!(times.is_sorted(), "{times:?}");
    let attribute = |key| attribute_value(&produce.attributes, key).cloned();
    assert_eq!(attribute("messaging.destination.name"), text("orders"));
    assert_eq!(attribute("messaging.destination.partition.id"), text("0"));
    assert_eq!(
        attribute("timberline.base_offset"),
        Some(any_value::Value::IntValue(0))
    );
    assert!(!format!("{spans:?}").contains("two books"));
}

#[test]
fn a_fraction_of_untraced_batches_is_sampled() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (receiver, endpoint) = Receiver::start(&runtime);
    let mut broker = broker(&endpoint, "1.0");
    broker.run(&["topic", "create", "t"]).ok();
    for _ in 0..3 {
        broker.run_with(&["produce", "t"], "v\n").ok();
    }
    assert_eq!(broker.stop().code(), Some(0));
    let spans = receiver.taken();
    let roots: Vec<_> = spans
        .iter()
        .map(|(_, span)| span)
        .filter(|span| span.parent_span_id.is_empty())
        .collect();
    assert!(
        roots.iter().all(|span| span.name == "produce"),
        "{roots:#?}"
    );
    assert_eq!((roots.len(), spans.len()), (3, 9));
}

#[test]
fn an_unreachable_receiver_blocks_nothing() {
    let mut broker = broker("http://127.0.0.1:1", "1.0");
    broker.run(&["topic", "create", "t"]).ok();
    broker.run_with(&["produce", "t"], "kept\n").ok();
    assert_eq!(
        broker.run(&["consume", "t", "--until-end"]).ok().out,
        "kept\n"
    );
    assert_eq!(broker.stop().code(), Some(0));
}
