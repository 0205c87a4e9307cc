//! The HTTP API for records and queues. `openapi.json` describes it.
//!
//! - This module authenticates and routes. `limits` bounds memory and waiting, and `response` has
//!   the errors.
//! - `produce` writes the records that `input` parses. `topics` describes and reads topics, and
//!   `queues` receives and acknowledges jobs. `output` has the JSON of their records, and
//!   `queue_options` that of a new queue.
//!
//! **Invariant.** Status 200 means that the whole request has succeeded.
//! Many clients check only the status, and would otherwise lose the records of a partial failure.

mod input;
mod limits;
mod output;
mod produce;
mod queue_options;
mod queues;
mod response;
mod time;
mod topics;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Body, BodyDataStream};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::response::Response;
use bytes::Bytes;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use serde::de::DeserializeOwned;
use timberline_proto::v1::{TopicRef, topic_ref};
use timberline_service::config::AvroEncoding;
use timberline_service::{Caller, Flow, Listener, Node, Origin, Session};
use tokio::task::JoinHandle;
use tonic::Code;
use tonic::transport::server::Connected;

use self::limits::Limits;
use self::response::{Reply, Result, invalid};
use crate::busy::BusyTime;
use crate::console::{self, Query};
use crate::login;

/// How long a connection may wait for a request's head. It exceeds the idle time of most proxies.
const IDLE_TIMEOUT: Duration = Duration::from_mins(2);

struct Server {
    node: Arc<Node>,
    limits: Limits,
}

/// Counts a request in the metrics and the quota, also if its client disconnects.
struct Usage {
    session: Session,
    started: Instant,
    busy: BusyTime,
    code: Code,
}

impl Drop for Usage {
    fn drop(&mut self) {
        self.busy.charge(&self.session, "");
        self.session.count_call("Http", self.code, self.started);
    }
}

/// An authenticated request.
struct Call<'a> {
    limits: &'a Limits,
    default_avro_encoding: Option<AvroEncoding>,
    session: Session,
    query: Query,
    /// In lower case, and without parameters.
    media_type: String,
    body: Bytes,
    /// Fluent Bit repeats a request whose response exceeds 4 KiB.
    needs_short_response: bool,
}

impl Call<'_> {
    /// Runs blocking work, and charges its time to the caller's quota.
    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let session = self.session.clone();
        let charged = move || {
            let (started, result) = (Instant::now(), work());
            session.charge_quota(Flow::Requests, "", started.elapsed().as_micros() as usize);
            result
        };
        self.limits.compute(charged).await
    }

    /// Parses a body of options, which may be absent. Such calls have no query.
    fn options<T: DeserializeOwned>(&self) -> Result<T> {
        self.query.allow_only(&[])?;
        input::parse_object(if self.body.is_empty() {
            b"{}"
        } else {
            &self.body
        })
    }
}

fn named(topic: &str) -> Option<TopicRef> {
    Some(TopicRef {
        r#ref: Some(topic_ref::Ref::Name(topic.to_owned())),
    })
}

fn text_of(headers: &HeaderMap, name: header::HeaderName) -> &str {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

/// Serves until the task is aborted.
pub(crate) fn serve(
    node: &Arc<Node>,
    mut listener: Listener,
    address: SocketAddr,
) -> JoinHandle<()> {
    tracing::info!(%address, "serving the HTTP API");
    let server = Arc::new(Server {
        node: Arc::clone(node),
        limits: Limits::new(),
    });

    node.lifecycle().spawn("rest-listener", |task| async move {
        task.works();
        let mut connections = http1::Builder::new();
        connections
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT);
        loop {
            let (connection, _) = axum::serve::Listener::accept(&mut listener).await;
            let (server, origin) = (Arc::clone(&server), connection.connect_info());
            let service = service_fn(move |request: Request<_>| {
                respond(Arc::clone(&server), origin.clone(), request.map(Body::new))
            });
            tokio::spawn(connections.serve_connection(TokioIo::new(connection), service));
        }
    })
}

async fn respond(
    server: Arc<Server>,
    origin: Origin,
    request: Request,
) -> Result<Response, Infallible> {
    let is_v2 = [header::ACCEPT, header::CONTENT_TYPE]
        .into_iter()
        .any(|name| text_of(request.headers(), name).contains("vnd.kafka"));
    let media_type = if is_v2 {
        "application/vnd.kafka.v2+json"
    } else {
        "application/json"
    };
    let (head, body) = request.into_parts();
    let mut body = body.into_data_stream();
    let session = Session::new(&server.node, Caller::client(Some(&origin)));
    let mut usage = Usage {
        session: session.clone(),
        started: Instant::now(),
        busy: BusyTime::default(),
        code: Code::Cancelled,
    };
    let performing = Box::pin(perform(&server, session, &head, &mut body));
    let result = usage.busy.measure(performing).await;
    // Reading would ask a client that awaits `100 Continue` for its body.
    if result.is_err() && !head.headers.contains_key(header::EXPECT) {
        tokio::spawn(limits::discard(body));
    }
    let (Ok(reply) | Err(reply)) = result;
    usage.code = reply.grpc_code();
    drop(usage);
    let mut response = reply.into_response(|body| server.limits.counted(body));
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    Ok(response)
}

