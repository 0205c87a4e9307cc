//! A client's trusted CAs and certificate.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::WantsClientCert;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, ConfigBuilder, RootCertStore, StreamOwned};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

use crate::{Error, Outgoing, files, provider};

/// A client's TLS configuration. Cloning is cheap.
#[derive(Clone)]
pub struct ClientTls {
    config: Arc<ClientConfig>,
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientTls")
    }
}

impl ClientTls {
    /// Trusts the CAs in a file, or else the system's. `certificate` is the client certificate and
    /// its key.
    ///
    /// # Errors
    /// [`Error`].
    pub fn new(ca: Option<&Path>, certificate: Option<(&Path, &Path)>) -> Result<ClientTls, Error> {
        let roots = files::roots(ca.map(PathBuf::from).as_ref())?;
        let builder = ClientTls::trusting(roots)?;
        let config = match certificate {
            None => builder.with_no_client_auth(),
            Some((chain, key)) => builder
                .with_client_auth_cert(files::certificates(chain)?, files::key(key)?)
                .map_err(|error| Error::Unusable(format!("{}: {error}", chain.display())))?,
        };
        Ok(ClientTls::of(config))
    }

    pub(crate) fn trusting(
        roots: impl Into<Arc<RootCertStore>>,
    ) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Error> {
        let builder = ClientConfig::builder_with_provider(provider());
        let builder = builder.with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| Error::Unusable(error.to_string()))?;
        Ok(builder.with_root_certificates(roots))
    }

    /// Configures ALPN for HTTP/2.
    pub(crate) fn of(mut config: ClientConfig) -> ClientTls {
        config.alpn_protocols = vec![b"h2".to_vec()];
        ClientTls {
            config: Arc::new(config),
        }
    }

    /// A blocking variant of [`ClientTls::shake_hands`] for one HTTP/1.1 request. The first write
    /// performs the handshake.
    ///
    /// # Errors
    /// Fails for an invalid host name.
    pub fn wrap(
        &self,
        address: &str,
        stream: std::net::TcpStream,
    ) -> io::Result<StreamOwned<ClientConnection, std::net::TcpStream>> {
        let mut config = ClientConfig::clone(&self.config);
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let connection = ClientConnection::new(Arc::new(config), name_of(address)?);
        let connection = connection.map_err(io::Error::other)?;
        Ok(StreamOwned::new(connection, stream))
    }

    /// Performs the handshake with HOST:PORT and verifies that the certificate is for that host.
    ///
    /// # Errors
    /// Fails if the certificate is invalid or the server does not use TLS.
    pub async fn shake_hands<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        address: &str,
        stream: S,
    ) -> io::Result<Outgoing<S>> {
        let connector = TlsConnector::from(Arc::clone(&self.config));
        let shaken = connector.connect(name_of(address)?, stream);
        match shaken.await {
            Ok(stream) => Ok(Outgoing::Tls(Box::new(stream))),
            Err(error) => Err(explained(&error)),
        }
    }
}

/// The prefix of handshake error messages.
pub const TLS_FAILED: &str = "TLS: ";
/// The error message for a plaintext connection to a TLS-only listener.
pub const TLS_ONLY: &str = "TLS: the server requires TLS, but this connection is plaintext";

fn explained(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{TLS_FAILED}{}", cause(error)))
}

/// Adds an explanation to an error that occurs after the handshake. In TLS 1.3, the server's
/// rejection of a client certificate may arrive that late.
pub(crate) fn after_handshake(error: io::Error) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    match inner {
        Some(rustls::Error::AlertReceived(_)) => explained(&error),
        _ => error,
    }
}

/// A readable description of a handshake failure.
fn cause(error: &io::Error) -> String {
    use rustls::{AlertDescription, CertificateError, Error};

    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    match inner {
        Some(Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => "the server's certificate is not signed by a trusted CA".to_owned(),
        Some(Error::InvalidMessage(_)) => "the server does not use TLS".to_owned(),
        Some(Error::AlertReceived(AlertDescription::CertificateRequired)) => {
            "the server requires a client certificate".to_owned()
        }
        Some(Error::AlertReceived(alert)) => {
            format!(
                "the server rejected the connection, possibly because of the client certificate ({alert:?})"
            )
        }
        _ => error.to_string(),
    }
}

/// The server name to verify for HOST:PORT.
fn name_of(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_matches(['[', ']']).to_owned();
    ServerName::try_from(host).map_err(io::Error::other)
}
