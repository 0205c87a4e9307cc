//! A broker's TLS configuration, for its listeners and its outgoing connections.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{CertificateError, RootCertStore, ServerConfig};
use timberline_runtime::net::TcpStream;
use tokio_rustls::{Accept, TlsAcceptor};

use crate::files::{self, CertificateIdentity, Stamp};
use crate::optional_auth::DeferredVerifier;
use crate::peers::PeerNames;
use crate::{ClientTls, Error, Outgoing, provider};

/// Whether the broker requests client certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// The broker requests no certificate, so clients with certificates from another CA can still
    /// connect.
    No,
    /// Clients may authenticate with a certificate.
    May,
    /// Clients must present a certificate.
    Must,
}

/// A broker's PEM files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerFiles {
    /// The certificate and any intermediates.
    pub certificate: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The CAs that verify client and broker certificates.
    pub ca: Option<PathBuf>,
    /// The client certificate policy.
    pub clients: ClientAuth,
    /// Names and addresses by which others reach this broker.
    pub hosts: Vec<String>,
    /// The names of the brokers' certificates. If empty, they depend on the first one loaded.
    pub peer_names: Vec<String>,
    /// Whether other brokers must use TLS.
    pub requires_peers: bool,
    /// Whether the broker presents its certificate as a client, to its peers or for the canary.
    pub is_client: bool,
}

/// A verified client certificate.
#[derive(Debug)]
pub(crate) struct Presented {
    pub(crate) name: Option<Arc<str>>,
    pub(crate) is_broker: bool,
}

impl BrokerFiles {
    fn unusable(&self, why: impl std::fmt::Display) -> Error {
        Error::Unusable(format!("{}: {why}", self.certificate.display()))
    }

    fn stamps(&self) -> Vec<Stamp> {
        let files = [Some(&self.certificate), Some(&self.key), self.ca.as_ref()];
        let files = files.into_iter().flatten();
        files.map(|file| files::stamp(file)).collect()
    }
}

/// A listener's purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// gRPC clients.
    Grpc,
    /// Kafka clients.
    Kafka,
    /// HTTP clients such as browsers, health probes and Prometheus.
    Http,
    /// Other brokers.
    Peer,
}

impl Purpose {
    const ALL: [Purpose; 4] = [Purpose::Grpc, Purpose::Kafka, Purpose::Http, Purpose::Peer];

    /// The ALPN protocols.
    fn protocols(self) -> Vec<Vec<u8>> {
        match self {
            Purpose::Grpc | Purpose::Peer => vec![b"h2".to_vec()],
            Purpose::Http => vec![b"http/1.1".to_vec()],
            Purpose::Kafka => Vec::new(),
        }
    }
}

/// The configuration loaded from the current files.
struct Loaded {
    /// One configuration per purpose, in the order of [`Purpose::ALL`].
    servers: [Arc<ServerConfig>; 4],
    /// Verifies optional HTTP client certificates. `None` if they are mandatory or not requested.
    optional_client_verifier: Option<Arc<dyn ClientCertVerifier>>,
    outgoing: ClientTls,
    chain: Vec<CertificateDer<'static>>,
    identity: CertificateIdentity,
    roots: Arc<RootCertStore>,
    issuer_validity_s: Option<Range<i64>>,
}

/// A broker's TLS configuration.
pub struct BrokerTls {
    files: BrokerFiles,
    loaded: ArcSwap<Loaded>,
    stamps: Mutex<Vec<Stamp>>,
    /// Constant, because brokers reload their certificates at different times.
    peers: PeerNames,
    has_refused_files: AtomicBool,
}

impl std::fmt::Debug for BrokerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("BrokerTls").field(&self.files).finish()
    }
}

impl BrokerTls {
    /// Reads the files.
    ///
    /// # Errors
    /// [`Error`], also if the configured names exclude the broker's own certificate.
    pub fn load(files: BrokerFiles) -> Result<BrokerTls, Error> {
        let (stamps, loaded) = (files.stamps(), Loaded::of(&files)?);
        let peers = PeerNames::new(&files.peer_names, &loaded.identity, files.requires_peers);
        if !files.peer_names.is_empty() {
            loaded.check_as_peer(&files, &peers)?;
        }
        Ok(BrokerTls {
            loaded: ArcSwap::from_pointee(loaded),
            stamps: Mutex::new(stamps),
            files,
            peers,
            has_refused_files: AtomicBool::new(false),
        })
    }

