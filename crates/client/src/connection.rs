//! An HTTP/2 connection to one broker, and the generated gRPC clients that use it.
//!
//! Uses hyper directly because tonic's channel cannot raise the frame size and hides failures by
//! reconnecting. A broken connection stays broken, and its owner opens a new one.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::unary::{self, Unary};
use timberline_proto::v1::consumer_service_client::ConsumerServiceClient;
use timberline_proto::v1::group_service_client::GroupServiceClient;
use timberline_proto::v1::metadata_service_client::MetadataServiceClient;
use timberline_proto::v1::producer_service_client::ProducerServiceClient;
use timberline_proto::v1::queue_service_client::QueueServiceClient;
use timberline_proto::v1::transaction_service_client::TransactionServiceClient;
use timberline_proto::{pieces, v1};
use timberline_tls::{HandshakeError, Outgoing, dial};
use tokio::task::JoinSet;
use tokio_stream::Stream;
use tonic::body::Body;

use crate::error::{Error, Result, TransportCause};
use crate::keepalive::{self, CountingSocket, KeepaliveTimer, ProgressMonitor, Traffic};
use crate::login::Login;
use crate::login::tokens::{Token, Tokens, Verdict};
use crate::options::ClientOptions;
use crate::rejection::{Rejection, RejectionDetector};

/// The largest HTTP/2 frame accepted. It is large so that fetched data is not split into 16 KiB
/// frames.
const FRAME_BYTES: u32 = 1 << 20;
/// The size of each stream's send buffer, in bytes.
const SEND_BUFFER_BYTES: usize = 4 << 20;
const PRODUCE: &str = "/timberline.v1.ProducerService/Produce";
const FETCH: &str = "/timberline.v1.ConsumerService/Fetch";
/// The protocol version that this client uses.
pub(crate) const PROTOCOL_VERSION: i32 = 1;

/// A connection, shared by its clones. It closes when the last clone and the last stream are
/// dropped. The owner of a stream keeps a clone, because only then is its token renewed.
#[derive(Clone)]
pub(crate) struct Connection {
    requests: http2::SendRequest<Body>,
    address: Arc<str>,
    origin: http::Uri,
    max_message_bytes: usize,
    traffic: Arc<Traffic>,
    rejection: Rejection,
    /// The `authorization` header sent with every request.
    authorization: Arc<Mutex<Option<http::HeaderValue>>>,
    /// Lets a renewed token reach the open streams through a proxy. Set for a token provider.
    login_name: Option<http::HeaderValue>,
    follows_primary: bool,
    /// The task that renews the token. Dropping the set ends it.
    _renewal: Option<Arc<JoinSet<()>>>,
    /// The `user-agent` header, which identifies the client in broker logs.
    user_agent: Option<http::HeaderValue>,
}

