//! Warns of configuration keys that are set, but have no effect without another.

use timberline_node::{WarningSubject, Warnings};

use crate::config::{BrokerConfig, TlsUse};

pub(crate) fn warn(config: &BrokerConfig, warnings: &Warnings) {
    let (tls, access, listen) = (&config.tls, &config.access, &config.listen);
    let is_plain = [tls.grpc, tls.kafka, tls.http] == [TlsUse::Off; 3];
    let has_token_keys = access.token_keys_file.0.is_some();
    let (tier, lacks_store) = (&config.tier, config.tier.url.is_empty());
    let has_backup_settings = config.backup.enable && config.backup != Default::default();
    for (key, is_unused, reason) in [
        (
            "access.token_keys_file",
            has_token_keys && is_plain,
            "tokens are accepted only over TLS, which no listener for clients has",
        ),
        (
            "access.token_issuer",
            !access.token_issuer.is_empty() && !has_token_keys,
            "access.token_keys_file is not set",
        ),
        (
            "access.token_audience",
            !access.token_audience.is_empty() && !has_token_keys,
            "access.token_keys_file is not set",
        ),
        (
            "tier.endpoint",
            !tier.endpoint.is_empty() && lacks_store,
            "tier.url is not set",
        ),
        (
            "tier.credentials_file",
            tier.credentials_file.0.is_some() && lacks_store,
            "tier.url is not set",
        ),
        (
            "[backup]",
            has_backup_settings && lacks_store,
            "tier.url is not set",
        ),
        (
            "console.write",
            config.console.write && !config.console.enabled,
            "console.enabled is false",
        ),
        (
            "canary.kafka",
            config.canary.kafka && !config.canary.enabled,
            "canary.enabled is false",
        ),
        (
            "listen.kafka_external_advertise",
            !listen.kafka_external_advertise.is_empty() && listen.kafka_external.0.is_none(),
            "listen.kafka_external is not set",
        ),
        (
            "tls.certificate_file",
            tls.certificate_file.0.is_some() && is_plain && tls.peer == TlsUse::Off,
            "tls.grpc, tls.kafka, tls.http and tls.peer are all \"off\"",
        ),
    ] {
        let warning = is_unused.then(|| format!("{key} has no effect, because {reason}"));
        warnings.set(WarningSubject::Unused(key), warning);
    }
}
