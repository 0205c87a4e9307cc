//! Whom a client trusts, and as whom it comes.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::WantsClientCert;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, ConfigBuilder, RootCertStore, StreamOwned};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

use crate::{Error, Outgoing, files, provider};

/// A client's TLS. Clones are cheap.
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
    /// Trusts the CAs of a file, or those of the system. `certificate`: what brokers are shown that ask for one, and its key.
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

    /// For HTTP/2, which all calls are made by.
    pub(crate) fn of(mut config: ClientConfig) -> ClientTls {
        config.alpn_protocols = vec![b"h2".to_vec()];
        ClientTls {
            config: Arc::new(config),
        }
    }

    /// As [`ClientTls::shake_hands`], for one request of HTTP/1.1 and no runtime.
    ///
    /// # Errors
    /// A name that is none. The handshake comes with the first write.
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

    /// Shakes hands with whom was dialed at HOST:PORT, whose certificate must be of that host.
    ///
    /// # Errors
    /// What is wrong with the certificate, or that it speaks no TLS.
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

/// How the message of a failed handshake begins.
pub const TLS_FAILED: &str = "TLS: ";
/// The message where a plain connection came to somebody who takes TLS only.
pub const TLS_ONLY: &str = "TLS: the server requires TLS, but this connection is plaintext";

fn explained(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{TLS_FAILED}{}", cause(error)))
}

/// An error of a connection whose handshake has succeeded here. The other side may look at certificates only then (TLS 1.3).
pub(crate) fn after_handshake(error: io::Error) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    match inner {
        Some(rustls::Error::AlertReceived(_)) => explained(&error),
        _ => error,
    }
}

/// Why a handshake failed, for people.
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

/// Whose certificate it must be at HOST:PORT.
fn name_of(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_matches(['[', ']']).to_owned();
    ServerName::try_from(host).map_err(io::Error::other)
}
