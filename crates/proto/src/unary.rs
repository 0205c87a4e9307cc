//! Hides the message types of unary calls from tonic, which would otherwise be compiled once for
//! each call. The generated clients and servers use this module.

use bytes::{Buf, Bytes};
use prost::Message;
use tonic::client::{Grpc, GrpcService};
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::{Body, BoxFuture, StdError};
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};

use crate::codec::buffers;
use crate::items::{decode, decode_measured, measure, reserve};

/// The request of a unary call of the API for clients.
pub trait Unary: Message + Clone + 'static {
    /// The call's response.
    type Response: Message + Default + 'static;
    /// The call's HTTP path, which ends with its name.
    const PATH: &'static str;
}

/// Makes the call to which a request belongs.
///
/// # Errors
/// The status of the call.
pub async fn call<R: Unary, T>(
    mut grpc: Grpc<T>,
    request: R,
) -> Result<Response<R::Response>, Status>
where
    T: GrpcService<tonic::body::Body, Error: Into<StdError>>,
    T::ResponseBody: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + 'static,
{
    (grpc.ready().await)
        .map_err(|error| Status::unknown(format!("Service was not ready: {}", error.into())))?;
    let path = http::uri::PathAndQuery::from_static(R::PATH);
    let request = Request::new(Outgoing::new(request));
    decode_response(grpc.unary(request, path, UntypedCodec).await?)
}

/// A message of any type.
pub(crate) struct Outgoing(Box<dyn FnOnce(&mut EncodeBuf<'_>) + Send + Sync>);

impl Outgoing {
    pub(crate) fn new(message: impl Message + 'static) -> Outgoing {
        Outgoing(Box::new(move |buffer| {
            buffer.reserve(message.encoded_len());
            message.encode_raw(buffer);
        }))
    }
}

pub(crate) fn decode_response<M: Message + Default>(
    response: Response<Bytes>,
) -> Result<Response<M>, Status> {
    let (metadata, bytes, extensions) = response.into_parts();
    Ok(Response::from_parts(metadata, decode(bytes)?, extensions))
}

/// Sends [`Outgoing`] messages, and receives encoded ones without copying them.
pub(crate) struct UntypedCodec;

impl Codec for UntypedCodec {
    type Encode = Outgoing;
    type Decode = Bytes;
    type Encoder = UntypedCodec;
    type Decoder = UntypedCodec;

    fn encoder(&mut self) -> UntypedCodec {
        UntypedCodec
    }

    fn decoder(&mut self) -> UntypedCodec {
        UntypedCodec
    }
}

impl Encoder for UntypedCodec {
    type Item = Outgoing;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }

    fn encode(&mut self, item: Outgoing, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        item.0(buffer);
        Ok(())
    }
}

impl Decoder for UntypedCodec {
    type Item = Bytes;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

type ResponseFuture = BoxFuture<Response<Outgoing>, Status>;

/// A server's method of any type.
pub(crate) struct Method(Box<dyn FnMut(Request<Bytes>) -> ResponseFuture + Send>);

impl Method {
    pub(crate) fn new<M, S>(method: S) -> Method
    where
        M: Message + Default + 'static,
        S: UnaryService<M, Response: Message + 'static, Future: Send + 'static> + Send + 'static,
    {
        let mut unused = Some(method);
        Method(Box::new(move |request| {
            let method = unused.take();
            Box::pin(async move {
                let mut method =
                    method.ok_or_else(|| Status::internal("a method serves one call"))?;
                let (metadata, extensions, bytes) = request.into_parts();
                let _memory = reserve(measure(std::any::type_name::<M>(), &bytes)?).await;
                let call = method.call(Request::from_parts(
                    metadata,
                    extensions,
                    decode_measured(bytes)?,
                ));
                Ok(call.await?.map(Outgoing::new))
            })
        }))
    }
}

impl UnaryService<Bytes> for Method {
    type Response = Outgoing;
    type Future = ResponseFuture;

    fn call(&mut self, request: Request<Bytes>) -> ResponseFuture {
        self.0(request)
    }
}
