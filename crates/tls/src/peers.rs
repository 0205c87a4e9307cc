//! Decides which certificates of the trusted CAs belong to brokers.
//!
//! Brokers bypass ACLs, and the same CAs sign the certificates of other services. A separate CA for
//! peers would need a second certificate on each broker. Names other than `broker` are configured
//! or learned, because a wrong guess would stop the cluster.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::files::CertificateIdentity;

/// The common name of the broker certificates that Timberline and its chart generate.
const GENERATED_NAME: &str = "broker";
const ANY_NAME: &str = "*";
/// Maximum number of addresses whose certificates are remembered.
const ADDRESSES_MAX: usize = 4096;

/// The certificates that count as brokers'.
#[derive(Debug)]
pub(crate) enum PeerNames {
    /// Those with one of these names, in lower case.
    Listed(Vec<String>),
    /// This broker's own, and those that it has found at the addresses of seeds and registered brokers.
    Seen {
        own: CertificateIdentity,
        by_address: Mutex<HashMap<String, CertificateIdentity>>,
    },
}

impl PeerNames {
    /// Unless `is_required`, brokers need no certificate, and this one may not see those of the others.
    pub(crate) fn new(configured: &[String], own: &CertificateIdentity, is_required: bool) -> Self {
        PeerNames::Listed(match (configured, own.name.as_deref()) {
            ([], Some(GENERATED_NAME)) => vec![GENERATED_NAME.to_owned()],
            ([], _) if !is_required => vec![ANY_NAME.to_owned()],
            ([], _) => {
                let (own, by_address) = (own.clone(), Mutex::default());
                return PeerNames::Seen { own, by_address };
            }
            (names, _) => names.iter().map(|name| name.to_lowercase()).collect(),
        })
    }

    /// Records the verified certificate of the server at a broker's address.
    pub(crate) fn record(&self, address: &str, certificate: CertificateIdentity) {
        if let PeerNames::Seen { by_address, .. } = self {
            let mut by_address = by_address.lock();
            if by_address.len() < ADDRESSES_MAX || by_address.contains_key(address) {
                by_address.insert(address.to_owned(), certificate);
            }
        }
    }

    pub(crate) fn admits_any_server(&self) -> bool {
        matches!(self, PeerNames::Listed(names) if names.iter().any(|name| name == ANY_NAME))
    }

    /// # Errors
    /// Why the certificate is not a broker's.
    pub(crate) fn check(&self, certificate: &CertificateIdentity) -> Result<(), String> {
        if !certificate.is_server {
            return Err("the certificate cannot be used by a broker: it is not for servers (extended key usage serverAuth)".to_owned());
        }
        let common_name = certificate.name.as_deref();
        let listed = match self {
            PeerNames::Listed(listed) => listed,
            PeerNames::Seen { own, by_address } => {
                let is_same = |known: &CertificateIdentity| has_same_owner(known, certificate);
                return (is_same(own) || by_address.lock().values().any(is_same)).ok_or_else(|| format!(
                    "the certificate cannot be used by a broker: no seed or registered broker has presented its common name {:?}; to admit it, set tls.peer_names",
                    common_name.unwrap_or_default()
                ));
            }
        };
        let names = common_name
            .into_iter()
            .chain(certificate.dns_names.iter().map(String::as_str));
        let mut names = names.map(str::to_lowercase);
        if self.admits_any_server()
            || names.any(|name| listed.iter().any(|pattern| matches(pattern, &name)))
        {
            return Ok(());
        }
        Err(format!(
            "the certificate cannot be used by a broker: neither its common name {:?} nor its DNS names are in tls.peer_names, which has {listed:?}",
            common_name.unwrap_or_default()
        ))
    }
}

/// One shared alternative name proves nothing: the certificates of many services have `localhost`.
fn has_same_owner(one: &CertificateIdentity, other: &CertificateIdentity) -> bool {
    match (&one.name, &other.name) {
        (Some(one), Some(other)) => one.eq_ignore_ascii_case(other),
        (None, None) => (&one.dns_names, &one.addresses) == (&other.dns_names, &other.addresses),
        _ => false,
    }
}

/// One `*` in a pattern stands for any characters but a dot.
fn matches(pattern: &str, name: &str) -> bool {
    let Some((start, end)) = pattern.split_once('*') else {
        return pattern == name;
    };
    let rest = name
        .strip_prefix(start)
        .and_then(|rest| rest.strip_suffix(end));
    rest.is_some_and(|rest| !rest.contains('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(name: &str, dns_names: &[&str]) -> CertificateIdentity {
        CertificateIdentity {
            name: (!name.is_empty()).then(|| name.into()),
            dns_names: dns_names.iter().map(ToString::to_string).collect(),
            addresses: Vec::new(),
            is_server: true,
        }
    }

    #[test]
    fn the_default_depends_on_the_own_certificate() {
        let generated = PeerNames::new(&[], &server("broker", &[]), true);
        generated.record("a:1", server("prometheus", &[]));
        assert!(
            generated
                .check(&server("broker", &["other.example"]))
                .is_ok()
        );
        assert!(generated.check(&server("prometheus", &[])).is_err());
        assert!(!generated.admits_any_server());
        let own = PeerNames::new(&[], &server("log-1", &[]), false);
        assert!(own.admits_any_server() && own.check(&server("", &[])).is_ok());
        let client = CertificateIdentity {
            is_server: false,
            ..server("broker", &[])
        };
        assert!(own.check(&client).is_err() && generated.check(&client).is_err());
    }

    #[test]
    fn without_names_only_the_certificates_at_the_addresses_of_brokers_are_admitted() {
        let names = PeerNames::new(&[], &server("log-1", &["localhost"]), true);
        let others = [
            ("LOG-1", "a"),
            ("log-2", "b"),
            ("", "c"),
            ("wiki", "localhost"),
            ("", "d"),
        ];
        let admitted = || others.map(|(name, dns)| names.check(&server(name, &[dns])).is_ok());
        assert_eq!(admitted(), [true, false, false, false, false]);
        names.record("b:7072", server("log-2", &["localhost"]));
        names.record("c:7072", server("", &["c"]));
        assert_eq!(admitted(), [true, true, true, false, false]);
        names.record("b:7072", server("renamed", &[]));
        assert_eq!(admitted(), [true, false, true, false, false]);
    }

    #[test]
    fn a_name_matches_the_common_name_or_a_dns_name() {
        let configured = ["Log-*.example".to_owned(), "Log Broker".to_owned()];
        let names = PeerNames::new(&configured, &server("broker", &[]), true);
        for (name, dns_name, is_admitted) in [
            ("log broker", "web.example", true),
            ("LOG-1.example", "web.example", true),
            ("", "log-12.example", true),
            ("broker", "log-1.web.example", false),
            ("log-1.example.org", "blog-1.example", false),
            // The certificate is valid for the brokers' hosts, but other services may share it.
            ("", "*.example", false),
        ] {
            let checked = names.check(&server(name, &[dns_name]));
            assert_eq!(checked.is_ok(), is_admitted, "{name}, {dns_name}");
        }
    }
}
