//! Translates the `KAFKA_*` variables of Kafka's container images.
//!
//! Every variable is translated, reported or rejected. The values of the last two kinds are never
//! printed, because they may be secrets.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;

use timberline_broker::BrokerConfig;
use timberline_broker::config::{ConfigError, Overrides, load};

use crate::kafka_settings::{self, EQUIVALENTS};

const CLEANUP_POLICY: &str = "log.cleanup.policy";

const SECURITY_ADVICE: &str = "Security settings are not translated. Replace them with TIMBERLINE_TLS__… and TIMBERLINE_ACCESS__… variables, or set TIMBERLINE_KAFKA_ENVIRONMENT=false if they are not meant for this broker; see docs/migrating/kafka-image.md";
/// Larger times and sizes, such as `Long.MAX_VALUE`, stand for "forever" and "unlimited".
const TIME_MS_MAX: i64 = 36_500 * DAY_MS;
const BYTES_MAX: i64 = 1 << 60;
const DAY_MS: i64 = 86_400_000;

/// The result of a translation.
#[derive(Debug, Default)]
pub(super) struct Translation {
    pub(super) settings: BTreeMap<&'static str, String>,
    pub(super) warnings: Vec<String>,
    /// The variables that are not translated yet, by the name of Kafka's setting.
    remaining: BTreeMap<String, Variable>,
}

#[derive(Clone, Debug)]
struct Variable {
    name: String,
    value: String,
}

#[derive(Clone)]
struct Listener {
    name: String,
    host: String,
    port: u16,
}

/// Where the images of Apache, Confluent and Bitnami read a mounted configuration.
const CONFIGURATION_DIRECTORIES: [&str; 7] = [
    "mnt/shared/config",
    "etc/kafka",
    "etc/kafka/docker",
    "opt/kafka/config",
    "opt/kafka/config/kraft",
    "bitnami/kafka/config",
    "opt/bitnami/kafka/config",
];

/// Refuses a container that has a configuration file for Kafka below `root`. Its settings, such as
/// authentication and retention, would not apply.
pub(super) fn check_no_properties(root: &Path) -> Result<(), String> {
    let mut files = (CONFIGURATION_DIRECTORIES.iter())
        .map(|directory| root.join(directory).join("server.properties"));
    match files.find(|file| file.exists()) {
        Some(file) => Err(format!(
            "{} is not read, so its settings would not apply. Replace it with KAFKA_… or TIMBERLINE_… variables, and remove the mount; see docs/migrating/kafka-image.md",
            file.display()
        )),
        None => Ok(()),
    }
}

/// Translates an environment. With `kafka_defaults`, Kafka's default listener and partition count
/// apply as soon as one variable is translated.
pub(super) fn translate(
    environment: &[(String, String)],
    kafka_defaults: bool,
) -> Result<Translation, String> {
    let mut translation = Translation::default();
    for (name, value) in environment {
        if is_service_link(name, environment) {
            continue;
        }
        // Only for the cleanup policy does an empty value have a meaning.
        let is_set = |setting: &String| setting == CLEANUP_POLICY || !value.trim().is_empty();
        if let Some(setting) = kafka_settings::from_variable(name).filter(is_set) {
            let variable = Variable {
                name: name.clone(),
                value: value.trim().to_owned(),
            };
            let other = translation.remaining.insert(setting, variable);
            if let Some(other) = other.filter(|other| other.value != value.trim()) {
                return Err(format!("{name} and {} have different values", other.name));
            }
        }
    }
    let is_bitnami = (environment.iter())
        .any(|(name, _)| name.starts_with("KAFKA_CFG_") || name == "ALLOW_PLAINTEXT_LISTENER");
    translation.open_authorizer();
    translation.reject_security()?;
    translation.equivalents()?;
    translation.cleanup_policy();
    translation.legacy_listener()?;
    let has_zookeeper = translation.remaining.contains_key("zookeeper.connect");
    let controller = translation.listeners(is_bitnami)?;
    translation.cluster(controller)?;
    if kafka_defaults && (has_zookeeper || !translation.settings.is_empty()) {
        translation
            .settings
            .entry("kafka.partitions")
            .or_insert_with(|| "1".to_owned());
        if !translation.settings.contains_key("listen.kafka") {
            let default = Listener {
                name: "PLAINTEXT".to_owned(),
                host: String::new(),
                port: 9092,
            };
            translation.listen("listen.kafka", &default)?;
            // Bitnami's image advertises the container's own address.
            if !is_bitnami {
                (translation.settings)
                    .insert("listen.kafka_advertise", "localhost:9092".to_owned());
                translation.warnings.push("the broker advertises localhost:9092, which other containers cannot reach; for them, set KAFKA_ADVERTISED_LISTENERS".to_owned());
            }
        }
    }
    let has_own_directory = (environment.iter())
        .any(|(name, value)| name == "TIMBERLINE_STORAGE__DATA_DIR" && value != "/data");
    translation.report_remaining(has_own_directory);
    Ok(translation)
}

