//! Serves record streams without copying batches. All other calls, and compressed streams, go to tonic.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use http::header::CONTENT_TYPE;
use http::{Request, Response};
use timberline_proto::pieces::{GRPC, Incoming, Outgoing, Pieces};
use timberline_proto::v1::consumer_service_server::ConsumerServiceServer;
use timberline_proto::v1::producer_service_server::ProducerServiceServer;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::server::NamedService;
use tower_service::Service;

use super::{ResponseStream, Services};

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

/// A tonic service with one record stream.
pub(super) trait HasRecords {
    /// The gRPC path of the streaming method.
    const PATH: &'static str;

    /// Opens the stream.
    fn open(services: Services, request: Request<Body>, bytes_max: usize) -> Response<Body>;
}

impl HasRecords for ProducerServiceServer<Services> {
    const PATH: &'static str = "/timberline.v1.ProducerService/Produce";

    fn open(services: Services, request: Request<Body>, bytes_max: usize) -> Response<Body> {
        let request = request.map(|body| Incoming::of_request(body, bytes_max));
        stream_response(services.produce_stream(of_tonic(request)))
    }
}

impl HasRecords for ConsumerServiceServer<Services> {
    const PATH: &'static str = "/timberline.v1.ConsumerService/Fetch";

    fn open(services: Services, request: Request<Body>, bytes_max: usize) -> Response<Body> {
        let request = request.map(|body| Incoming::of_request(body, bytes_max));
        stream_response(services.fetch_stream(of_tonic(request)))
    }
}

fn of_tonic<T>(request: Request<T>) -> tonic::Request<T> {
    let (parts, body) = request.into_parts();
    let metadata = MetadataMap::from_headers(parts.headers);
    tonic::Request::from_parts(metadata, parts.extensions, body)
}

fn stream_response<M: Pieces + 'static>(
    responses: Result<ResponseStream<M>, Status>,
) -> Response<Body> {
    let responses = match responses {
        Ok(responses) => responses,
        Err(status) => return status.into_http(),
    };
    let mut response = Response::new(Body::new(Outgoing::of_server(responses)));
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response
}

/// Wraps a service to serve its record stream without copying.
#[derive(Clone)]
pub(super) struct ZeroCopy<S> {
    services: Services,
    others: S,
    bytes_max: usize,
}

impl<S> ZeroCopy<S> {
    /// `others` handles all other calls. `bytes_max` limits the message size.
    pub(super) fn new(services: &Services, others: S, bytes_max: usize) -> ZeroCopy<S> {
        ZeroCopy {
            services: services.clone(),
            others,
            bytes_max,
        }
    }
}

impl<S: NamedService> NamedService for ZeroCopy<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for ZeroCopy<S>
where
    S: HasRecords + Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.others.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        let encoding = request.headers().get("grpc-encoding");
        if request.uri().path() != S::PATH || encoding.is_some_and(|name| name != "identity") {
            return Box::pin(self.others.call(request));
        }
        let response = S::open(self.services.clone(), request, self.bytes_max);
        Box::pin(std::future::ready(Ok(response)))
    }
}
