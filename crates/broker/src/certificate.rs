//! Loads the broker's certificate, reloads it when its files change, and warns before it expires.

use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use timberline_service::config::{AccessMode, BrokerConfig, TlsUse};
use timberline_service::{Caller, Error, Node, OwnHost, Session, WarningSubject, now_ms};
use timberline_service::{Task, propagate_panic};
use timberline_tls::{BrokerFiles, BrokerTls, ClientAuth};

/// Interval between checks for changed files.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const DAY_S: i64 = 86_400;

/// The broker's certificate, if a listener needs it.
pub(crate) fn load(
    config: &BrokerConfig,
    own_host: OwnHost,
) -> Result<Option<Arc<BrokerTls>>, Error> {
    let tls = &config.tls;
    let uses = [tls.grpc, tls.kafka, tls.http, tls.peer];
    let (Some(certificate), Some(key)) = (&tls.certificate_file.0, &tls.key_file.0) else {
        return Ok(None);
    };
    if uses.iter().all(|tls_use| *tls_use == TlsUse::Off) {
        return Ok(None);
    }
    let clients = match tls.client_certificates {
        true => ClientAuth::Must,
        false if config.access.mode != AccessMode::Off => ClientAuth::May,
        false => ClientAuth::No,
    };
    let canary_tls = if config.canary.kafka {
        tls.kafka
    } else {
        tls.grpc
    };
    let canary_logs_in =
        config.canary.enabled && canary_tls != TlsUse::Off && clients != ClientAuth::No;
    let loaded = BrokerTls::load(BrokerFiles {
        certificate: certificate.clone(),
        key: key.clone(),
        ca: tls.ca_file.0.clone(),
        clients,
        hosts: hosts(config, own_host),
        peer_names: config.tls.peer_names.0.clone(),
        requires_peers: tls.peer == TlsUse::Required,
        is_client: tls.peer != TlsUse::Off || canary_logs_in,
    });
    let loaded = loaded?;
    if let Some(why) = loaded.rejection_reason() {
        tracing::warn!(%why, "clients and other brokers may refuse this broker's certificate");
    }
    Ok(Some(Arc::new(loaded)))
}

/// A warning if clients must use TLS at an advertised name that the certificate lacks.
fn name_warning(node: &Arc<Node>, tls: &BrokerTls) -> Option<String> {
    let (config, listen) = (node.config(), &node.config().listen);
    let grpc = match listen.grpc_advertise.is_empty() {
        true => listen.grpc.to_string(),
        false => listen.grpc_advertise.clone(),
    };
    let listeners = [
        (config.tls.grpc, &grpc),
        (config.tls.http, &listen.http_advertise),
    ];
    let session = Session::new(node, Caller::client(None));
    let (_, kafka) = session.local_broker();
    let kafka = [&kafka.main, &kafka.external]
        .into_iter()
        .chain(kafka.named.values());
    let kafka = kafka.map(|advertised| (config.tls.kafka, advertised));
    listeners.into_iter().chain(kafka).find_map(|(uses, advertised)| {
        let host = advertised.rsplit_once(':')?.0.trim_matches(['[', ']']);
        // An unspecified host becomes the address that a client has used.
        let is_fixed = !host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
        (uses == TlsUse::Required && is_fixed && tls.lacks_name(host)).then(|| {
            format!("this broker's certificate is not valid for its advertised name {host}, so clients that verify it cannot connect")
        })
    })
}

fn usage_warning(tls: &BrokerTls) -> Option<String> {
    let text = if tls.excludes_servers() {
        "this broker's certificate does not allow server authentication, so clients that verify it cannot connect"
    } else if tls.lacks_client_usage() {
        "this broker's certificate does not allow client authentication, so brokers refuse its connections over TLS"
    } else {
        return None;
    };
    Some(text.to_owned())
}