    /// Whether every server certificate of the trusted CAs counts as a broker's.
    pub fn admits_any_server(&self) -> bool {
        self.peers.admits_any_server()
    }

    /// Whether the last call of [`BrokerTls::reload`] has failed.
    pub fn has_refused_files(&self) -> bool {
        self.has_refused_files.load(Ordering::Relaxed)
    }

    /// Whether the broker presents its certificate as a client, although the key usage excludes that.
    pub fn lacks_client_usage(&self) -> bool {
        let checked = self.loaded.load().verify_as_client();
        self.files.is_client && checked.is_err_and(|error| is_wrong_usage(&error))
    }

    /// Returns the error, if any, with which peers that trust the same CAs would reject this
    /// broker's certificate, such as expiry or a wrong host name.
    pub fn rejection_reason(&self) -> Option<Error> {
        let loaded = self.loaded.load();
        let mut hosts = self.files.hosts.iter();
        hosts.find_map(|host| loaded.check(&self.files, host).err())
    }

    /// Whether the certificate lacks a host's name, so that clients refuse it whatever CA they trust.
    pub fn lacks_name(&self, host: &str) -> bool {
        let loaded = self.loaded.load();
        let certificate = loaded.chain.first().map(ParsedCertificate::try_from);
        match (certificate, ServerName::try_from(host)) {
            (Some(Ok(certificate)), Ok(host)) => verify_server_name(&certificate, &host).is_err(),
            _ => false,
        }
    }

    /// Whether the certificate's key usage excludes servers, so that clients refuse it whatever CA they
    /// trust.
    pub fn excludes_servers(&self) -> bool {
        self.loaded.load().check_server_usage(&self.files).is_err()
    }

    /// The certificate's validity period, in seconds since the Unix epoch.
    pub fn validity_s(&self) -> Option<Range<i64>> {
        let loaded = self.loaded.load();
        files::validity_s(loaded.chain.first()?)
    }

    /// The validity period of the certificate's CA that expires first, if the files have one.
    pub fn issuer_validity_s(&self) -> Option<Range<i64>> {
        self.loaded.load().issuer_validity_s.clone()
    }

    /// Reloads changed files for new connections, and returns whether it did. Never replaces a
    /// certificate with one that others would reject in a role in which they accept the current one.
    ///
    /// # Errors
    /// [`Error`]. The previous configuration stays in effect. The next call tries again, because a
    /// certificate may not be valid yet.
    pub fn reload(&self) -> Result<bool, Error> {
        let reloaded = self.reload_changed_files();
        self.has_refused_files
            .store(reloaded.is_err(), Ordering::Relaxed);
        reloaded
    }

    /// The result for each role in which the broker uses a certificate.
    fn check_roles(&self, loaded: &Loaded) -> Vec<Result<(), Error>> {
        let files = &self.files;
        let as_server = files.hosts.iter().map(|host| loaded.check(files, host));
        let mut results = vec![loaded.check_server_usage(files)];
        results.extend(as_server);
        if files.is_client {
            results.push(loaded.check_as_client(files));
            results.push(loaded.check_as_peer(files, &self.peers));
        }
        results
    }

    fn reload_changed_files(&self) -> Result<bool, Error> {
        let stamps = self.files.stamps();
        if *self.stamps.lock() == stamps {
            return Ok(false);
        }
        let (new, before) = (Loaded::of(&self.files)?, self.loaded.load());
        for (before, new) in self.check_roles(&before).iter().zip(self.check_roles(&new)) {
            if before.is_ok() {
                new?;
            }
        }
        self.loaded.store(Arc::new(new));
        *self.stamps.lock() = stamps;
        Ok(true)
    }

    /// Starts the server side of a handshake.
    pub(crate) fn accept(&self, purpose: Purpose, stream: TcpStream) -> Accept<TcpStream> {
        let server = &self.loaded.load().servers[purpose as usize];
        TlsAcceptor::from(Arc::clone(server)).accept(stream)
    }

