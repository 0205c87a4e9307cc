//! The HTTP client that tools use to query a broker's HTTP listener.

use std::io;

use http_body_util::{BodyExt, Empty};
use hyper::body::Bytes;
use hyper::header::{AUTHORIZATION, HOST};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use crate::{ClientTls, Outgoing};

/// Sends a GET request to HOST:PORT and returns the status and the first `bytes_max` bytes of the
/// body. `authorization` is never sent without TLS. The caller sets the timeout.
///
/// # Errors
/// The connection failed, or the response is not HTTP. A failed TLS handshake is `InvalidData`.
pub async fn get(
    address: &str,
    path: &str,
    tls: Option<&ClientTls>,
    authorization: Option<&str>,
    bytes_max: usize,
) -> io::Result<(StatusCode, Vec<u8>)> {
    let stream = TcpStream::connect(address).await?;
    let stream = match tls {
        Some(tls) => tls.for_http1().shake_hands(address, stream).await?,
        None => Outgoing::Plain(stream),
    };
    let mut request = Request::get(path).header(HOST, address);
    if let Some(authorization) = tls.and(authorization) {
        request = request.header(AUTHORIZATION, authorization);
    }
    let request = request
        .body(Empty::<Bytes>::new())
        .map_err(io::Error::other)?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(cause)?;
    let exchange = async move {
        let mut response = sender.send_request(request).await?;
        let mut body = Vec::new();
        while body.len() < bytes_max
            && let Some(frame) = response.frame().await
        {
            body.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        body.truncate(bytes_max);
        Ok((response.status(), body))
    };
    // The connection ends when the exchange drops the sender.
    tokio::join!(biased; exchange, connection).0.map_err(cause)
}

fn cause(error: hyper::Error) -> io::Error {
    io::Error::other(
        std::error::Error::source(&error)
            .unwrap_or(&error)
            .to_string(),
    )
}