/// The configured host names and addresses of this broker.
fn hosts(config: &BrokerConfig, own_host: OwnHost) -> Vec<String> {
    let listen = &config.listen;
    let advertised = [
        &listen.grpc_advertise,
        &listen.http_advertise,
        &listen.kafka_advertise,
        &listen.kafka_external_advertise,
        &listen.peer_advertise,
    ];
    let named = config.kafka.advertised_listeners.iter();
    let advertised = advertised.map(String::as_str).into_iter();
    let advertised = advertised
        .chain(named.map(|(_, address)| address))
        .filter_map(|advertised| {
            let (host, _) = advertised.rsplit_once(':')?;
            Some(host.trim_matches(['[', ']']).to_owned())
        });
    let mut hosts: Vec<String> = advertised.collect();
    if listen.grpc_advertise.is_empty() && !listen.grpc.ip().is_unspecified() {
        hosts.push(listen.grpc.ip().to_string());
    }
    hosts.extend(own_host.ip().map(|host| host.to_string()));
    hosts.sort_unstable();
    hosts.dedup();
    hosts
}

/// Reloads renewed certificates and token keys without a restart.
pub(crate) async fn reload_periodically(tls: Arc<BrokerTls>, node: Arc<Node>, task: Task) {
    task.reports_every(CHECK_INTERVAL);
    task.works();
    let warnings = &node.lifecycle().warnings;
    let is_open = node.config().tls.peer == TlsUse::Required && tls.admits_any_server();
    let open = "any server certificate of a CA in tls.ca_file is admitted as a broker, with full access; replace `*` in tls.peer_names with the names of the brokers' certificates";
    warnings.set(WarningSubject::PeerNames, is_open.then(|| open.to_owned()));
    loop {
        let warning = |name, valid: Option<_>| expiry_warning(name, valid?, now_ms() / 1000);
        let own = warning("this broker's certificate", tls.validity_s());
        let issuer = warning(
            "the CA of this broker's certificate",
            tls.issuer_validity_s(),
        );
        warnings.set(
            WarningSubject::CertificateExpiry,
            own.into_iter()
                .chain(issuer)
                .reduce(|own, issuer| format!("{own}; {issuer}")),
        );
        warnings.set(WarningSubject::CertificateName, name_warning(&node, &tls));
        warnings.set(WarningSubject::CertificateUsage, usage_warning(&tls));
        tokio::time::sleep(CHECK_INTERVAL).await;
        let reader = Arc::clone(&tls);
        let reload = timberline_runtime::spawn_blocking(move || reader.reload());
        let Some(reloaded) = propagate_panic(reload.await) else {
            return;
        };
        if matches!(reloaded, Ok(true)) {
            tracing::info!("reloaded the TLS files; the new certificates are used from now on");
        }
        let failure = reloaded.err().map(|error| {
            format!(
                "the new certificates cannot be used; the previous ones stay in effect: {error}"
            )
        });
        let node = Arc::clone(&node);
        let keys = timberline_runtime::spawn_blocking(move || node.reload_token_keys().err());
        task.report(failure.or(propagate_panic(keys.await).flatten()));
    }
}

/// Returns a warning if the certificate has less than 14 days and less than a fifth of its lifetime
/// left, the same threshold as the alert. The text changes once a day, so it is logged daily.
fn expiry_warning(name: &str, valid_s: Range<i64>, now_s: i64) -> Option<String> {
    if now_s < valid_s.start {
        return Some(format!(
            "{name} is not valid yet: new connections fail until it is, or the clock is corrected"
        ));
    }
    let left_s = valid_s.end - now_s;
    let within = match left_s.abs() / DAY_S {
        0 => "a day".to_owned(),
        days => format!("{} days", days + 1),
    };
    if left_s < 0 {
        return Some(format!(
            "{name} has expired, less than {within} ago: new connections fail until it is renewed"
        ));
    }
    let is_soon = left_s < (14 * DAY_S).min((valid_s.end - valid_s.start) / 5);
    is_soon.then(|| format!("{name} expires within {within}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_of_expiry_when_renewal_is_overdue() {
        let year = |day: i64| expiry_warning("it", 0..365 * DAY_S, day * DAY_S + 1);
        assert!(year(-1).unwrap().contains("not valid yet"));
        assert_eq!(year(350), None);
        assert!(year(351).unwrap().ends_with("expires within 14 days"));
        assert!(year(366).unwrap().contains("expired, less than 2 days ago"));
        let day = |hour: i64| expiry_warning("it", 0..DAY_S, hour * 3600);
        assert_eq!(day(19), None);
        assert!(day(20).unwrap().ends_with("expires within a day"));
    }
}
