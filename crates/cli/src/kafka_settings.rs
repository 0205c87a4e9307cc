//! Kafka's broker settings and what corresponds to them in Timberline.

/// Kafka's setting, Timberline's key, and the unit of Kafka's value. Of two settings for one key,
/// the later one takes precedence, as in Kafka.
pub(crate) const EQUIVALENTS: &[(&str, &str, &str)] = &[
    ("auto.create.topics.enable", "kafka.auto_create_topics", ""),
    ("broker.rack", "broker.rack", ""),
    ("connections.max.idle.ms", "kafka.idle_timeout", "ms"),
    (
        "group.initial.rebalance.delay.ms",
        "kafka.first_rebalance_delay",
        "ms",
    ),
    ("log.cleaner.threads", "compaction.threads", ""),
    ("log.retention.bytes", "log.retention_bytes", "B"),
    (
        "log.retention.check.interval.ms",
        "log.housekeeping_interval",
        "ms",
    ),
    ("log.retention.hours", "log.retention_time", "h"),
    ("log.retention.minutes", "log.retention_time", "m"),
    ("log.retention.ms", "log.retention_time", "ms"),
    ("log.roll.hours", "log.segment_time", "h"),
    ("log.roll.ms", "log.segment_time", "ms"),
    ("log.segment.bytes", "log.segment_bytes", "B"),
    ("message.max.bytes", "log.max_message_bytes", "B"),
    ("num.partitions", "kafka.partitions", ""),
    ("offsets.retention.minutes", "groups.offsets_retention", "m"),
    ("producer.id.expiration.ms", "log.producer_expiry", "ms"),
    ("socket.request.max.bytes", "kafka.request_bytes_max", "B"),
    (
        "transaction.max.timeout.ms",
        "transactions.max_timeout",
        "ms",
    ),
    (
        "transactional.id.expiration.ms",
        "transactions.ids_retention",
        "ms",
    ),
];

/// Settings whose values need more than a unit, and the closest key.
const RELATED: &[(&str, &str)] = &[
    ("advertised.listeners", "listen.kafka_advertise"),
    ("allow.everyone.if.no.acl.found", "access.mode"),
    ("authorizer.class.name", "access.mode"),
    ("controller.listener.names", "listen.peer"),
    ("controller.quorum.bootstrap.servers", "cluster.seeds"),
    ("controller.quorum.voters", "cluster.seeds"),
    ("inter.broker.listener.name", "listen.peer"),
    ("listener.security.protocol.map", "tls.kafka"),
    ("listeners", "listen.kafka"),
    ("log.cleaner.dedupe.buffer.size", "compaction.memory"),
    ("log.cleaner.io.max.bytes.per.second", "compaction.rate"),
    ("log.dir", "storage.data_dir"),
    ("log.dirs", "storage.data_dir"),
    ("max.connections", "listen.kafka_connections_max"),
    ("max.connections.per.ip", "listen.address_connections_max"),
    ("node.id", "broker.id"),
    ("num.io.threads", "broker.shards"),
    ("queued.max.request.bytes", "kafka.receive_bytes"),
    ("sasl.enabled.mechanisms", "access.mode"),
    ("security.inter.broker.protocol", "tls.peer"),
    ("ssl.client.auth", "tls.client_certificates"),
    ("ssl.keystore.location", "tls.certificate_file"),
    ("ssl.truststore.location", "tls.ca_file"),
    ("super.users", "access.super_users"),
    ("zookeeper.connect", "cluster.seeds"),
];

/// Parts of the names of settings without an equivalent, and the reason.
const UNNEEDED: &[(&[&str], &str)] = &[
    (
        &[".replication.factor"],
        "Topics get three replicas by default, or one per broker in a smaller cluster.",
    ),
    (
        &[
            ".min.isr",
            "min.insync.replicas",
            "log.flush.",
            "replica.lag.",
            "unclean.leader.",
        ],
        "A record is acknowledged once a majority of its replicas has synced it.",
    ),
    (
        &["process.roles"],
        "Every node is a broker, and the brokers elect the controller.",
    ),
    (
        &["delete.topic.enable"],
        "Topics can always be deleted; restrict deletion with ACLs.",
    ),
    (
        &[
            "log.cleanup.policy",
            "log.cleaner.",
            "log.message.timestamp.",
        ],
        "Set the corresponding topic configuration on each topic.",
    ),
    (
        &[
            "num.network.threads",
            "num.replica.fetchers",
            "num.recovery.",
            "replica.fetch.",
            ".buffer.bytes",
        ],
        "Threads and buffers are sized automatically.",
    ),
    (
        &["auto.leader.rebalance.", "leader.imbalance."],
        "Leaders are always balanced automatically.",
    ),
    (
        &["replica.selector.class"],
        "Consumers that set client.rack always read from a replica in their rack.",
    ),
];

/// Returns Timberline's key for one of Kafka's settings.
pub(crate) fn key_for(setting: &str) -> Option<&'static str> {
    let equivalents = EQUIVALENTS.iter().map(|(name, key, _)| (*name, *key));
    equivalents
        .chain(RELATED.iter().copied())
        .find_map(|(name, key)| (name == setting).then_some(key))
}

/// Converts a variable such as `KAFKA_NUM_PARTITIONS` to the name of its setting.
pub(crate) fn from_variable(variable: &str) -> Option<String> {
    let name = variable.strip_prefix("KAFKA_")?;
    Some(
        name.strip_prefix("CFG_")
            .unwrap_or(name)
            .to_lowercase()
            .replace('_', "."),
    )
}

/// Whether a setting configures encryption, authentication or authorization.
pub(crate) fn is_security(setting: &str) -> bool {
    const WORDS: &str = "acl acls auth authentication authorizer certificate delegation jaas kerberos keystore oauth \
        oauthbearer password passwords principal sasl scram security ssl tls truststore user users";
    setting
        .split(['.', '-'])
        .any(|word| WORDS.split(' ').any(|known| known == word))
        || setting.ends_with(".policy.class.name")
}

/// Describes a setting, or the variable for it.
pub(crate) fn explain(name: &str) -> Option<String> {
    let setting = from_variable(name).unwrap_or_else(|| name.to_owned());
    let text = if let Some(text) =
        timberline_broker::config::explain(key_for(&setting).unwrap_or(&setting))
    {
        format!("The closest key in Timberline is:\n\n{text}")
    } else if ["ssl.", "sasl."]
        .iter()
        .any(|prefix| setting.starts_with(prefix))
    {
        "Use the keys in [tls] and [access]; see docs/operating/security.md.\n".to_owned()
    } else {
        let (_, reason) = UNNEEDED
            .iter()
            .find(|(parts, _)| parts.iter().any(|part| setting.contains(part)))?;
        format!("Timberline has no equivalent. {reason}\n")
    };
    Some(format!("{setting} is a broker setting of Kafka. {text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_name_existing_keys_and_the_manual_lists_the_translated_ones() {
        let manual = include_str!("../../../docs/migrating/kafka-image.md");
        for (name, key, _) in EQUIVALENTS {
            assert!(explain(name).unwrap().contains(key), "{name}");
            assert!(
                manual
                    .lines()
                    .any(|row| row.contains(name) && row.contains(key)),
                "{name}"
            );
        }
        for (name, key) in RELATED {
            assert!(explain(name).unwrap().contains(key), "{name}");
        }
        assert!(
            explain("KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR")
                .unwrap()
                .contains("no equivalent")
        );
    }
}
