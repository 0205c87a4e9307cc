//! gRPC streams that do not copy large fields, so that segment slices go directly to the socket.
//!
//! tonic copies each message through one buffer. [`Outgoing`] instead sends a message as several
//! buffers, and [`Incoming`] decodes it from the received frames. The wire format is unchanged.
//!
//! Those copies took a quarter of the CPU time of reading. A separate protocol would have to be
//! implemented by every client, and a buffer type for prost would need `unsafe` code.

pub(crate) mod gathered;
mod incoming;
mod messages;
mod outgoing;

use std::future::poll_fn;

use bytes::Bytes;
use futures::Stream;
use http::header::{CONTENT_TYPE, HeaderValue, TE};
use http::{Method, Request, Uri, Version};
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::client::GrpcService;

pub use crate::pieces::gathered::Gathered;
pub use incoming::Incoming;
pub use messages::Pieces;
pub use outgoing::Outgoing;

/// The content type of requests and responses.
pub const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// Opens a bidirectional stream. `bytes_max` limits incoming messages.
///
/// # Errors
/// The server's error status, or a connection error.
pub async fn exchange<C, B, S, M, T>(
    channel: &mut C,
    uri: Uri,
    messages: S,
    bytes_max: usize,
) -> Result<Incoming<B, T>, Status>
where
    C: GrpcService<Body, ResponseBody = B>,
    B: http_body::Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    S: Stream<Item = M> + Send + Unpin + 'static,
    M: Pieces + Send + 'static,
    T: Message + Default,
{
    let ready = poll_fn(|cx| channel.poll_ready(cx)).await;
    ready.map_err(|error| Status::unavailable(format!("not connected: {}", error.into())))?;
    let mut request = Request::new(Body::new(Outgoing::of_client(messages)));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = uri;
    *request.version_mut() = Version::HTTP_2;
    let headers = request.headers_mut();
    headers.insert(TE, HeaderValue::from_static("trailers"));
    headers.insert(CONTENT_TYPE, GRPC);
    let response = channel.call(request).await;
    let (parts, body) = response
        .map_err(|error| Status::from_error(error.into()))?
        .into_parts();
    match Status::from_header_map(&parts.headers) {
        Some(status) if status.code() != tonic::Code::Ok => Err(status),
        _ => Ok(Incoming::new(body, parts.status, bytes_max)),
    }
}
