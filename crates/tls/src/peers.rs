//! Decides which certificates of the trusted CAs belong to brokers (ADR 0077).

use crate::files::CertificateIdentity;

/// The common name of the broker certificates that Timberline and its chart generate.
const GENERATED_NAME: &str = "broker";
const ANY_NAME: &str = "*";

/// The names of the brokers' certificates, in lower case.
#[derive(Debug)]
pub(crate) struct PeerNames(Vec<String>);

impl PeerNames {
    /// Without configured names, only a generated certificate tells what the other brokers have.
    pub(crate) fn new(configured: &[String], own: &CertificateIdentity) -> PeerNames {
        PeerNames(match (configured, own.name.as_deref()) {
            ([], Some(GENERATED_NAME)) => vec![GENERATED_NAME.to_owned()],
            ([], _) => vec![ANY_NAME.to_owned()],
            (names, _) => names.iter().map(|name| name.to_lowercase()).collect(),
        })
    }

    pub(crate) fn admits_any_server(&self) -> bool {
        self.0.iter().any(|name| name == ANY_NAME)
    }

    /// # Errors
    /// Why the certificate is not a broker's.
    pub(crate) fn check(&self, certificate: &CertificateIdentity) -> Result<(), String> {
        if !certificate.is_server {
            return Err("the certificate cannot be used by a broker: it is not for servers (extended key usage serverAuth)".to_owned());
        }
        let common_name = certificate.name.as_deref();
        let names = common_name
            .into_iter()
            .chain(certificate.dns_names.iter().map(String::as_str));
        let mut names = names.map(str::to_lowercase);
        if self.admits_any_server()
            || names.any(|name| self.0.iter().any(|pattern| matches(pattern, &name)))
        {
            return Ok(());
        }
        Err(format!(
            "the certificate cannot be used by a broker: neither its common name {:?} nor its DNS names are in tls.peer_names, which has {:?}",
            common_name.unwrap_or_default(),
            self.0
        ))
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
            is_server: true,
        }
    }

    #[test]
    fn the_default_depends_on_the_own_certificate() {
        let generated = PeerNames::new(&[], &server("broker", &[]));
        assert!(
            generated
                .check(&server("broker", &["other.example"]))
                .is_ok()
        );
        assert!(generated.check(&server("prometheus", &[])).is_err());
        assert!(!generated.admits_any_server());
        let own = PeerNames::new(&[], &server("log-1", &[]));
        assert!(own.admits_any_server() && own.check(&server("", &[])).is_ok());
        let client = CertificateIdentity {
            is_server: false,
            ..server("broker", &[])
        };
        assert!(own.check(&client).is_err() && generated.check(&client).is_err());
    }

    #[test]
    fn a_name_matches_the_common_name_or_a_dns_name() {
        let configured = ["Log-*.example".to_owned(), "Log Broker".to_owned()];
        let names = PeerNames::new(&configured, &server("broker", &[]));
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
