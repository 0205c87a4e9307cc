//! PEM files.

use std::net::IpAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::extensions::GeneralName;

use crate::Error;

/// File attributes that reveal a change of content or permissions.
pub(crate) type Stamp = Option<(SystemTime, u64, (i64, i64))>;

pub(crate) fn stamp(file: &Path) -> Stamp {
    let about = std::fs::metadata(file).ok()?;
    #[cfg(unix)]
    let changed = {
        use std::os::unix::fs::MetadataExt;
        (about.ctime(), about.ctime_nsec())
    };
    #[cfg(not(unix))]
    let changed = (0, 0);
    Some((about.modified().ok()?, about.len(), changed))
}

fn read(file: &Path) -> Result<Vec<u8>, Error> {
    let bytes = std::fs::read(file).map_err(|source| Error::Read {
        file: file.to_owned(),
        source,
    })?;
    Ok(match String::from_utf8(bytes) {
        Ok(text) => normalized(&text).into_bytes(),
        Err(binary) => binary.into_bytes(),
    })
}

/// The parser skips a section unless its first line starts with the dashes. Editors add a byte-order
/// mark or indentation, and `cat` joins two lines if a file lacks its last line break.
fn normalized(pem: &str) -> String {
    let pem = pem
        .replace('\u{feff}', "")
        .replace("-----BEGIN ", "\n-----BEGIN ");
    pem.lines().flat_map(|line| [line.trim(), "\n"]).collect()
}

fn invalid(file: &Path, reason: impl ToString) -> Error {
    Error::Invalid {
        file: file.to_owned(),
        why: reason.to_string(),
    }
}

/// Reads a file's certificates. Fails if there are none.
pub(crate) fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let text = read(file)?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let all = all.map_err(|error| invalid(file, error))?;
    match all.is_empty() {
        true => Err(invalid(file, "the file contains no certificate (PEM)")),
        false => Ok(all),
    }
}

pub(crate) fn key(file: &Path) -> Result<PrivateKeyDer<'static>, Error> {
    check_mode(file)?;
    PrivateKeyDer::from_pem_slice(&read(file)?)
        .map_err(|_| invalid(file, "the file contains no private key (PEM)"))
}

#[cfg(unix)]
fn check_mode(file: &Path) -> Result<(), Error> {
    use std::os::unix::fs::PermissionsExt;

    let about = std::fs::metadata(file).map_err(|source| Error::Read {
        file: file.to_owned(),
        source,
    })?;
    match about.permissions().mode() & 0o004 {
        0 => Ok(()),
        _ => Err(invalid(
            file,
            "the private key is world-readable: run chmod o-r",
        )),
    }
}

#[cfg(not(unix))]
fn check_mode(_: &Path) -> Result<(), Error> {
    Ok(())
}

/// Loads CA certificates from `file`, or from the system if it is `None`.
pub(crate) fn roots(file: Option<&PathBuf>) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    match file {
        Some(file) => {
            for certificate in certificates(file)? {
                let added = roots.add(certificate);
                added.map_err(|error| invalid(file, error))?;
            }
        }
        None => {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            if roots.is_empty() {
                let reason = "this system has no CA certificates: specify a CA file";
                return Err(Error::Unusable(reason.to_owned()));
            }
        }
    }
    Ok(roots)
}

/// A certificate's validity period, in seconds since the Unix epoch.
pub(crate) fn validity_s(certificate: &CertificateDer<'_>) -> Option<Range<i64>> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let validity = parsed.validity();
    Some(validity.not_before.timestamp()..validity.not_after.timestamp())
}

/// The validity period of the first CA to expire among those on which `chain` depends.
pub(crate) fn issuer_validity_s(
    chain: &[CertificateDer<'_>],
    roots: &[CertificateDer<'_>],
) -> Option<Range<i64>> {
    let (_, last) = x509_parser::parse_x509_certificate(chain.last()?).ok()?;
    let is_issuer = |root: &&CertificateDer<'_>| {
        x509_parser::parse_x509_certificate(root)
            .is_ok_and(|(_, root)| root.subject() == last.issuer())
    };
    // During a renewal, the file has both the old and the new certificate of the CA.
    let root = roots
        .iter()
        .filter(is_issuer)
        .filter_map(validity_s)
        .max_by_key(|valid| valid.end);
    chain[1..]
        .iter()
        .filter_map(validity_s)
        .chain(root)
        .min_by_key(|valid| valid.end)
}

/// The host names and addresses for which the first certificate in a file is valid.
///
/// # Errors
/// The file cannot be read, or has no certificate.
pub fn certified_hosts(file: &Path) -> Result<Vec<String>, Error> {
    let chain = certificates(file)?;
    let parsed = chain
        .first()
        .and_then(|first| x509_parser::parse_x509_certificate(first).ok());
    let names = parsed
        .as_ref()
        .and_then(|(_, parsed)| parsed.subject_alternative_name().ok()?);
    let text = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d]).to_string()),
        GeneralName::IPAddress(bytes) => {
            Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string())
        }
        _ => None,
    };
    Ok(names
        .iter()
        .flat_map(|names| &names.value.general_names)
        .filter_map(text)
        .collect())
}

/// The identity in a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CertificateIdentity {
    /// The common name (CN), if the certificate has exactly one.
    pub(crate) name: Option<Arc<str>>,
    /// The DNS names among the subject alternative names.
    pub(crate) dns_names: Vec<String>,
    /// The IP addresses among them.
    pub(crate) addresses: Vec<Vec<u8>>,
    /// Whether the extended key usage includes serverAuth.
    pub(crate) is_server: bool,
}

impl CertificateIdentity {
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> CertificateIdentity {
        let parsed = x509_parser::parse_x509_certificate(certificate).ok();
        let parsed = parsed.as_ref().map(|(_, parsed)| parsed);
        let name = parsed.and_then(|parsed| {
            let mut names = parsed.subject().iter_common_name();
            let name = names.next()?.as_str().ok()?;
            names.next().is_none().then(|| Arc::from(name))
        });
        let uses = parsed.and_then(|parsed| parsed.extended_key_usage().ok().flatten());
        let others = parsed.and_then(|parsed| parsed.subject_alternative_name().ok().flatten());
        let others = others.iter().flat_map(|names| &names.value.general_names);
        let addresses = others.clone().filter_map(|name| match name {
            x509_parser::extensions::GeneralName::IPAddress(bytes) => Some(bytes.to_vec()),
            _ => None,
        });
        let dns_names = others.filter_map(|name| match name {
            x509_parser::extensions::GeneralName::DNSName(name) => Some((*name).to_owned()),
            _ => None,
        });
        CertificateIdentity {
            name,
            dns_names: dns_names.collect(),
            addresses: addresses.collect(),
            is_server: uses.is_some_and(|uses| uses.value.server_auth),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_and_indented_certificates_are_all_read() {
        let one = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----";
        for between in ["", "\n  ", "\r\n\u{feff}"] {
            let pem = normalized(&[one, one].join(between));
            let read = CertificateDer::pem_slice_iter(pem.as_bytes());
            assert_eq!(read.map(Result::unwrap).count(), 2, "{between:?}");
        }
    }
}