/// Whether Kubernetes set the variable for a service whose name starts with `kafka`.
fn is_service_link(name: &str, environment: &[(String, String)]) -> bool {
    let services = environment
        .iter()
        .filter_map(|(other, _)| other.strip_suffix("_SERVICE_HOST"));
    services
        .filter_map(|service| name.strip_prefix(service))
        .any(|rest| rest.starts_with("_SERVICE_") || rest.starts_with("_PORT"))
}

impl Translation {
    fn take(&mut self, setting: &str) -> Option<Variable> {
        self.remaining.remove(setting)
    }

    fn take_list(&mut self, setting: &str) -> Vec<String> {
        self.take(setting)
            .map(|variable| variable.items())
            .unwrap_or_default()
    }

    /// Validates the value here, so that an error names the variable that the user wrote.
    fn set(&mut self, key: &'static str, value: String, from: &Variable) -> Result<(), String> {
        let overrides = Overrides {
            set: vec![(key.to_owned(), value.clone())],
            ..Overrides::default()
        };
        if let Err(ConfigError::Value { message, .. }) = load(None, [], &overrides) {
            return Err(format!("{} (`{key}`): {message}", from.name));
        }
        self.settings.insert(key, value);
        Ok(())
    }

    /// Accepts Kafka's own authorizer if it allows everyone, which it does until there are ACLs.
    fn open_authorizer(&mut self) {
        const AUTHORIZERS: [&str; 3] = [
            "kafka.security.auth.SimpleAclAuthorizer",
            "kafka.security.authorizer.AclAuthorizer",
            "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        ];
        let value = |setting| self.remaining.get(setting).map(|variable| &*variable.value);
        let is_open = value("allow.everyone.if.no.acl.found")
            .is_some_and(|value| value.eq_ignore_ascii_case("true"));
        if is_open
            && value("authorizer.class.name").is_some_and(|class| AUTHORIZERS.contains(&class))
        {
            for setting in [
                "allow.everyone.if.no.acl.found",
                "authorizer.class.name",
                "super.users",
            ] {
                self.take(setting);
            }
            self.warnings.push("the authorizer allows everyone, so access control stays off and requests for ACLs fail; see access.mode".to_owned());
        }
    }

    fn reject_security(&self) -> Result<(), String> {
        let asks = |setting: &str, value: &str| match setting {
            // Checked for each listener, because the map often has unused entries.
            "listener.security.protocol.map" => false,
            _ if setting.ends_with(".protocol") && value.eq_ignore_ascii_case("PLAINTEXT") => false,
            _ if setting.ends_with(".protocol")
                && kafka_settings::is_security(&value.to_lowercase().replace('_', ".")) =>
            {
                true
            }
            "ssl.client.auth" => value != "none",
            "zookeeper.set.acl" => !value.eq_ignore_ascii_case("false"),
            "allow.everyone.if.no.acl.found" => !value.eq_ignore_ascii_case("true"),
            _ if setting.ends_with(".replicas") || setting.ends_with(".replication.factor") => {
                false
            }
            _ if setting.ends_with("opts") => {
                ["java.security.auth", "java.security.krb5", "javax.net.ssl"]
                    .iter()
                    .any(|option| value.contains(option))
            }
            _ => kafka_settings::is_security(setting),
        };
        let asking = self
            .remaining
            .iter()
            .filter(|(setting, variable)| asks(setting, &variable.value));
        let names: Vec<&str> = asking.map(|(_, variable)| variable.name.as_str()).collect();
        names
            .is_empty()
            .ok_or_else(|| format!("cannot apply {}. {SECURITY_ADVICE}", names.join(", ")))
    }

    fn equivalents(&mut self) -> Result<(), String> {
        for (setting, key, unit) in EQUIVALENTS {
            let Some(variable) = self.take(setting) else {
                continue;
            };
            let maximum = match *unit {
                "h" => TIME_MS_MAX / 3_600_000,
                "m" => TIME_MS_MAX / 60_000,
                "ms" => TIME_MS_MAX,
                _ => BYTES_MAX,
            };
            let value = match *unit {
                "" if setting.ends_with(".enable") => variable.value.to_lowercase(),
                "" => variable.value.clone(),
                _ if key.starts_with("log.retention_")
                    && !(0..=maximum).contains(&variable.number()?) =>
                {
                    "none".to_owned()
                }
                _ => {
                    let number = variable.number()?;
                    let nearest = match *setting {
                        "connections.max.idle.ms" if !(0..DAY_MS).contains(&number) => DAY_MS,
                        "transaction.max.timeout.ms" => number.min(7 * DAY_MS),
                        "message.max.bytes" => number.min(256 << 20),
                        "socket.request.max.bytes" => number.min(1 << 30),
                        "log.segment.bytes" if number > 0 => number.max(1 << 20),
                        _ => number.min(maximum),
                    };
                    if nearest != number {
                        self.warnings.push(format!(
                            "{} is outside the supported range; using {nearest}",
                            variable.name
                        ));
                    }
                    format!("{nearest}{unit}")
                }
            };
            self.set(key, value.clone(), &variable)?;
            if *setting == "message.max.bytes" {
                let limits = BrokerConfig::default().limits;
                for (key, default) in [
                    ("limits.message_bytes_max", limits.message_bytes_max),
                    (
                        "limits.decompressed_bytes_max",
                        limits.decompressed_bytes_max,
                    ),
                    (
                        "limits.stream_in_flight_bytes",
                        limits.stream_in_flight_bytes,
                    ),
                    (
                        "limits.partition_in_flight_bytes",
                        limits.partition_in_flight_bytes,
                    ),
                ] {
                    if variable.number()?.unsigned_abs() > default.0 {
                        self.set(key, value.clone(), &variable)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// There is no default cleanup policy, so this keeps the records that compaction would keep.
    fn cleanup_policy(&mut self) {
        let Some(policy) = self.take(CLEANUP_POLICY).map(|variable| variable.items()) else {
            return;
        };
        if policy.is_empty() {
            self.warnings
                .push("KAFKA_LOG_CLEANUP_POLICY is empty, which turns retention off".to_owned());
        } else if policy.iter().any(|policy| policy != "delete") {
            self.warnings.push("KAFKA_LOG_CLEANUP_POLICY does not enable compaction; set cleanup.policy on each topic".to_owned());
        }
        if !policy.iter().any(|policy| policy == "delete") {
            self.settings.extend(
                ["log.retention_time", "log.retention_bytes"].map(|key| (key, "none".to_owned())),
            );
        }
    }

    /// Converts the host and port settings that preceded listeners.
    fn legacy_listener(&mut self) -> Result<(), String> {
        if self.remaining.contains_key("advertised.listeners") {
            return Ok(());
        }
        let Some(host) = self.take("advertised.host.name") else {
            return Ok(());
        };
        let mut port = |setting, default: u16| match self.take(setting) {
            // Kubernetes and Docker's links set KAFKA_PORT to a URL.
            Some(port) if !port.value.contains("://") => (port.value.parse())
                .map_err(|_| format!("{}: `{}` is not a port", port.name, port.value)),
            _ => Ok(default),
        };
        let own = port("port", 9092)?;
        let public = format!("{}:{}", host.value, port("advertised.port", own)?);
        for (setting, address) in [
            ("listeners", format!(":{own}")),
            ("advertised.listeners", public),
        ] {
            let variable = Variable {
                name: host.name.clone(),
                value: format!("PLAINTEXT://{address}"),
            };
            self.remaining.entry(setting.to_owned()).or_insert(variable);
        }
        Ok(())
    }

    /// Translates the client listeners and returns the controller's.
    fn listeners(&mut self, is_bitnami: bool) -> Result<Option<Listener>, String> {
        let mut parse = |setting| {
            self.take(setting)
                .map_or(Ok(Vec::new()), |variable| variable.listeners())
        };
        let (mut all, advertised) = (parse("listeners")?, parse("advertised.listeners")?);
        for (variable, listeners) in [("LISTENERS", &all), ("ADVERTISED_LISTENERS", &advertised)] {
            for (index, Listener { name, .. }) in listeners.iter().enumerate() {
                if listeners[..index].iter().any(|other| other.name == *name) {
                    return Err(format!("KAFKA_{variable} has the name {name} twice"));
                }
            }
        }
        if all.is_empty() {
            // Confluent's image listens on the advertised ports. Bitnami's keeps Kafka's default.
            all.extend(advertised.iter().map(|listener| Listener {
                host: String::new(),
                port: match is_bitnami && advertised.len() == 1 && listener.name == "PLAINTEXT" {
                    true => 9092,
                    false => listener.port,
                },
                ..listener.clone()
            }));
        }
        let mut names = |setting| -> Vec<String> {
            self.take_list(setting)
                .iter()
                .map(|name| name.to_uppercase())
                .collect()
        };
        let protocols = names("listener.security.protocol.map");
        let (controllers, internal) = (
            names("controller.listener.names"),
            names("inter.broker.listener.name"),
        );
        let is_controller = |name: &String| {
            controllers.contains(name) || controllers.is_empty() && name == "CONTROLLER"
        };
        let default = all.is_empty().then(|| "PLAINTEXT".to_owned());
        for name in all
            .iter()
            .chain(&advertised)
            .map(|listener| &listener.name)
            .chain(&default)
            .chain(&internal)
            .chain(&controllers)
        {
            let entries = protocols.iter().filter_map(|entry| entry.split_once(':'));
            let mapped = entries
                .rev()
                .find_map(|(of, protocol)| (of.trim() == name).then_some(protocol.trim()));
            match mapped.unwrap_or(name) {
                "PLAINTEXT" => {}
                protocol @ ("SSL" | "SASL_SSL" | "SASL_PLAINTEXT") => {
                    return Err(format!(
                        "the listener {name} in KAFKA_LISTENERS uses {protocol}. {SECURITY_ADVICE}"
                    ));
                }
                _ if mapped.is_none() && is_controller(name) => {}
                _ => {
                    return Err(format!(
                        "KAFKA_LISTENER_SECURITY_PROTOCOL_MAP has no valid protocol for the listener {name}"
                    ));
                }
            }
        }
        if let Some(unknown) = advertised
            .iter()
            .find(|listener| all.iter().all(|other| other.name != listener.name))
        {
            return Err(format!(
                "KAFKA_ADVERTISED_LISTENERS names {}, which is not in KAFKA_LISTENERS",
                unknown.name
            ));
        }
        let (controller, mut clients): (Vec<_>, Vec<_>) = all
            .into_iter()
            .partition(|listener| is_controller(&listener.name));
        let keys = [
            ("listen.kafka", "listen.kafka_advertise"),
            ("listen.kafka_external", "listen.kafka_external_advertise"),
        ];
        // All brokers must use the same key for a listener.
        clients.sort_by_key(|listener| {
            (
                !internal.contains(&listener.name),
                listener.name != "PLAINTEXT",
                listener.name.clone(),
            )
        });
        let (mut named, mut named_public) = (Vec::new(), Vec::new());
        for (index, listener) in clients.iter().enumerate() {
            let public = advertised.iter().find(|other| other.name == listener.name);
            let public = Some(public.unwrap_or(listener)).filter(|public| public.port != 0);
            let public = public.map(Listener::address);
            if let Some((key, advertise_key)) = keys.get(index) {
                self.listen(key, listener)?;
                (self.settings).extend(public.map(|address| (*advertise_key, address)));
            } else {
                let name = &listener.name;
                named.push(format!("{name}://{}", self.bind_address(listener)?));
                named_public.extend(public.map(|address| format!("{name}://{address}")));
            }
        }
        for (key, entries) in [
            ("kafka.listeners", named),
            ("kafka.advertised_listeners", named_public),
        ] {
            (self.settings).extend((!entries.is_empty()).then(|| (key, entries.join(","))));
        }
        Ok(controller.into_iter().next())
    }

    fn listen(&mut self, key: &'static str, listener: &Listener) -> Result<(), String> {
        let address = self.bind_address(listener)?;
        self.settings.insert(key, address.to_string());
        Ok(())
    }

    /// Resolves a listener's address, and permits it if it is not loopback.
    fn bind_address(&mut self, listener: &Listener) -> Result<SocketAddr, String> {
        let found = listener.address().to_socket_addrs().ok();
        let address = found
            .and_then(|found| found.min_by_key(SocketAddr::is_ipv6))
            .ok_or_else(|| {
                format!(
                    "KAFKA_LISTENERS: cannot resolve the host `{}`",
                    listener.host
                )
            })?;
        if !address.ip().is_loopback() {
            self.settings.insert("listen.insecure", "true".to_owned());
        }
        Ok(address)
    }

    /// Translates the node ID, and turns a quorum of several controllers into seeds.
    fn cluster(&mut self, controller: Option<Listener>) -> Result<(), String> {
        let mut roles = self.take_list("process.roles");
        roles.sort();
        if !roles.is_empty() && roles != ["broker", "controller"] {
            return Err("KAFKA_PROCESS_ROLES must be `broker,controller`: there are no dedicated controllers. Remove them, and list the brokers in KAFKA_CONTROLLER_QUORUM_VOTERS".to_owned());
        }
        let mut voters = self.take_list("controller.quorum.voters");
        if voters.is_empty() {
            voters = self.take_list("controller.quorum.bootstrap.servers");
            if let [only] = &voters[..] {
                self.warnings.push(format!("KAFKA_CONTROLLER_QUORUM_BOOTSTRAP_SERVERS lists only {only}, so this broker forms a cluster of its own; for several brokers, list them all"));
            }
        }
        let voters: Vec<(&str, &str)> = voters
            .iter()
            .map(|voter| voter.split_once('@').unwrap_or(("", voter)))
            .collect();
        let node = self
            .take("node.id")
            .or(self.take("broker.id"))
            .filter(|node| node.value != "-1");
        if let Some(node) = &node {
            let is_zero_based = node.number()? == 0 || voters.iter().any(|(id, _)| *id == "0");
            if is_zero_based && voters.len() > 1 && voters.iter().any(|(id, _)| id.is_empty()) {
                return Err(format!("{}: number the nodes from 1", node.name));
            }
            let id = node.number()?.saturating_add(is_zero_based.into());
            self.set("broker.id", id.to_string(), node)?;
            if is_zero_based {
                self.warnings.push(format!(
                    "broker IDs start at 1, so {}={} is broker {id}",
                    node.name, node.value
                ));
            }
        }
        if let ([(id, address)], None) = (&voters[..], &node)
            && !id.is_empty()
        {
            self.warnings.push(format!("KAFKA_CONTROLLER_QUORUM_VOTERS lists only {address} and KAFKA_NODE_ID is not set, so this broker forms a cluster of its own; for several brokers, list them all"));
        }
        let is_other =
            |id: &str| !id.is_empty() && node.as_ref().is_some_and(|node| node.value != id);
        if !voters.is_empty() && voters.iter().all(|(id, _)| is_other(id)) {
            return Err("KAFKA_CONTROLLER_QUORUM_VOTERS does not include KAFKA_NODE_ID".to_owned());
        }
        let needs_peers = |(setting, variable): (&String, &Variable)| {
            setting.ends_with(".replication.factor")
                && variable.number().is_ok_and(|count| count > 1)
        };
        if voters.is_empty()
            && self.remaining.contains_key("zookeeper.connect")
            && self.remaining.iter().any(needs_peers)
        {
            return Err("KAFKA_ZOOKEEPER_CONNECT cannot form a cluster; list the brokers in KAFKA_CONTROLLER_QUORUM_VOTERS".to_owned());
        }
        let lacks_voters = voters.is_empty() && (!roles.is_empty() || controller.is_some());
        if lacks_voters || voters.len() <= 1 && self.remaining.iter().any(needs_peers) {
            self.warnings.push("KAFKA_CONTROLLER_QUORUM_VOTERS lists no other broker; unless cluster.seeds does, this broker forms a cluster of its own".to_owned());
        }
        if voters.len() > 1 {
            let controller = controller
                .ok_or("KAFKA_LISTENERS has no controller listener, which a cluster needs; set it, or Bitnami's KAFKA_CFG_LISTENERS, to a list such as PLAINTEXT://:9092,CONTROLLER://:9093")?;
            self.listen("listen.peer", &controller)?;
            let seeds: Vec<&str> = voters.iter().map(|(_, address)| *address).collect();
            self.settings.insert("cluster.seeds", seeds.join(","));
            let own = node.and_then(|node| voters.iter().find(|(id, _)| *id == node.value));
            self.settings
                .extend(own.map(|(_, address)| ("listen.peer_advertise", (*address).to_owned())));
        }
        Ok(())
    }

    fn report_remaining(&mut self, has_own_directory: bool) {
        const DATA: &str = "records are stored in storage.data_dir, which is /data in the image; mount the volume there";
        const ZOOKEEPER: &str =
            "brokers form one cluster only with KAFKA_CONTROLLER_QUORUM_VOTERS or cluster.seeds";
        const TOPICS: &str = "create the topics with a client or `timberline topic create`";
        for path in ["/var/lib/kafka", "/bitnami", "/kafka"] {
            if !self.settings.is_empty()
                && !has_own_directory
                && std::path::Path::new(path).exists()
            {
                self.warnings
                    .push(format!("{path} is not used by default: {DATA}"));
            }
        }
        for (setting, consequence) in [
            ("log.dirs", DATA),
            ("log.dir", DATA),
            ("zookeeper.connect", ZOOKEEPER),
            ("create.topics", TOPICS),
        ] {
            if let Some(Variable { name, .. }) = self.take(setting) {
                self.warnings
                    .push(format!("{name} has no effect: {consequence}"));
            }
        }
        let names: Vec<String> = std::mem::take(&mut self.remaining)
            .into_values()
            .map(|variable| variable.name)
            .collect();
        if !names.is_empty() {
            self.warnings.push(format!(
                "these variables have no effect: {}",
                names.join(", ")
            ));
        }
    }
}

impl Variable {
    fn number(&self) -> Result<i64, String> {
        self.value
            .parse()
            .map_err(|_| format!("{}: `{}` is not an integer", self.name, self.value))
    }

    fn items(&self) -> Vec<String> {
        self.value
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .map(str::to_owned)
            .collect()
    }

    fn listeners(&self) -> Result<Vec<Listener>, String> {
        let parse = |item: &String| {
            Listener::parse(item)
                .ok_or_else(|| format!("{}: `{item}` is not NAME://HOST:PORT", self.name))
        };
        self.items().iter().map(parse).collect()
    }
}

impl Listener {
    fn parse(text: &str) -> Option<Listener> {
        let (name, address) = text.split_once("://")?;
        // Other characters come from a placeholder that nothing has replaced.
        let is_legal = |char: char| char.is_alphanumeric() || ".-_:[]%".contains(char);
        let (host, port) = address.rsplit_once(':')?;
        host.chars().all(is_legal).then_some(Listener {
            name: name.to_uppercase(),
            host: host.to_owned(),
            port: port.parse().ok()?,
        })
    }

    fn address(&self) -> String {
        let host = if self.host.is_empty() {
            "0.0.0.0"
        } else {
            &self.host
        };
        format!("{host}:{}", self.port)
    }
}

#[cfg(test)]
#[path = "kafka_environment_tests.rs"]
mod tests;