    /// The identity in the peer's certificate.
    ///
    /// # Errors
    /// Fails on the inter-broker listener unless the certificate is a broker's.
    pub(crate) fn peer_identity(
        &self,
        purpose: Purpose,
        chain: Option<&[CertificateDer<'_>]>,
    ) -> io::Result<Option<Presented>> {
        let Some([certificate, between @ ..]) = chain else {
            return Ok(None);
        };
        if purpose == Purpose::Http
            && let Some(verifier) = &self.loaded.load().optional_client_verifier
        {
            let checked = verifier.verify_client_cert(certificate, between, UnixTime::now());
            if checked.is_err() {
                return Ok(None);
            }
        }
        let identity = CertificateIdentity::of(certificate);
        match self.peers.check(&identity) {
            Err(reason) if purpose == Purpose::Peer => {
                Err(io::Error::new(io::ErrorKind::PermissionDenied, reason))
            }
            checked => Ok(Some(Presented {
                name: identity.name,
                is_broker: checked.is_ok(),
            })),
        }
    }

    /// Connects to the address of a seed or a registered broker, whose certificate then counts as a
    /// broker's unless the names are configured.
    ///
    /// # Errors
    /// Those of [`ClientTls::shake_hands`].
    pub async fn call_peer(
        &self,
        address: &str,
        socket: TcpStream,
    ) -> io::Result<Outgoing<TcpStream>> {
        let stream = self.caller().shake_hands(address, socket).await?;
        if let Outgoing::Tls(tls) = &stream
            && let Some([certificate, ..]) = tls.get_ref().1.peer_certificates()
        {
            (self.peers).record(address, CertificateIdentity::of(certificate));
        }
        Ok(stream)
    }

    /// The configuration for outgoing connections, which presents this broker's certificate.
    pub fn caller(&self) -> ClientTls {
        self.loaded.load().outgoing.clone()
    }
}

fn is_wrong_usage(error: &rustls::Error) -> bool {
    matches!(
        error,
        rustls::Error::InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. }
        )
    )
}

impl Loaded {
    fn of(files: &BrokerFiles) -> Result<Loaded, Error> {
        let chain = files::certificates(&files.certificate)?;
        let unusable = |error: &dyn std::fmt::Display| files.unusable(error);
        let roots = Arc::new(match &files.ca {
            Some(_) => files::roots(files.ca.as_ref())?,
            // Use the system CAs for outgoing connections, in case brokers have public
            // certificates.
            None => files::roots(None).unwrap_or_else(|_| RootCertStore::empty()),
        });
        let verifier = |must_show: bool| {
            let verifier =
                WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
            let verifier = match must_show {
                true => verifier.build(),
                false => verifier.allow_unauthenticated().build(),
            };
            verifier.map_err(|error| unusable(&error))
        };
        let visitors = match files.ca.is_some() && files.clients == ClientAuth::May {
            true => Some(verifier(false)?),
            false => None,
        };
        let server = |purpose: Purpose| {
            let must_show = purpose == Purpose::Peer || files.clients == ClientAuth::Must;
            let shows = files.ca.is_some() && (must_show || files.clients == ClientAuth::May);
            let builder = ServerConfig::builder_with_provider(provider())
                .with_safe_default_protocol_versions()
                .map_err(|error| unusable(&error))?;
            let builder = match (shows, &visitors) {
                (true, Some(verifier)) if purpose == Purpose::Http => {
                    let visitors = DeferredVerifier::new(Arc::clone(verifier));
                    builder.with_client_cert_verifier(Arc::new(visitors))
                }
                (true, _) => builder.with_client_cert_verifier(verifier(must_show)?),
                (false, _) => builder.with_no_client_auth(),
            };
            let key = files::key(&files.key)?;
            let mut config = builder
                .with_single_cert(chain.clone(), key)
                .map_err(|error| unusable(&error))?;
            config.alpn_protocols = purpose.protocols();
            if purpose == Purpose::Peer {
                // Disable resumption: brokers reconnect after restarts, without a session, so
                // stored sessions would only waste memory.
                config.session_storage = Arc::new(NoServerSessionStorage {});
                config.send_tls13_tickets = 0;
            }
            Ok::<_, Error>(Arc::new(config))
        };
        let [grpc, kafka, http, peer] = Purpose::ALL.map(server);
        let caller = ClientTls::trusting(Arc::clone(&roots))?
            .with_client_auth_cert(chain.clone(), files::key(&files.key)?)
            .map_err(|error| unusable(&error))?;
        let listed = files.ca.as_ref().map(|file| files::certificates(file));
        Ok(Loaded {
            issuer_validity_s: files::issuer_validity_s(
                &chain,
                &listed.transpose()?.unwrap_or_default(),
            ),
            servers: [grpc?, kafka?, http?, peer?],
            optional_client_verifier: visitors,
            outgoing: ClientTls::of(caller),
            identity: chain
                .first()
                .map(CertificateIdentity::of)
                .unwrap_or_default(),
            chain,
            roots,
        })
    }

