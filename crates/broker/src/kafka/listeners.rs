//! Opens the Kafka listeners, and selects the addresses that the clients of each are given.

use std::net::SocketAddr;
use std::sync::Arc;

use timberline_service::{
    Descriptors, Error, Lifecycle, Listener, Metrics, OwnHost, WarningSubject, listener_tls,
};
use timberline_state::metadata::table::KafkaAddresses;
use timberline_tls::{BrokerTls, Purpose};

use crate::config::BrokerConfig;

/// Size of a request's length prefix. Receiving it completes the listener's handshake.
pub(super) const LENGTH_PREFIX_BYTES: usize = 4;

/// The listener a client connected to, which determines the addresses advertised to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ListenerName {
    Main,
    External,
    /// The position in `kafka.listeners`, and the name.
    Named(usize, Arc<str>),
}

impl ListenerName {
    /// A broker's advertised address for this listener, or else for its main listener.
    pub(super) fn address<'a>(&self, of: &'a KafkaAddresses) -> &'a str {
        match self {
            ListenerName::External if !of.external.is_empty() => &of.external,
            ListenerName::Named(_, name) => of.named.get(&**name).unwrap_or(&of.main),
            _ => &of.main,
        }
    }

    /// The configuration keys of the address and of the advertised address.
    pub(super) fn keys(&self) -> (&'static str, &'static str) {
        match self {
            ListenerName::Main => ("listen.kafka", "listen.kafka_advertise"),
            ListenerName::External => ("listen.kafka_external", "listen.kafka_external_advertise"),
            ListenerName::Named(..) => ("kafka.listeners", "kafka.advertised_listeners"),
        }
    }

    /// The background task that accepts the connections.
    pub(super) fn task(&self) -> &'static str {
        match self {
            ListenerName::Main => "kafka-listener",
            ListenerName::External => "kafka-external-listener",
            ListenerName::Named(..) => "kafka-named-listeners",
        }
    }
}

/// The open listeners and their advertised addresses.
pub(crate) struct OpenListeners {
    pub(crate) open: Vec<(ListenerName, Listener, SocketAddr)>,
    pub(crate) advertised: KafkaAddresses,
}

/// Each configured listener with its address and its configured advertised address.
fn configured(config: &BrokerConfig) -> Vec<(ListenerName, SocketAddr, &str)> {
    let listen = &config.listen;
    let main = (listen.kafka.0).map(|at| (ListenerName::Main, at, &*listen.kafka_advertise));
    let external = (listen.kafka_external.0).map(|at| {
        (
            ListenerName::External,
            at,
            &*listen.kafka_external_advertise,
        )
    });
    let named = config.kafka.named_listeners().enumerate();
    let named = named.map(|(index, (name, at, advertise))| {
        (ListenerName::Named(index, Arc::from(name)), at, advertise)
    });
    main.into_iter().chain(external).chain(named).collect()
}

/// Opens the listeners.
///
/// # Errors
/// [`Error::Listen`]. Failing to bind the default address is only a warning, so that a second
/// broker on a host can start without configuring Kafka.
pub(crate) async fn open(
    config: &BrokerConfig,
    tls: &Option<Arc<BrokerTls>>,
    metrics: &Metrics,
    lifecycle: &Arc<Lifecycle>,
    own_host: OwnHost,
) -> Result<OpenListeners, Error> {
    let listen = &config.listen;
    let (mut open, mut addresses) = (Vec::new(), KafkaAddresses::default());
    for (name, address, advertise) in configured(config) {
        let opened = Listener::open(
            (address, name.keys().0),
            listen.kafka_connections_max,
            listen.handshake_timeout.duration(),
            metrics.connections("kafka"),
            lifecycle,
        );
        let (listener, bound) = match opened.await {
            Ok(opened) => opened,
            Err(error)
                if name == ListenerName::Main
                    && listen.kafka == BrokerConfig::default().listen.kafka =>
            {
                let warning = format!(
                    "Kafka clients are not served: {error}; free the address and restart, or set listen.kafka to another one or to \"none\""
                );
                (lifecycle.warnings).set(WarningSubject::KafkaListener, Some(warning));
                continue;
            }
            Err(error) => return Err(error),
        };
        let listener = listener
            .with_address_max(listen.address_connections_max)
            .with_descriptors_below(Descriptors::of_process().for_clients())
            .with_first_bytes(LENGTH_PREFIX_BYTES)
            .with_tls(listener_tls(tls, Purpose::Kafka, config.tls.kafka));
        let advertised = match &name {
            ListenerName::Main => &mut addresses.main,
            ListenerName::External => &mut addresses.external,
            ListenerName::Named(_, name) => addresses.named.entry(name.to_string()).or_default(),
        };
        *advertised = own_host.advertised(advertise, bound);
        open.push((name, listener, bound));
    }
    Ok(OpenListeners {
        open,
        advertised: addresses,
    })
}