impl Connection {
    /// Connects to HOST:PORT.
    pub(crate) async fn open(address: &str, options: &ClientOptions) -> Result<Connection> {
        let failed = |message: String| Error::unreachable(address, message);
        let origin: http::Uri = format!("http://{address}")
            .parse()
            .map_err(|error| failed(format!("the address is not HOST:PORT: {error}")))?;
        let connect = async {
            let socket = dial(address).await.map_err(|e| failed(e.to_string()))?;
            socket
                .set_nodelay(true)
                .map_err(|e| failed(e.to_string()))?;
            let socket = CountingSocket::new(socket);
            let traffic = socket.traffic();
            let socket = match &options.tls {
                None => Outgoing::Plain(socket),
                Some(tls) => {
                    let handshake = tls.shake_hands(address, socket).await;
                    handshake.map_err(|error| match HandshakeError::of(&error) {
                        Some(_) => {
                            Error::transport(address, TransportCause::TlsFailed, error.to_string())
                        }
                        None => failed(error.to_string()),
                    })?
                }
            };
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder
                .timer(KeepaliveTimer(Arc::clone(&traffic)))
                .max_frame_size(FRAME_BYTES)
                .max_send_buf_size(SEND_BUFFER_BYTES)
                .initial_stream_window_size(options.stream_window_bytes)
                .initial_connection_window_size(options.connection_window_bytes)
                .keep_alive_interval(keepalive::INTERVAL)
                .keep_alive_timeout(keepalive::TIMEOUT);
            let socket = RejectionDetector::new(socket);
            let rejection = socket.rejection();
            let handshake = builder.handshake(TokioIo::new(socket)).await;
            let (requests, connection) = handshake.map_err(|error| match rejection.get() {
                Some(rejected) => rejected.to_error(address),
                None => failed(error.to_string()),
            })?;
            Ok::<_, Error>((requests, connection, traffic, rejection))
        };
        let (requests, connection, traffic, rejection) =
            tokio::time::timeout(options.connect_timeout, connect)
                .await
                .map_err(|_| {
                    failed(format!(
                        "no connection within {:?}",
                        options.connect_timeout
                    ))
                })??;
        // The task exits when the last sender and stream are dropped. Errors propagate to the
        // streams.
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "connection ended");
            }
        });
        let mut connection = Connection {
            requests,
            address: address.into(),
            origin,
            max_message_bytes: options.max_message_bytes,
            traffic,
            rejection,
            authorization: Arc::default(),
            login_name: None,
            follows_primary: options.follows_primary,
            _renewal: None,
            user_agent: http::HeaderValue::try_from(user_agent(options)).ok(),
        };
        if let Some(login) = &options.login {
            connection.log_in(login, options.connect_timeout).await?;
        }
        Ok(connection)
    }

    async fn log_in(&mut self, login: &Login, timeout: Duration) -> Result<()> {
        let Some(tokens) = login.tokens() else {
            self.authorize(login.authorization());
            return Ok(());
        };
        self.login_name = http::HeaderValue::try_from(uuid::Uuid::new_v4().to_string()).ok();
        let token = tokens.log_in(|token| self.present(token, timeout)).await?;
        self.authorize(token.authorization());
        let mut renewal = JoinSet::new();
        renewal.spawn(self.clone().renew_login(Arc::clone(tokens), token, timeout));
        self._renewal = Some(Arc::new(renewal));
        Ok(())
    }

    fn authorize(&self, authorization: String) {
        let mut header = http::HeaderValue::try_from(authorization).ok();
        header
            .iter_mut()
            .for_each(|header| header.set_sensitive(true));
        *self.authorization.lock() = header;
    }

    /// Makes a call with this token, which also extends the login of the connection's open streams.
    fn present(&self, token: &Token, timeout: Duration) -> BoxFuture<'static, Verdict> {
        let with_token = Connection {
            authorization: Arc::default(),
            ..self.clone()
        };
        with_token.authorize(token.authorization());
        let request = v1::GetMetadataRequest {
            no_topics: true,
            ..Default::default()
        };
        Box::pin(async move {
            let mut service = with_token.metadata();
            match tokio::time::timeout(timeout, service.get_metadata(request)).await {
                Ok(Ok(_)) => Verdict::Accepted,
                Ok(Err(status)) => match ApiError::from_status(&status) {
                    error if error.reason == Some(Reason::Unauthenticated) => {
                        Verdict::Refused(error.message)
                    }
                    _ => Verdict::Unknown,
                },
                Err(_) => Verdict::Unknown,
            }
        })
    }

    async fn renew_login(self, tokens: Arc<Tokens>, first: Token, timeout: Duration) {
        let present = |token: &Token| self.present(token, timeout);
        let adopt = |token: &Token| self.authorize(token.authorization());
        tokens.keep_valid(first, present, adopt).await;
        self.traffic.is_expired.store(true, Ordering::Relaxed);
    }

    /// Returns a monitor for the connection's traffic.
    pub(crate) fn watch(&self) -> ProgressMonitor {
        ProgressMonitor::new(&self.traffic)
    }

    /// The broker's address, as HOST:PORT.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Whether both handles refer to the same connection.
    pub(crate) fn is_same(&self, other: &Connection) -> bool {
        Arc::ptr_eq(&self.address, &other.address)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.requests.is_closed() || self.traffic.is_expired.load(Ordering::Relaxed)
    }

    /// Makes the unary call to which a request belongs.
    pub(crate) fn send<R: Unary>(
        self,
        request: R,
    ) -> BoxFuture<'static, std::result::Result<tonic::Response<R::Response>, tonic::Status>> {
        let (origin, limit) = (self.origin.clone(), self.max_message_bytes);
        let grpc = tonic::client::Grpc::with_origin(self, origin).max_decoding_message_size(limit);
        Box::pin(unary::call(grpc, request))
    }

    pub(crate) fn producer(&self) -> ProducerServiceClient<Connection> {
        ProducerServiceClient::with_origin(self.clone(), self.origin.clone())
            .max_decoding_message_size(self.max_message_bytes)
            .max_encoding_message_size(usize::MAX)
    }

    /// Opens a produce stream.
    pub(crate) async fn produce(
        &self,
        requests: impl Stream<Item = v1::ProduceRequest> + Send + Unpin + 'static,
    ) -> std::result::Result<pieces::Incoming<Incoming, v1::ProduceResponse>, tonic::Status> {
        let uri = self.uri(PRODUCE)?;
        pieces::exchange(&mut self.clone(), uri, requests, self.max_message_bytes).await
    }

    fn uri(&self, path: &str) -> std::result::Result<http::Uri, tonic::Status> {
        let uri = format!("http://{}{path}", self.address);
        uri.parse().map_err(|_| tonic::Status::internal(uri))
    }

    /// Opens a fetch stream.
    pub(crate) async fn fetch(
        &self,
        requests: impl Stream<Item = v1::FetchRequest> + Send + Unpin + 'static,
    ) -> std::result::Result<pieces::Incoming<Incoming, v1::FetchResponse>, tonic::Status> {
        let uri = self.uri(FETCH)?;
        pieces::exchange(&mut self.clone(), uri, requests, self.max_message_bytes).await
    }

    pub(crate) fn consumer(&self) -> ConsumerServiceClient<Connection> {
        ConsumerServiceClient::with_origin(self.clone(), self.origin.clone())
            .max_decoding_message_size(self.max_message_bytes)
    }

    pub(crate) fn group(&self) -> GroupServiceClient<Connection> {
        GroupServiceClient::with_origin(self.clone(), self.origin.clone())
            .max_decoding_message_size(self.max_message_bytes)
            .max_encoding_message_size(usize::MAX)
    }

    pub(crate) fn transaction(&self) -> TransactionServiceClient<Connection> {
        TransactionServiceClient::with_origin(self.clone(), self.origin.clone())
            .max_decoding_message_size(self.max_message_bytes)
            .max_encoding_message_size(usize::MAX)
    }

    pub(crate) fn metadata(&self) -> MetadataServiceClient<Connection> {
        MetadataServiceClient::with_origin(self.clone(), self.origin.clone())
            .max_decoding_message_size(self.max_message_bytes)
    }

    pub(crate) fn queue(&self) -> QueueServiceClient<Connection> {
        QueueServiceClient::with_origin(self.clone(), self.origin.clone())
            .max_decoding_message_size(self.max_message_bytes)
    }
}

