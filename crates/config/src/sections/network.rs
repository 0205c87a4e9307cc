//! Listeners, and the Kafka protocol.

use std::net::{Ipv4Addr, SocketAddr};

use super::{DAY, GIB, MIB, SECOND, TIB};
use crate::schema::section;
use crate::setting::{AvroEncoding, Maybe, NamedAddresses};
use crate::units::{ByteSize, Span};

const fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

section! {
    /// Addresses to listen on.
    ListenSection {
        /// The gRPC listener for clients. Port 0 selects a free port.
        grpc: SocketAddr = loopback(7071);
        /// HOST:PORT advertised to gRPC clients. Empty: the listener's address or, for 0.0.0.0, the
        /// local address used to reach the seeds.
        grpc_advertise: String = String::new();
        /// The listener for other brokers. Port 0 selects a free port.
        peer: SocketAddr = loopback(7072);
        /// HOST:PORT advertised to other brokers. Empty: the listener's address or, for 0.0.0.0,
        /// the local address used to reach the seeds.
        peer_advertise: String = String::new();
        /// HTTP listener for probes, metrics and the console.
        http: SocketAddr = loopback(7073);
        /// HOST:PORT advertised to HTTP clients. Empty: the listener's address or, for 0.0.0.0, the
        /// local address used to reach the seeds.
        http_advertise: String = String::new();
        /// The Kafka listener. Port 0 selects a free port. "none": disabled. If the default address
        /// is in use, the broker starts without this listener.
        kafka: Maybe<SocketAddr> = Maybe(Some(loopback(9092)));
        /// HOST:PORT advertised to Kafka clients. Empty: the listener's address or, for 0.0.0.0,
        /// the local address used to reach the seeds.
        kafka_advertise: String = String::new();
        /// A second Kafka listener for clients that use different addresses, for example from
        /// outside a container network. "none": disabled.
        kafka_external: Maybe<SocketAddr> = Maybe(None);
        /// HOST:PORT advertised to clients of the second Kafka listener. Empty: the listener's
        /// address or, for 0.0.0.0, the local address used to reach the seeds.
        kafka_external_advertise: String = String::new();
        /// Allows non-loopback listeners that require neither a client certificate nor
        /// authentication over TLS. Anyone who reaches the port may be able to read and write.
        insecure: bool = false;
        /// Maximum number of gRPC connections. New connections wait in the listen queue at this
        /// limit, or when the process is low on file descriptors.
        connections_max: usize = 4096, 1 => 1_000_000;
        /// Maximum number of connections per Kafka listener.
        kafka_connections_max: usize = 10_000, 1 => 1_000_000;
        /// Maximum number of HTTP connections. A new one replaces the one that has been idle longest.
        http_connections_max: usize = 256, 1 => 100_000;
        /// Maximum number of client connections per IP address and listener. 0: no separate limit.
        address_connections_max: usize = 0, 0 => 1_000_000;
        /// A connection that does not complete its HTTP/2 preface within this time is closed.
        handshake_timeout: Span = Span(10 * SECOND), Span(100) => Span(600 * SECOND);
    }
}

section! {
    /// The Kafka protocol.
    KafkaSection {
        /// Listeners in addition to `listen.kafka` and `listen.kafka_external`, as NAME://IP:PORT.
        /// A client gets each broker's address for the listener of the same name.
        listeners: NamedAddresses = NamedAddresses::default();
        /// What the listeners of `kafka.listeners` advertise, as NAME://HOST:PORT. The default is a
        /// listener's address or, for 0.0.0.0, the local address used to reach the seeds.
        advertised_listeners: NamedAddresses = NamedAddresses::default();
        /// Address of the schema registry's REST API, conventionally on port 8081. It has the TLS
        /// mode and the connection limit of the Kafka listeners.
        registry_listen: Maybe<SocketAddr> = Maybe(None);
        /// Address of the HTTP API for records and queues, conventionally on port 8082. It has the
        /// TLS mode and the connection limit of the Kafka listeners.
        rest_listen: Maybe<SocketAddr> = Maybe(None);
        /// JSON encoding of Avro records in HTTP requests without `avro_encoding`. Clients of
        /// Confluent's REST Proxy need `standard`. `none`: as `text`, but reject ambiguous values.
        rest_avro_encoding: Maybe<AvroEncoding> = Maybe(None);
        /// Create a missing topic when a client requests it and allows automatic creation.
        auto_create_topics: bool = true;
        /// Number of partitions of a topic that a Kafka client creates automatically or without a
        /// count. `timberline topic create` takes `--partitions` instead.
        partitions: i32 = 3, 1 => 20_000;
        /// How long a group's first rebalance waits for more members after the latest join.
        first_rebalance_delay: Span = Span(500), Span(0) => Span(60 * SECOND);
        /// Respond to a transaction commit or abort only after its markers are written, so that
        /// committed records are readable. `false`: respond as soon as the outcome is decided, as
        /// Kafka does.
        wait_for_markers: bool = true;
        /// Maximum request size.
        request_bytes_max: ByteSize = ByteSize(100 * MIB), ByteSize(MIB) => ByteSize(GIB);
        /// Maximum total size of large requests being received on all connections. Further requests
        /// wait.
        receive_bytes: ByteSize = ByteSize(256 * MIB), ByteSize(MIB) => ByteSize(TIB);
        /// A client that stops sending or reading in the middle of a message for this long is
        /// disconnected.
        stall_timeout: Span = Span(30 * SECOND), Span(100) => Span(600 * SECOND);
        /// A connection without a request for this long is closed.
        idle_timeout: Span = Span(600 * SECOND), Span(SECOND) => Span(DAY);
    }
}

impl KafkaSection {
    /// The name, the address and the configured advertised address of each of `kafka.listeners`.
    /// [`crate::load`] rejects the entries that this omits.
    pub fn named_listeners(&self) -> impl Iterator<Item = (&str, SocketAddr, &str)> {
        self.listeners.iter().filter_map(|(name, address)| {
            let advertised = self.advertised_listeners.get(name).unwrap_or_default();
            Some((name, address.parse().ok()?, advertised))
        })
    }
}
