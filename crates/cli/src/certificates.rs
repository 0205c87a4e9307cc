//! `timberline generate certificates`: creates a private CA, and broker and client certificates.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;

use crate::failure::Failure;

/// Validity in years of the CA certificate and of the certificates that it signs.
const CA_YEARS: u32 = 10;
const YEARS: u32 = 2;
const YEAR: Duration = Duration::from_secs(31_556_952);

const CA: &str = "ca";
const BROKER: &str = "broker";
/// Default broker host names and addresses.
const HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// Default client name.
const CLIENT: &str = "client";

/// How to handle existing certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Existing {
    /// Fail without writing anything.
    Reject,
    /// Create only missing certificates, and add missing hosts to the broker's.
    Keep,
    /// Regenerate existing certificates.
    Replace,
}

fn failed(what: impl std::fmt::Display) -> Failure {
    Failure::failed(what.to_string())
}

fn params(name: &str, years: u32) -> CertificateParams {
    let now = SystemTime::now();
    let mut params = CertificateParams::default();
    let mut names = DistinguishedName::new();
    names.push(DnType::CommonName, name);
    params.distinguished_name = names;
    // Other hosts' clocks may be behind.
    params.not_before = (now - YEAR).into();
    params.not_after = (now + years * YEAR).into();
    params
}

/// Parameters for a new CA. A unique name lets clients distinguish the old and new CA during
/// rotation.
fn ca_params() -> CertificateParams {
    let name = format!("Timberline CA {:08x}", rand::random::<u32>());
    let mut params = params(&name, CA_YEARS);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Writes `NAME.pem` and `NAME.key`, which only the owner may read.
fn write(
    dir: &Path,
    name: &str,
    certificate: &str,
    key: &KeyPair,
    output: &mut String,
) -> Result<(), Failure> {
    for (ending, text) in [("pem", certificate), ("key", &key.serialize_pem())] {
        let path = dir.join(format!("{name}.{ending}"));
        let mut options = fs::OpenOptions::new();
        options.write(true).create(true).truncate(true);
        #[cfg(unix)]
        if ending == "key" {
            std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        }
        let written = options
            .open(&path)
            .and_then(|mut file| file.write_all(text.as_bytes()));
        written.map_err(|error| failed(format!("{}: {error}", path.display())))?;
        output.push_str(&format!("{}\n", path.display()));
    }
    Ok(())
}

/// Whether `host` is a DNS name (optionally starting with `*.`) or an IP address.
fn is_host(host: &str) -> bool {
    let name = host.strip_prefix("*.").unwrap_or(host);
    let is_label = |label: &str| {
        let mut bytes = label.bytes();
        !label.is_empty()
            && bytes.all(|one| one.is_ascii_alphanumeric() || one == b'-' || one == b'_')
    };
    host.parse::<std::net::IpAddr>().is_ok() || name.split('.').all(is_label)
}

/// The certificates to generate.
pub(crate) struct CertificateSpec<'a> {
    /// Output directory.
    pub(crate) dir: &'a Path,
    /// Directory of the CA certificate and key, if stored separately.
    pub(crate) ca: Option<&'a Path>,
    /// Broker host names and addresses.
    pub(crate) hosts: &'a [String],
    pub(crate) clients: &'a [String],
    pub(crate) existing: Existing,
}

