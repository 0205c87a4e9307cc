//! Fetches a broker's pages for the bundle. The caller sets the timeout.

use std::io::{self};

use timberline_client::{ClientOptions, Login};

use super::archive::FILE_BYTES_MAX;

/// Maximum response size in bytes. It exceeds the bundle's file size limit so that truncation can
/// be reported.
const BYTES_MAX: usize = 4 * FILE_BYTES_MAX;

/// Fetches `path` and returns the response body, prefixed with the status if that is not 200.
///
/// # Errors
/// Returns a human-readable message if the request fails.
pub(super) async fn get(
    address: &str,
    path: &str,
    options: &ClientOptions,
) -> Result<Vec<u8>, String> {
    let login = options.login.as_ref().map(Login::authorization);
    let get = |tls| timberline_tls::http::get(address, path, tls, login.as_deref(), BYTES_MAX);
    let response = match get(options.tls.as_ref()).await {
        // This listener may use plaintext even if the others use TLS.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => get(None).await,
        response => response,
    };
    match response {
        Ok((status, body)) if status == 200 => Ok(body),
        Ok((status, _)) if status == 404 => Err(format!("http://{address}{path}: {status}")),
        Ok((status, body)) => Ok([format!("{status}\n").into_bytes(), body].concat()),
        Err(error) => Err(format!("http://{address}{path}: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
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
