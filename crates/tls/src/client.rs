//! A client's trusted CAs and certificate.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::WantsClientCert;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, ConfigBuilder, RootCertStore, StreamOwned};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

use crate::explain::explained;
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

    pub(crate) fn for_http1(&self) -> ClientTls {
        let mut config = ClientConfig::clone(&self.config);
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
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
        let connection = ClientConnection::new(self.for_http1().config, name_of(address)?);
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

/// The server name to verify for HOST:PORT.
fn name_of(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_matches(['[', ']']).to_owned();
    ServerName::try_from(host).map_err(io::Error::other)
}