impl CertificateSpec<'_> {
    fn has(&self, name: &str) -> bool {
        self.dir.join(format!("{name}.key")).exists()
    }

    /// Lists the certificates to generate. If only clients are specified, an existing broker
    /// certificate is kept, and none is created when the CA is stored separately.
    fn names(&self) -> Result<Vec<&str>, Failure> {
        let mut names: Vec<&str> = self.clients.iter().map(String::as_str).collect();
        for name in &names {
            if [CA, BROKER].contains(name) || name.is_empty() || name.contains(['/', '\\']) {
                return Err(Failure::usage(format!(
                    "`{name}` is not a valid client name"
                )));
            }
        }
        let for_brokers = match (names.is_empty(), self.hosts.is_empty()) {
            (true, _) => true,
            (false, true) => self.ca.is_none() && !self.has(BROKER),
            (false, false) => !self.has(BROKER) || self.existing == Existing::Replace,
        };
        if names.is_empty() {
            names.push(CLIENT);
        }
        if for_brokers {
            names.push(BROKER);
        }
        if self.existing == Existing::Keep {
            names.retain(|name| !self.has(name));
        }
        Ok(names)
    }

    /// All hosts for a kept broker certificate, if it must be issued again for a new one.
    fn extended_hosts(&self) -> Result<Option<Vec<String>>, Failure> {
        if self.existing != Existing::Keep || self.hosts.is_empty() || !self.has(BROKER) {
            return Ok(None);
        }
        let mut hosts = timberline_tls::certified_hosts(&self.dir.join(format!("{BROKER}.pem")))
            .map_err(failed)?;
        let count = hosts.len();
        for host in self.hosts {
            let host = host
                .parse::<std::net::IpAddr>()
                .map_or(host.clone(), |address| address.to_string());
            if !hosts.contains(&host) {
                hosts.push(host);
            }
        }
        Ok((hosts.len() > count).then_some(hosts))
    }

    /// Loads or creates the CA. Previously signed certificates remain valid.
    fn issuer(&self, output: &mut String) -> Result<Issuer<'static, KeyPair>, Failure> {
        let dir = self.ca.unwrap_or(self.dir);
        let file = |ending: &str| dir.join(format!("{CA}.{ending}"));
        if !file("key").exists() {
            let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
            let params = ca_params();
            let certificate = params.self_signed(&key).map_err(failed)?;
            write(dir, CA, &certificate.pem(), &key, output)?;
            return Ok(Issuer::new(params, key));
        }
        let unusable = |error| failed(format!("the CA in {}: {error}", dir.display()));
        Issuer::from_ca_cert_pem(&read(&file("pem"))?, read_key(&file("key"))?).map_err(unusable)
    }

    /// Moves the CA key to its separate directory and copies the CA certificate to the output
    /// directory.
    fn separate_ca(&self, output: &mut String) -> Result<(), Failure> {
        let Some(apart) = self.ca else { return Ok(()) };
        let (ca_path, output_path) = (apart.join("ca.pem"), self.dir.join("ca.pem"));
        let key = self.dir.join("ca.key");
        if key.exists() && !apart.join("ca.key").exists() {
            let pair = read_key(&key)?;
            write(apart, CA, &read(&output_path)?, &pair, output)?;
            let removed = fs::remove_file(&key);
            removed.map_err(|error| failed(format!("{}: {error}", key.display())))?;
        }
        if !ca_path.exists() || output_path.exists() && read(&output_path)? == read(&ca_path)? {
            return Ok(());
        }
        if output_path.exists() && self.existing != Existing::Replace {
            let message = format!(
                "{} belongs to a different CA; nothing was written",
                output_path.display()
            );
            return Err(
                failed(message).next("Choose another --output, or replace it with --force.")
            );
        }
        let written = fs::write(&output_path, read(&ca_path)?);
        written.map_err(|error| failed(format!("{}: {error}", output_path.display())))?;
        output.push_str(&format!("{}\n", output_path.display()));
        Ok(())
    }
}

fn read(file: &Path) -> Result<String, Failure> {
    let text = fs::read_to_string(file).map(|text| text.replace('\u{feff}', ""));
    text.map_err(|error| failed(format!("{}: {error}", file.display())))
}

/// Reads a key in PKCS #8, or in the PKCS #1 and SEC 1 formats that Helm and cert-manager write.
fn read_key(file: &Path) -> Result<KeyPair, Failure> {
    let key = PrivateKeyDer::from_pem_slice(read(file)?.as_bytes()).ok();
    let key = key.and_then(|key| KeyPair::try_from(&key).ok());
    key.ok_or_else(|| {
        failed(format!("{} has no usable private key", file.display())).next(
            "Use an unencrypted key in PEM format: RSA with 2048 to 4096 bits, ECDSA with P-256 or P-384, or Ed25519.",
        )
    })
}