/// Keeps web pages from using the API through their visitors' browsers.
fn check_browser(node: &Node, headers: &HeaderMap) -> Result<()> {
    if headers.contains_key(header::ORIGIN) {
        return Err(Reply::error(40301, "a web page cannot use this API"));
    }
    // Only a browser can be misled by DNS rebinding. Other clients use the names of load balancers.
    match login::is_browser(headers) {
        true => console::check_host(node.config(), headers)
            .map_err(|error| Reply::error(40301, error.message)),
        false => Ok(()),
    }
}

async fn perform(
    server: &Server,
    mut session: Session,
    head: &Parts,
    body: &mut BodyDataStream,
) -> Result<Reply> {
    check_browser(&server.node, &head.headers)?;
    session.set_client_name(login::user_agent(&head.headers));
    login::log_in(&session, &head.headers).await?;
    let is_compressed =
        match &*text_of(&head.headers, header::CONTENT_ENCODING).to_ascii_lowercase() {
            "" | "identity" => false,
            "gzip" | "x-gzip" => true,
            _ => return Err(Reply::error(415, "a body can be compressed only with gzip")),
        };
    if head
        .headers
        .contains_key(timberline_state::delays::time::DELIVER_AT)
    {
        return Err(invalid(
            "a delivery time belongs in the body or the query, as `deliver_at`",
        ));
    }
    let media_type = text_of(&head.headers, header::CONTENT_TYPE)
        .split(';')
        .next()
        .unwrap_or_default();
    let path = console::segments(head.uri.path().trim_matches('/'))?;
    let path = Vec::from_iter(path.iter().map(String::as_str));
    let flows: &[Flow] = match path[..] {
        ["topics", ..] if head.method == Method::POST => &[Flow::Requests, Flow::Produce],
        ["topics", _, "partitions", _, "records"] | ["queues", _, "receive"] => {
            &[Flow::Requests, Flow::Consume]
        }
        _ => &[Flow::Requests],
    };
    limits::admit(&mut session, flows).await?;
    let mut call = Call {
        limits: &server.limits,
        default_avro_encoding: server.node.config().kafka.rest_avro_encoding.0,
        session,
        query: Query::parse(head.uri.query().unwrap_or_default())?,
        media_type: media_type.trim().to_ascii_lowercase(),
        body: server.limits.receive(body).await?,
        needs_short_response: login::user_agent(&head.headers).starts_with("Fluent-Bit"),
    };
    if is_compressed && !call.body.is_empty() {
        let compressed = std::mem::take(&mut call.body);
        let plain = call.compute(move || limits::gunzip(&compressed)).await?;
        drop(server.limits.reserve(plain.len())?);
        call.body = server.limits.counted(plain);
    }
    let method = if head.method == Method::HEAD {
        "GET"
    } else {
        head.method.as_str()
    };
    // A shutdown waits for the reply, also of a request that is between two attempts.
    let _active = call.session.begin()?;
    route(&call, method, &path).await
}

async fn route(call: &Call<'_>, method: &str, path: &[&str]) -> Result<Reply> {
    let partition = |text| console::number::<i32>("partition", text);
    match (method, path) {
        ("GET", ["" | "openapi.json"]) => {
            Ok(Reply::new(200, include_bytes!("openapi.json").to_vec()))
        }
        ("GET", ["topics"]) => topics::list(call).await,
        ("GET", ["topics", topic]) => topics::describe(call, topic).await,
        ("GET", ["topics", topic, "partitions"]) => topics::partitions(call, topic, None).await,
        ("GET", ["topics", topic, "partitions", number]) => {
            topics::partitions(call, topic, Some(partition(number)?)).await
        }
        ("GET", ["topics", topic, "partitions", number, "records"]) => {
            topics::read(call, topic, partition(number)?).await
        }
        ("GET", ["topics", topic, "delays"]) => topics::describe_delays(call, topic).await,
        ("PUT", ["topics", topic, "delays"]) => topics::enable_delays(call, topic).await,
        ("POST", ["topics", topic]) => produce::produce(call, topic, None).await,
        ("POST", ["topics", topic, "partitions", number]) => {
            produce::produce(call, topic, Some(partition(number)?)).await
        }
        ("PUT", ["queues", queue]) => queues::create(call, queue).await,
        ("POST", ["queues", queue, "receive"]) => queues::receive(call, queue).await,
        ("POST", ["queues", queue, "acknowledge"]) => queues::acknowledge(call, queue).await,
        (_, ["consumers", ..]) => Err(Reply::error(
            404,
            "consumer instances are not supported; use POST /queues/{queue}/receive, or GET /topics/{topic}/partitions/{partition}/records",
        )),
        (
            _,
            ["" | "openapi.json" | "topics"]
            | ["topics", _, "partitions"]
            | ["topics", _, "partitions", _, "records"],
        ) => Err(Reply::allows("GET")),
        (_, ["topics", _] | ["topics", _, "partitions", _]) => Err(Reply::allows("GET, POST")),
        (_, ["topics", _, "delays"]) => Err(Reply::allows("GET, PUT")),
        (_, ["queues", _]) => Err(Reply::allows("PUT")),
        (_, ["queues", _, "receive" | "acknowledge"]) => Err(Reply::allows("POST")),
        _ => Err(Reply::error(
            404,
            "there is no such path; see /openapi.json",
        )),
    }
}