    fn check_server_usage(&self, files: &BrokerFiles) -> Result<(), Error> {
        let Some(Ok(certificate)) = self.chain.first().map(ParsedCertificate::try_from) else {
            return Ok(());
        };
        // The usage is checked before an issuer is looked for.
        let checked = verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &self.roots,
            &[],
            UnixTime::now(),
            provider().signature_verification_algorithms.all,
        );
        match checked {
            Err(error) if is_wrong_usage(&error) => {
                Err(files.unusable("it is not for servers (extended key usage serverAuth)"))
            }
            _ => Ok(()),
        }
    }

    fn verify_as_client(&self) -> Result<(), rustls::Error> {
        let [first, between @ ..] = self.chain.as_slice() else {
            return Err(rustls::Error::NoCertificatesPresented);
        };
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.roots), provider());
        let verifier = verifier
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?;
        verifier
            .verify_client_cert(first, between, UnixTime::now())
            .map(drop)
    }

    /// Checks that a broker with the same CAs would accept the certificate from a client.
    fn check_as_client(&self, files: &BrokerFiles) -> Result<(), Error> {
        self.verify_as_client().map_err(|error| match is_wrong_usage(&error) {
            true => files.unusable("the broker also connects as a client, but the certificate lacks the extended key usage clientAuth"),
            false => files.unusable(format!("brokers would refuse it from a client: {error}")),
        })
    }

    fn check_as_peer(&self, files: &BrokerFiles, peers: &PeerNames) -> Result<(), Error> {
        peers
            .check(&self.identity)
            .map_err(|reason| files.unusable(reason))
    }

    /// Checks that a peer with the same CAs would accept the certificate for this host.
    fn check(&self, files: &BrokerFiles, host: &str) -> Result<(), Error> {
        let rejected = |error: &dyn std::fmt::Display| {
            let file = files.certificate.display();
            Error::Unusable(format!("{file} is not valid for {host}: {error}"))
        };
        let [first, between @ ..] = self.chain.as_slice() else {
            return Ok(());
        };
        let host = ServerName::try_from(host).map_err(|error| rejected(&error))?;
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&self.roots), provider());
        let verifier = verifier.build().map_err(|error| rejected(&error))?;
        let checked = verifier.verify_server_cert(first, between, &host, &[], UnixTime::now());
        checked.map(drop).map_err(|error| rejected(&error))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rcgen::{CertificateParams, IsCa, Issuer, KeyPair};

    use super::*;

    fn write(path: &Path, text: &str) {
        std::fs::write(path, text).unwrap();
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt;
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
        }
    }

    #[test]
    fn a_certificate_for_clients_only_is_recognized_without_its_issuer() {
        use rcgen::ExtendedKeyUsagePurpose::{ClientAuth as Client, ServerAuth as Server};

        for (usages, excludes) in [(vec![], false), (vec![Server], false), (vec![Client], true)] {
            let (dir, key) = (tempfile::tempdir().unwrap(), KeyPair::generate().unwrap());
            let file = |name: &str| dir.path().join(name);
            let mut params = CertificateParams::new(["broker.example".to_owned()]).unwrap();
            params.extended_key_usages = usages;
            write(&file("pem"), &params.self_signed(&key).unwrap().pem());
            write(&file("key"), &key.serialize_pem());
            let other = CertificateParams::default().self_signed(&KeyPair::generate().unwrap());
            write(&file("ca"), &other.unwrap().pem());
            let tls = BrokerTls::load(BrokerFiles {
                certificate: file("pem"),
                key: file("key"),
                ca: Some(file("ca")),
                clients: ClientAuth::No,
                hosts: Vec::new(),
                peer_names: Vec::new(),
                requires_peers: true,
                is_client: false,
            });
            assert_eq!(tls.unwrap().excludes_servers(), excludes);
        }
    }

    /// Connections between brokers would fail only when they are next opened.
    #[test]
    fn a_renewed_certificate_must_fit_every_role() {
        use rcgen::ExtendedKeyUsagePurpose::{ClientAuth as Client, ServerAuth as Server};

        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| dir.path().join(name);
        let (mut ca, ca_key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        ca.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        write(&file("ca"), &ca.self_signed(&ca_key).unwrap().pem());
        let issuer = Issuer::new(ca, ca_key);
        let issue = |name: &str, usages: &[rcgen::ExtendedKeyUsagePurpose]| {
            let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
            params
                .distinguished_name
                .push(rcgen::DnType::CommonName, name);
            params.extended_key_usages = usages.to_vec();
            write(
                &file("pem"),
                &params.signed_by(&key, &issuer).unwrap().pem(),
            );
            write(&file("key"), &key.serialize_pem());
        };
        let load = |is_client, names: &[&str]| {
            BrokerTls::load(BrokerFiles {
                certificate: file("pem"),
                key: file("key"),
                ca: Some(file("ca")),
                clients: ClientAuth::No,
                hosts: Vec::new(),
                peer_names: names.iter().map(ToString::to_string).collect(),
                requires_peers: true,
                is_client,
            })
        };
        issue("broker", &[Server, Client]);
        assert!(load(true, &["other"]).is_err());
        let (peer, server) = (load(true, &[]).unwrap(), load(false, &[]).unwrap());
        for (name, usages, cause) in [
            ("broker", &[Client][..], "serverAuth"),
            ("broker", &[], "serverAuth"),
            ("log-1", &[Server, Client], "tls.peer_names"),
            ("broker", &[Server], "clientAuth"),
        ] {
            issue(name, usages);
            let refused = peer.reload().unwrap_err().to_string();
            assert!(refused.contains(cause), "{refused}");
            assert!(peer.has_refused_files() && !peer.lacks_client_usage());
        }
        assert!(server.reload().unwrap() && !server.lacks_client_usage());
        assert!(load(true, &[]).unwrap().lacks_client_usage());
        issue("broker", &[Client, Server]);
        assert!(peer.reload().unwrap() && !peer.has_refused_files());
    }

    /// Loading an invalid certificate would make all new connections fail.
    #[test]
    fn an_invalid_certificate_does_not_replace_a_valid_one() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| dir.path().join(name);
        let ca_key = KeyPair::generate().unwrap();
        let mut ca = CertificateParams::default();
        ca.not_after = rcgen::date_time_ymd(2080, 1, 1);
        ca.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        write(&file("ca"), &ca.self_signed(&ca_key).unwrap().pem());
        let issuer = Issuer::new(ca, ca_key);
        let issue = |host: &str, year: i32| {
            let key = KeyPair::generate().unwrap();
            let mut params = CertificateParams::new([host.to_owned()]).unwrap();
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            write(
                &file("pem"),
                &params.signed_by(&key, &issuer).unwrap().pem(),
            );
            write(&file("key"), &key.serialize_pem());
        };
        issue("broker.example", 2100);
        let tls = BrokerTls::load(BrokerFiles {
            certificate: file("pem"),
            key: file("key"),
            ca: Some(file("ca")),
            clients: ClientAuth::No,
            hosts: vec!["broker.example".to_owned()],
            peer_names: Vec::new(),
            requires_peers: true,
            is_client: false,
        });
        let tls = tls.unwrap();
        assert!(tls.rejection_reason().is_none() && !tls.reload().unwrap());
        assert!(tls.lacks_name("other.example") && !tls.lacks_name("broker.example"));
        let keeps_sessions = |purpose: Purpose| {
            let server = &tls.loaded.load().servers[purpose as usize];
            server.session_storage.can_cache()
        };
        assert!(keeps_sessions(Purpose::Kafka) && !keeps_sessions(Purpose::Peer));
        assert_eq!(tls.issuer_validity_s().unwrap().end, 3_471_292_800);
        let until = tls.validity_s();
        for (host, year) in [("broker.example", 2001), ("other.example", 2100)] {
            issue(host, year);
            let rejected = tls.reload().unwrap_err().to_string();
            assert!(rejected.contains("broker.example"), "{rejected}");
            assert_eq!(tls.validity_s(), until);
            assert!(tls.reload().is_err());
        }
        issue("broker.example", 2090);
        assert!(tls.reload().unwrap());
        assert_ne!(tls.validity_s(), until);
    }
}