/// Generates all requested certificates or none, and returns the paths written.
pub(crate) fn generate(wanted: &CertificateSpec<'_>) -> Result<String, Failure> {
    let dir = wanted.dir;
    for dir in [Some(dir), wanted.ca].into_iter().flatten() {
        fs::create_dir_all(dir).map_err(|error| failed(format!("{}: {error}", dir.display())))?;
    }
    let mut output = String::new();
    let (names, extended) = (wanted.names()?, wanted.extended_hosts()?);
    if let Some(host) = wanted.hosts.iter().find(|host| !is_host(host)) {
        let message =
            format!("`{host}` is not a valid host name or address; do not include a port");
        return Err(Failure::usage(message));
    }
    let rejected = |name: &&&str| wanted.has(name) && wanted.existing != Existing::Replace;
    if let Some(name) = names.iter().find(rejected) {
        let what = dir.join(name);
        return Err(failed(format!(
            "{}.key already exists; nothing was written",
            what.display()
        ))
        .next(
            "Choose another directory, or replace the certificates with --force, which keeps the CA.",
        ));
    }
    wanted.separate_ca(&mut output)?;
    let of_ca = wanted.ca.unwrap_or(dir);
    let lacks_key = |dir: &Path| dir.join("ca.pem").exists() && !of_ca.join("ca.key").exists();
    if lacks_key(dir) || lacks_key(of_ca) {
        let message = format!(
            "the key of the CA is not in {}; nothing was written",
            of_ca.display()
        );
        return Err(failed(message).next(
            "Specify the directory containing ca.key with --ca, or choose another --output.",
        ));
    }
    let issuer = wanted.issuer(&mut output)?;
    wanted.separate_ca(&mut output)?;
    let usual = HOSTS.map(str::to_owned);
    let hosts = match extended.as_deref().unwrap_or(wanted.hosts) {
        [] => &usual,
        hosts => hosts,
    };
    for name in names.into_iter().chain(extended.as_ref().map(|_| BROKER)) {
        let hosts = if name == BROKER { hosts } else { &[] };
        let mut params = params(name, YEARS);
        let names = CertificateParams::new(hosts)
            .map_err(|error| Failure::usage(format!("invalid host names or addresses: {error}")))?;
        params.subject_alt_names = names.subject_alt_names;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // Brokers also use this certificate as a client certificate when connecting to each other.
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if name == BROKER {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let certificate = params.signed_by(&key, &issuer).map_err(failed)?;
        write(dir, name, &certificate.pem(), &key, &mut output)?;
    }
    Ok(output)
}

/// Broker settings that require TLS and authentication, with `admin` as super user.
pub(crate) fn settings(certificates: &Path) -> Vec<String> {
    let file =
        |key: &str, name: &str| format!("tls.{key}_file={}", certificates.join(name).display());
    let listeners = ["grpc", "kafka", "http", "peer"].map(|one| format!("tls.{one}=required"));
    let files = [
        file("certificate", "broker.pem"),
        file("key", "broker.key"),
        file("ca", "ca.pem"),
    ];
    let access = [
        "tls.client_certificates=false",
        "access.mode=enforce",
        "access.super_users=admin",
        "access.metrics_users=prometheus",
    ];
    let access = access.map(str::to_owned);
    files.into_iter().chain(listeners).chain(access).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use aws_lc_rs::encoding::AsDer;
    use aws_lc_rs::signature::{
        ECDSA_P256_SHA256_ASN1_SIGNING, ECDSA_P384_SHA384_ASN1_SIGNING, EcdsaKeyPair,
    };

    fn made(dir: &Path) -> Vec<String> {
        let names = fs::read_dir(dir).unwrap();
        let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = names.collect();
        names.sort();
        names
    }

    /// `tests/operations/pods` has the RSA key that Helm writes.
    #[test]
    fn keys_in_sec1_format_are_read_and_unusable_ones_are_named() {
        use base64::prelude::{BASE64_STANDARD, Engine};
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ca.key");
        let read = |der: &[u8]| {
            let (label, body) = ("EC PRIVATE KEY-----", BASE64_STANDARD.encode(der));
            fs::write(
                &file,
                format!("-----BEGIN {label}\n{body}\n-----END {label}\n"),
            )
            .unwrap();
            read_key(&file)
        };
        for (algorithm, curve) in [
            (&PKCS_ECDSA_P256_SHA256, &ECDSA_P256_SHA256_ASN1_SIGNING),
            (
                &rcgen::PKCS_ECDSA_P384_SHA384,
                &ECDSA_P384_SHA384_ASN1_SIGNING,
            ),
        ] {
            let key = KeyPair::generate_for(algorithm).unwrap();
            let pair = EcdsaKeyPair::from_pkcs8(curve, key.serialized_der()).unwrap();
            let read = read(pair.private_key().as_der().unwrap().as_ref()).unwrap();
            assert_eq!(read.public_key_raw(), key.public_key_raw());
        }
        let error = read(b"damaged").unwrap_err();
        assert!(error.cause().ends_with("ca.key has no usable private key"));
    }

    #[test]
    fn a_kept_broker_certificate_gains_new_hosts() {
        let dir = tempfile::tempdir().unwrap();
        let files = |hosts: &[&str]| {
            generate(&CertificateSpec {
                dir: dir.path(),
                ca: None,
                hosts: &Vec::from_iter(hosts.iter().map(|&host| host.to_owned())),
                clients: &["admin".to_owned()],
                existing: Existing::Keep,
            })
            .unwrap();
            ["ca.pem", "admin.pem", "broker.pem"].map(|name| read(&dir.path().join(name)).unwrap())
        };
        let first = files(&["a", "0::1"]);
        assert_eq!(files(&["0::1"]), first);
        assert_eq!(files(&["b", "192.0.2.1"])[..2], first[..2]);
        let hosts = timberline_tls::certified_hosts(&dir.path().join("broker.pem")).unwrap();
        assert_eq!(hosts, ["a", "::1", "b", "192.0.2.1"]);
    }

    #[test]
    fn ca_key_can_be_stored_separately() {
        let dir = tempfile::tempdir().unwrap();
        let (out, ca) = (dir.path().join("out"), dir.path().join("ca"));
        let admin = ["admin".to_owned()];
        let hosts = ["localhost".to_owned()];
        let wanted = |dir, ca, hosts, clients, existing| CertificateSpec {
            dir,
            ca,
            hosts,
            clients,
            existing,
        };
        // If the CA was created without `--ca`, its key is moved and the CA is kept.
        generate(&wanted(&out, None, &hosts, &admin, Existing::Reject)).unwrap();
        let before = read(&out.join("ca.pem")).unwrap();
        let again = wanted(&out, Some(&ca), &hosts, &admin, Existing::Keep);
        generate(&again).unwrap();
        assert_eq!(made(&ca), ["ca.key", "ca.pem"]);
        let files = [
            "admin.key",
            "admin.pem",
            "broker.key",
            "broker.pem",
            "ca.pem",
        ];
        assert_eq!(made(&out), files);
        assert_eq!(read(&ca.join("ca.pem")).unwrap(), before);
        assert_eq!(generate(&again).unwrap(), "");
        // A client-only request produces no broker credentials.
        let other = dir.path().join("other");
        let clients = ["prometheus".to_owned()];
        generate(&wanted(&other, Some(&ca), &[], &clients, Existing::Reject)).unwrap();
        assert_eq!(made(&other), ["ca.pem", "prometheus.key", "prometheus.pem"]);
        assert_eq!(read(&other.join("ca.pem")).unwrap(), before);
        // Generation fails without the CA key.
        let alone = generate(&wanted(&other, None, &[], &admin, Existing::Reject));
        assert!(alone.unwrap_err().cause().contains("the key of the CA"));
        // A new CA in a separate directory.
        let (new, new_ca) = (dir.path().join("new"), dir.path().join("new-ca"));
        generate(&wanted(
            &new,
            Some(&new_ca),
            &hosts,
            &admin,
            Existing::Reject,
        ))
        .unwrap();
        assert_eq!((made(&new_ca), made(&new)), (made(&ca), made(&out)));
    }
}
