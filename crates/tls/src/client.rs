//! A client's trusted CAs and certificate.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::client::WantsClientCert;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, ConfigBuilder, RootCertStore, StreamOwned};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

use crate::explain::explained;
use crate::{Error, Outgoing, files, provider};

/// A client's TLS configuration. Cloning is cheap.
///
/// Each new connection uses the current content of the files. While they are missing or invalid, as
/// during a renewal, it uses the last valid content.
#[derive(Clone)]
pub struct ClientTls {
    source: Source,
}

#[derive(Clone)]
enum Source {
    Fixed(Arc<ClientConfig>),
    Files(Arc<(Paths, Mutex<Loaded>)>),
}

struct Paths {
    ca: Option<PathBuf>,
    /// The certificate and its key.
    certificate: Option<(PathBuf, PathBuf)>,
}

struct Loaded {
    config: Arc<ClientConfig>,
    /// The state of the files at the last attempt to load them.
    stamps: Vec<files::Stamp>,
}

impl Paths {
    fn stamps(&self) -> Vec<files::Stamp> {
        let pair = self
            .certificate
            .iter()
            .flat_map(|(chain, key)| [chain, key]);
        let all = self.ca.iter().chain(pair);
        all.map(|file| files::stamp(file)).collect()
    }

    fn load(&self) -> Result<Arc<ClientConfig>, Error> {
        let builder = ClientTls::trusting(files::roots(self.ca.as_ref())?)?;
        let config = match &self.certificate {
            None => builder.with_no_client_auth(),
            Some((chain, key)) => builder
                .with_client_auth_cert(files::certificates(chain)?, files::key(key)?)
                .map_err(|error| Error::Unusable(format!("{}: {error}", chain.display())))?,
        };
        Ok(with_protocol(config, b"h2").into())
    }
}

/// Sets the protocol to negotiate with ALPN.
fn with_protocol(mut config: ClientConfig, protocol: &[u8]) -> ClientConfig {
    config.alpn_protocols = vec![protocol.to_vec()];
    config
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
        let paths = Paths {
            ca: ca.map(PathBuf::from),
            certificate: certificate.map(|(chain, key)| (chain.into(), key.into())),
        };
        // A change while the files are read must cause another load.
        let stamps = paths.stamps();
        let config = paths.load()?;
        let loaded = Mutex::new(Loaded { config, stamps });
        let source = Source::Files(Arc::new((paths, loaded)));
        Ok(ClientTls { source })
    }

    /// The configuration for a new connection.
    fn config(&self) -> Arc<ClientConfig> {
        let (paths, mut loaded) = match &self.source {
            Source::Fixed(config) => return Arc::clone(config),
            Source::Files(files) => (&files.0, files.1.lock()),
        };
        let stamps = paths.stamps();
        if stamps != loaded.stamps {
            loaded.stamps = stamps;
            match paths.load() {
                Ok(config) => loaded.config = config,
                Err(error) => tracing::warn!(%error, "keeping the previous TLS certificates"),
            }
        }
        Arc::clone(&loaded.config)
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
    pub(crate) fn of(config: ClientConfig) -> ClientTls {
        let source = Source::Fixed(with_protocol(config, b"h2").into());
        ClientTls { source }
    }

    pub(crate) fn for_http1(&self) -> ClientConfig {
        with_protocol(ClientConfig::clone(&self.config()), b"http/1.1")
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
        let connection = ClientConnection::new(self.for_http1().into(), name_of(address)?);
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
        let connector = TlsConnector::from(self.config());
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