impl tower_service::Service<http::Request<Body>> for Connection {
    type Response = http::Response<Incoming>;
    type Error = Box<dyn std::error::Error + Send + Sync>;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        match self.requests.poll_ready(cx) {
            // The generated clients reduce this error to text, so `call` reports a rejection.
            Poll::Ready(Err(_)) if self.rejection.get().is_some() => Poll::Ready(Ok(())),
            ready => ready.map_err(Into::into),
        }
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let is_primary_only = self.follows_primary && is_for_applications(request.uri().path());
        let headers = request.headers_mut();
        if is_primary_only {
            headers.insert(
                timberline_proto::PRIMARY_ONLY_HEADER,
                http::HeaderValue::from_static("true"),
            );
        }
        if let Some(login) = self.authorization.lock().clone() {
            headers.insert(http::header::AUTHORIZATION, login);
        }
        if let Some(name) = &self.login_name {
            headers.insert(timberline_proto::LOGIN_HEADER, name.clone());
        }
        if let Some(software) = &self.user_agent {
            headers.insert(http::header::USER_AGENT, software.clone());
        }
        let (sent, rejection) = (self.requests.send_request(request), self.rejection.clone());
        Box::pin(async move { sent.await.map_err(|error| rejection.or(error)) })
    }
}

/// Whether a call is of a kind that only makes sense on the primary. A standby can be administered.
fn is_for_applications(path: &str) -> bool {
    let services = ["Producer", "Consumer", "Group", "Queue", "Transaction"];
    let call = path.trim_start_matches("/timberline.v1.");
    services.iter().any(|service| call.starts_with(service))
}

fn user_agent(options: &ClientOptions) -> String {
    format!(
        "{} ({}/{})",
        options.client_id,
        env!("CARGO_PKG_NAME"),
        env!("CARGO_PKG_VERSION")
    )
}

/// Builds the handshake message that starts every stream.
pub(crate) fn hello(options: &ClientOptions) -> v1::Hello {
    v1::Hello {
        software: user_agent(options),
        protocol_version: PROTOCOL_VERSION,
        rack: options.rack.clone().unwrap_or_default(),
    }
}
