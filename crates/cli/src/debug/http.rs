//! A minimal HTTP/1.0 GET client for broker listeners. It limits the response size; the caller sets
//! the timeout.

use std::io::{self, Read, Write};
use std::time::Duration;

use timberline_client::{ClientOptions, ClientTls, Login};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::archive::FILE_BYTES_MAX;

/// Maximum response size in bytes. It exceeds the bundle's file size limit so that truncation can
/// be reported.
const BYTES_MAX: u64 = 4 * FILE_BYTES_MAX as u64;

/// Socket read timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Fetches `path` and returns the response body, prefixed with the status if that is not 200.
///
/// # Errors
/// Returns a human-readable message if the request fails.
pub(super) async fn get(
    address: &str,
    path: &str,
    options: &ClientOptions,
) -> Result<Vec<u8>, String> {
    let response = fetch(address, path, options).await;
    let response = response.map_err(|error| format!("http://{address}{path}: {error}"))?;
    let none = || format!("http://{address}{path}: the response is not HTTP");
    let end = find(&response, b"\r\n\r\n").ok_or_else(none)?;
    let head = std::str::from_utf8(&response[..end]).map_err(|_| none())?;
    let status = head.lines().next().and_then(|line| line.split_once(' '));
    let (_, status) = status.ok_or_else(none)?;
    let body = &response[end + 4..];
    if status.starts_with("200") {
        return Ok(body.to_vec());
    }
    if status.starts_with("404") {
        return Err(format!("http://{address}{path}: {status}"));
    }
    Ok([status.as_bytes(), b"\n", body].concat())
}

async fn fetch(address: &str, path: &str, options: &ClientOptions) -> io::Result<Vec<u8>> {
    if let Some(tls) = options.tls.clone() {
        let request = (address.to_owned(), path.to_owned(), options.login.clone());
        let task = tokio::task::spawn_blocking(move || fetch_tls(&tls, &request));
        match task.await.map_err(io::Error::other)? {
            // This listener may use plaintext even if the others use TLS.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
            response => return response,
        }
    }
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream.take(BYTES_MAX).read_to_end(&mut response).await?;
    Ok(response)
}

/// Sends the request over TLS with credentials, which are never sent in plaintext.
fn fetch_tls(
    tls: &ClientTls,
    (address, path, login): &(String, String, Option<Login>),
) -> io::Result<Vec<u8>> {
    let stream = std::net::TcpStream::connect(address)?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    let mut stream = tls.wrap(address, stream)?;
    let login = login.as_ref().map_or_else(String::new, |login| {
        format!("Authorization: {}\r\n", login.authorization())
    });
    let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n{login}\r\n");
    stream.write_all(request.as_bytes())?;
    let mut response = Vec::new();
    match stream.take(BYTES_MAX).read_to_end(&mut response) {
        // Some servers close the connection without a TLS close notification.
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
        _ => Ok(response),
    }
}

fn find(bytes: &[u8], needle: &[u8]) -> Option<usize> {
    memchr::memmem::find(bytes, needle)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    async fn get_with_response(response: &'static [u8]) -> Result<Vec<u8>, String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 512];
            let _ = stream.read(&mut request).await.unwrap();
            stream.write_all(response).await.unwrap();
        };
        let plain = ClientOptions::default();
        tokio::join!(get(&address, "/x", &plain), server).0
    }

    #[tokio::test]
    async fn bodies_are_returned_and_non_http_responses_rejected() {
        assert_eq!(
            get_with_response(b"HTTP/1.1 200 OK\r\na: b\r\n\r\nbody").await,
            Ok(b"body".to_vec())
        );
        let unready =
            get_with_response(b"HTTP/1.1 503 Service Unavailable\r\n\r\nstarting\n").await;
        assert_eq!(unready, Ok(b"503 Service Unavailable\nstarting\n".to_vec()));
        for none in [
            &b"HTTP/1.1 404 Not Found\r\n\r\n"[..],
            b"",
            b"SSH-2.0-x\r\n\r\n",
            b"\xff\xff\r\n\r\n",
        ] {
            assert!(get_with_response(none).await.is_err());
        }
        assert!(
            get("127.0.0.1:1", "/x", &ClientOptions::default())
                .await
                .unwrap_err()
                .contains("127.0.0.1:1/x")
        );
    }
}
