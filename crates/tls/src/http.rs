//! The HTTP client that tools use to query a broker's HTTP listener.

use std::error::Error;
use std::io;

use reqwest::header::AUTHORIZATION;
use reqwest::redirect::Policy;
use reqwest::{Client, StatusCode};

use crate::ClientTls;
use crate::explain::explained;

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
    let builder = Client::builder().no_proxy().redirect(Policy::none());
    let (scheme, builder) = match tls {
        Some(tls) => ("https", builder.tls_backend_preconfigured(tls.for_http1())),
        // A container may have no CA certificates to load.
        None => ("http", builder.tls_certs_only([])),
    };
    let client = builder.build().map_err(cause)?;
    let mut request = client.get(format!("{scheme}://{address}{path}"));
    if let Some(authorization) = tls.and(authorization) {
        request = request.header(AUTHORIZATION, authorization);
    }
    let mut response = request.send().await.map_err(cause)?;
    let mut body = Vec::new();
    while body.len() < bytes_max
        && let Some(chunk) = response.chunk().await.map_err(cause)?
    {
        body.extend_from_slice(&chunk);
    }
    body.truncate(bytes_max);
    Ok((response.status(), body))
}

/// The innermost cause, because the outer errors only name the request.
fn cause(error: reqwest::Error) -> io::Error {
    let mut cause: &(dyn Error + 'static) = &error;
    loop {
        // The `source` of an I/O error skips the error that it wraps.
        let inner = match cause
            .downcast_ref()
            .map(|io: &io::Error| (io, io.get_ref()))
        {
            Some((io, Some(inner))) if inner.is::<rustls::Error>() => return explained(io),
            Some((_, Some(inner))) => Some(inner as &dyn Error),
            _ => cause.source(),
        };
        match inner {
            Some(inner) => cause = inner,
            None => return io::Error::other(cause.to_string()),
        }
    }
}
