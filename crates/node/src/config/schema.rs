//! The keys: one declaration gives the type, its default, its range and its documentation.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use timberline_state::metadata::table::FEATURE_LEVEL_MAX;

use super::setting::{
    AccessMode, HostNames, HostPorts, LogFormat, Maybe, Setting, TlsUse, UserNames,
};
use super::units::{ByteSize, Span};

/// What the reference, `explain` and the error messages know about one key.
#[derive(Clone, Debug)]
pub struct Key {
    /// Section, e.g. `listen`.
    pub section: &'static str,
    /// Name within the section, e.g. `grpc`.
    pub name: &'static str,
    /// Kind of value.
    pub kind: &'static str,
    /// The default as it would stand in the file.
    pub default: String,
    /// Smallest and largest value allowed, as text.
    pub range: Option<(String, String)>,
    /// What it does.
    pub documentation: String,
}

impl Key {
    /// `section.name`.
    pub fn path(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }

    /// The environment variable that sets it.
    pub fn environment(&self) -> String {
        format!(
            "TIMBERLINE_{}__{}",
            self.section.to_uppercase(),
            self.name.to_uppercase()
        )
    }
}

/// Why a value was not taken.
#[derive(Debug)]
pub(super) enum SetError {
    UnknownKey,
    Value(String),
}

fn check_range<T: Setting + PartialOrd>(value: &T, low: &T, high: &T) -> Result<(), String> {
    if value < low || value > high {
        return Err(format!(
            "{} is out of range; the allowed range is {} to {}",
            value.to_toml(),
            low.to_toml(),
            high.to_toml()
        ));
    }
    Ok(())
}

macro_rules! sections {
    ($(
        $(#[doc = $section_doc:literal])+
        $section:ident : $section_type:ident {
            $( $(#[doc = $doc:literal])+ $key:ident : $ty:ty = $default:expr $(, $low:expr => $high:expr)? ; )*
        }
    )*) => {
        $(
            $(#[doc = $section_doc])+
            #[derive(Clone, Debug, PartialEq)]
            pub struct $section_type { $( $(#[doc = $doc])+ pub $key: $ty, )* }

            impl Default for $section_type {
                fn default() -> Self { $section_type { $( $key: $default, )* } }
            }

            impl $section_type {
                fn set(&mut self, key: &str, value: &toml::Value) -> Result<(), SetError> {
                    match key {
                        $( stringify!($key) => {
                            let value = <$ty as Setting>::from_toml(value).map_err(SetError::Value)?;
                            $( check_range::<$ty>(&value, &$low, &$high).map_err(SetError::Value)?; )?
                            self.$key = value;
                            Ok(())
                        } )*
                        _ => Err(SetError::UnknownKey),
                    }
                }
            }
        )*

        /// Everything a broker can be told. Made by [`super::load`]; `Default` is what no configuration means.
        #[derive(Clone, Debug, Default, PartialEq)]
        pub struct BrokerConfig { $( $(#[doc = $section_doc])+ pub $section: $section_type, )* }

        #[allow(clippy::vec_init_then_push, reason = "the macro generates one push per key")]
        impl BrokerConfig {
            /// Every key as `section.name` with its value as it would stand in the file, in the order of [`keys`].
            pub fn values(&self) -> Vec<(String, String)> {
                let mut values = Vec::new();
                $( $( values.push((
                    concat!(stringify!($section), ".", stringify!($key)).to_owned(),
                    Setting::to_toml(&self.$section.$key),
                )); )* )*
                values
            }

            pub(super) fn set(&mut self, section: &str, key: &str, value: &toml::Value) -> Result<(), SetError> {
                match section {
                    $( stringify!($section) => self.$section.set(key, value), )*
                    _ => Err(SetError::UnknownKey),
                }
            }
        }

        /// Every section with what it is about, in the order of the reference.
        pub(super) fn sections() -> Vec<(&'static str, String)> {
            vec![ $( (stringify!($section), [$($section_doc),+].join("\n").trim().to_owned()), )* ]
        }

        /// Every key, in the order of the reference.
        #[allow(clippy::vec_init_then_push, reason = "the macro generates one push per key")]
        pub fn keys() -> Vec<Key> {
            let defaults = BrokerConfig::default();
            let mut keys = Vec::new();
            $( $( keys.push(Key {
                section: stringify!($section),
                name: stringify!($key),
                kind: <$ty as Setting>::TYPE,
                default: Setting::to_toml(&defaults.$section.$key),
                range: None $( .or(Some(($low.to_toml(), $high.to_toml()))) )?,
                documentation: [$($doc),+].map(str::trim).join(" "),
            }); )* )*
            keys
        }
    };
}

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;
const SECOND: u64 = 1_000;
const DAY: u64 = 86_400_000;
/// A hundred years: longer than any retention that is meant.
const CENTURY: u64 = 36_500 * DAY;

const fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

sections! {
    /// Who this broker is.
    broker: BrokerSection {
        /// Number of this broker, unique in the cluster and the same for the life of its data directory.
        id: i32 = 1, 1 => i32::MAX;
        /// Failure domain this broker stands in, for example a zone. Empty: none.
        rack: String = String::new();
        /// Threads that own the partitions' write side. 0: one for each core.
        shards: usize = 0, 0 => 256;
    }

    /// Encryption. Certificates and keys are PEM files, and are read again when they change. A listener that takes both kinds of connections serves old and new clients while they move.
    tls: TlsSection {
        /// Certificate of this broker, with those between it and its CA. It must be valid for the names and addresses that the broker advertises.
        certificate_file: Maybe<PathBuf> = Maybe(None);
        /// The certificate's key. Others on the host must not be able to read it.
        key_file: Maybe<PathBuf> = Maybe(None);
        /// CAs whose certificates are trusted: those of other brokers, and those of clients.
        ca_file: Maybe<PathBuf> = Maybe(None);
        /// Whether clients that come by TLS must show a certificate of `tls.ca_file`.
        client_certificates: bool = true;
        /// Connections to `listen.grpc`. optional and preferred take both kinds.
        grpc: TlsUse = TlsUse::Off;
        /// Connections to `listen.kafka` and `listen.kafka_external`.
        kafka: TlsUse = TlsUse::Off;
        /// Connections to `listen.http`. Probes and scrapes need the certificate, too, if clients must show one.
        http: TlsUse = TlsUse::Off;
        /// Connections between brokers, which both show their certificates. With preferred and required this broker connects to others by TLS. Go through optional and preferred, each on all brokers, before required.
        peer: TlsUse = TlsUse::Off;
    }

    /// Who may do what.
    access: AccessSection {
        /// off: everybody who reaches a listener may do everything. log: likewise, and what would be refused is logged. enforce: callers log in, and may do what a rule allows.
        mode: AccessMode = AccessMode::Off;
        /// Users who may do everything. Who shows a certificate is called by its common name.
        super_users: UserNames = UserNames::default();
        /// Whether `/metrics` is served without a login, as probes always are. The pages below it name topics and are not.
        open_metrics: bool = true;
        /// Whether `/metrics` names consumer groups to callers who have not logged in, or may not see the cluster. none: no, but in a cluster that a version without this key founded.
        open_groups: Maybe<bool> = Maybe(None);
        /// Users who may read `/metrics` and the pages below it without a rule: Prometheus, by its certificate for example.
        metrics_users: UserNames = UserNames::default();
        /// Public keys (JWKS) of who signs tokens that clients log in with. It is read again when it changes. Needs token_issuer and token_audience.
        token_keys_file: Maybe<PathBuf> = Maybe(None);
        /// Who must have made a token: its claim `iss`.
        token_issuer: String = String::new();
        /// For whom it must be: what has to be in its claim `aud`.
        token_audience: String = String::new();
        /// File for the audit trail: logins, refusals and changes, a JSON object a line. none: refusals are in the log only.
        audit_file: Maybe<PathBuf> = Maybe(None);
    }

    /// The data directory and its journal.
    storage: StorageSection {
        /// Where everything is kept. Created if missing; one process at a time may use it.
        data_dir: PathBuf = PathBuf::from("./timberline-data");
        /// Size of the prewritten journal that small appends of all partitions share.
        journal_bytes: ByteSize = ByteSize(128 * MIB), ByteSize(MIB) => ByteSize(16 * GIB);
        /// A file with at least this much new data in one cycle is synced directly instead of through the journal.
        direct_sync_bytes: ByteSize = ByteSize(256 * KIB), ByteSize(4 * KIB) => ByteSize(GIB);
        /// A checkpoint is due after this many new bytes; recovery reads at most about as many.
        checkpoint_bytes: ByteSize = ByteSize(256 * MIB), ByteSize(MIB) => ByteSize(TIB);
        /// Segment files held open, and so mapped, at a time. A Linux host allows about 65,000 maps for each process.
        open_files_max: usize = 8000, 16 => 60_000;
        /// While several records arrive at a time, the journal is synced once in this time, at most: that costs them up to as much and saves processor time for each. A record that arrives alone does not wait. 0ms: as often as the disk can.
        sync_interval: Span = Span(1), Span(0) => Span(SECOND);
        /// Threads that sync files with much new data, side by side.
        sync_threads: usize = 8, 1 => 256;
        /// Of a segment that a follower writes and nobody reads here, the newest so many bytes stay in the page cache. That saves processor time, and leaves the cache to leaders. More than segment.bytes: all stay.
        follower_cache_bytes: ByteSize = ByteSize(MIB), ByteSize(64 * KIB) => ByteSize(TIB);
        /// Deleted segments that wait, for five minutes at most, to become new segments of their topic. None wait while the disk has less than this free. Those that are not needed are freed in small steps. 0: segments are deleted at once.
        pool_bytes: ByteSize = ByteSize(4 * GIB), ByteSize(0) => ByteSize(TIB);
    }

    /// The cluster and how its brokers watch each other.
    cluster: ClusterSection {
        /// Peer listeners of the brokers that found the cluster, or through which this one joins it; the same list for all of them. Empty: found a cluster of one broker.
        seeds: HostPorts = HostPorts::default();
        /// A leader that was silent for this long is replaced.
        election_timeout: Span = Span(300), Span(50) => Span(60 * SECOND);
        /// How often a leader says that it is there. Must be shorter than election_timeout; a third of it is right.
        heartbeat_interval: Span = Span(100), Span(10) => Span(20 * SECOND);
        /// The replicas of a broker that was gone for this long are rebuilt on others.
        replacement_after: Span = Span(300 * SECOND), Span(SECOND) => Span(CENTURY);
        /// Bytes that this broker sends each second, at most, to build replicas elsewhere.
        transfer_rate: ByteSize = ByteSize(80 * MIB), ByteSize(64 * KIB) => ByteSize(TIB);
        /// The feature level of a new cluster: a lower one lets older brokers join it. It has no effect on a cluster that exists.
        founding_level: u32 = FEATURE_LEVEL_MAX, 1 => FEATURE_LEVEL_MAX;
    }

    /// Addresses to listen on.
    listen: ListenSection {
        /// The clients' gRPC listener. Port 0: one that is free.
        grpc: SocketAddr = loopback(7071);
        /// HOST:PORT that clients are told to use for gRPC. Empty: the address listened on; where that is 0.0.0.0, the one by which this host reaches the seeds.
        grpc_advertise: String = String::new();
        /// The listener for other brokers. Port 0: one that is free.
        peer: SocketAddr = loopback(7072);
        /// HOST:PORT that other brokers are told to use. Empty: the address listened on; where that is 0.0.0.0, the one by which this host reaches the seeds.
        peer_advertise: String = String::new();
        /// HTTP listener for probes, metrics and the console.
        http: SocketAddr = loopback(7073);
        /// HOST:PORT that clients are told to use for HTTP. Empty: the address listened on; where that is 0.0.0.0, the one by which this host reaches the seeds.
        http_advertise: String = String::new();
        /// The listener for Kafka's protocol. Port 0: one that is free. "none": there is none. Where the default address is in use the broker starts without it.
        kafka: Maybe<SocketAddr> = Maybe(Some(loopback(9092)));
        /// HOST:PORT that Kafka's clients are told to use. Empty: the address listened on; where that is 0.0.0.0, the one by which this host reaches the seeds.
        kafka_advertise: String = String::new();
        /// A second listener for Kafka's protocol, for clients that reach the brokers by other addresses, for example from outside of a container network. "none": there is none.
        kafka_external: Maybe<SocketAddr> = Maybe(None);
        /// HOST:PORT that clients of the second listener are told to use. Empty: the address listened on; where that is 0.0.0.0, the one by which this host reaches the seeds.
        kafka_external_advertise: String = String::new();
        /// Allows listeners that are not loopback although they admit clients without a certificate: everybody who reaches the port may read and write.
        insecure: bool = false;
        /// gRPC connections at a time; more wait in the listener's queue. So do those that would take the last open files of the process.
        connections_max: usize = 4096, 1 => 1_000_000;
        /// Connections by Kafka's protocol at a time, for each of its listeners.
        kafka_connections_max: usize = 10_000, 1 => 1_000_000;
        /// HTTP connections at a time.
        http_connections_max: usize = 256, 1 => 100_000;
        /// Connections of clients from one address at a time, for each listener. 0: as many as the listener takes.
        address_connections_max: usize = 0, 0 => 1_000_000;
        /// A connection that has not finished its HTTP/2 preface by then is closed.
        handshake_timeout: Span = Span(10 * SECOND), Span(100) => Span(600 * SECOND);
    }

    /// Bounds on what clients may ask for and on memory.
    limits: LimitsSection {
        /// Largest value that a topic's max.message.bytes may have; requests are received up to a little more.
        message_bytes_max: ByteSize = ByteSize(16 * MIB), ByteSize(KIB) => ByteSize(256 * MIB);
        /// Largest size of a batch after decompression.
        decompressed_bytes_max: ByteSize = ByteSize(64 * MIB), ByteSize(KIB) => ByteSize(GIB);
        /// Unacknowledged bytes on one produce stream before it is not read any further.
        stream_in_flight_bytes: ByteSize = ByteSize(32 * MIB), ByteSize(MIB) => ByteSize(4 * GIB);
        /// Unacknowledged batches on one produce stream before it is not read any further.
        stream_in_flight_batches: usize = 8192, 1 => 1_000_000;
        /// Unacknowledged bytes of one partition before further batches are refused with OVERLOADED.
        partition_in_flight_bytes: ByteSize = ByteSize(128 * MIB), ByteSize(MIB) => ByteSize(16 * GIB);
        /// Unacknowledged bytes of the whole broker before further batches are refused with OVERLOADED.
        broker_in_flight_bytes: ByteSize = ByteSize(512 * MIB), ByteSize(MIB) => ByteSize(TIB);
        /// Most bytes of batches in one message of a fetch stream.
        fetch_message_bytes: ByteSize = ByteSize(MIB), ByteSize(4 * KIB) => ByteSize(64 * MIB);
        /// Partitions assigned to one fetch stream at a time.
        fetch_assignments_max: usize = 20_000, 1 => 1_000_000;
        /// Partitions of one topic.
        topic_partitions_max: usize = 20_000, 1 => 1_000_000;
        /// Partitions of the whole cluster.
        partitions_max: usize = 100_000, 1 => 1_000_000;
        /// Streams that one connection may have open.
        connection_streams_max: u32 = 1024, 1 => 65_536;
        /// HTTP/2 receive window of a stream; bytes a peer may have under way unread.
        stream_window: ByteSize = ByteSize(4 * MIB), ByteSize(64 * KIB) => ByteSize(GIB);
        /// HTTP/2 receive window of a connection.
        connection_window: ByteSize = ByteSize(8 * MIB), ByteSize(64 * KIB) => ByteSize(GIB);
    }

    /// What a topic gets when it does not say otherwise.
    log: LogSection {
        /// Default of retention.ms: segments whose newest record is older are deleted. "none": kept for ever.
        retention_time: Maybe<Span> = Maybe(Some(Span(7 * DAY))), Maybe(Some(Span(1))) => Maybe(Some(Span(CENTURY)));
        /// Default of retention.bytes, for each partition. "none": unlimited.
        retention_bytes: Maybe<ByteSize> = Maybe(None), Maybe(Some(ByteSize(1))) => Maybe(Some(ByteSize(1 << 60)));
        /// Default of segment.bytes: a segment file is closed when it would grow beyond.
        segment_bytes: ByteSize = ByteSize(256 * MIB), ByteSize(MIB) => ByteSize(2 * GIB - 1);
        /// Default of segment.ms: a segment older than this is closed even if it is not full.
        segment_time: Span = Span(7 * DAY), Span(1) => Span(CENTURY);
        /// Default of max.message.bytes: the largest batch, as it is sent.
        max_message_bytes: ByteSize = ByteSize(1_048_588), ByteSize(64) => ByteSize(256 * MIB);
        /// A producer that wrote nothing for this long is forgotten.
        producer_expiry: Span = Span(DAY), Span(SECOND) => Span(CENTURY);
        /// How often retention and age are looked at.
        housekeeping_interval: Span = Span(30 * SECOND), Span(100) => Span(DAY);
        /// Commands in the metadata log before a full image replaces them.
        metadata_image_commands: u64 = 20_000, 16 => 10_000_000;
    }

    /// Compaction of topics whose `cleanup.policy` has `compact`.
    compaction: CompactionSection {
        /// Memory for keys while partitions are compacted, 25 bytes for each; the threads share it. More keys take more passes.
        memory: ByteSize = ByteSize(128 * MIB), ByteSize(KIB) => ByteSize(64 * GIB);
        /// Most bytes a second that compaction reads and writes, all together.
        rate: ByteSize = ByteSize(64 * MIB), ByteSize(MIB) => ByteSize(TIB);
        /// Partitions that are compacted at a time.
        threads: usize = 1, 1 => 64;
    }

    /// Consumer groups.
    groups: GroupsSection {
        /// How long a member may be silent that does not ask for another session timeout.
        session_timeout: Span = Span(10 * SECOND), Span(500) => Span(1800 * SECOND);
        /// How long a member may take to release partitions, if it does not ask for another rebalance timeout.
        rebalance_timeout: Span = Span(60 * SECOND), Span(SECOND) => Span(3600 * SECOND);
        /// How long an application may go without a poll, if its member does not ask for another interval.
        max_poll_interval: Span = Span(300 * SECOND), Span(SECOND) => Span(DAY);
        /// Committed offsets are kept for this long after their group has lost its last member.
        offsets_retention: Span = Span(7 * DAY), Span(SECOND) => Span(CENTURY);
        /// Members of one group.
        members_max: usize = 10_000, 1 => 100_000;
        /// Groups of one coordinator; a sixteenth of all groups.
        groups_max: usize = 100_000, 1 => 10_000_000;
    }

    /// Transactions.
    transactions: TransactionsSection {
        /// The longest time-out that a producer may ask for; readers of committed records wait for it when it dies. Flink asks for an hour.
        max_timeout: Span = Span(900 * SECOND), Span(SECOND) => Span(7 * DAY);
        /// Transactional ids that nobody has used for so long are forgotten.
        ids_retention: Span = Span(7 * DAY), Span(SECOND) => Span(CENTURY);
    }

    /// What scrapes of the HTTP listener show.
    metrics: MetricsSection {
        /// Consumer groups that have series of their own, for each broker that coordinates some; those with members first, then those that had some last.
        groups_max: usize = 200, 0 => 100_000;
        /// Committed offsets of groups, one for each partition, of which lag is looked up, for each broker. Groups that would go beyond have no series.
        group_partitions_max: usize = 20_000, 0 => 1_000_000;
        /// How often lag of groups is looked up, as long as somebody scrapes.
        group_interval: Span = Span(5 * SECOND), Span(100) => Span(600 * SECOND);
    }

    /// Kafka's protocol.
    kafka: KafkaSection {
        /// Create a topic when a client that allows it asks for one that does not exist.
        auto_create_topics: bool = true;
        /// Partitions of topics whose creator leaves their number to the broker.
        partitions: i32 = 3, 1 => 20_000;
        /// How long the first round of a group waits for further members, from the last that came.
        first_rebalance_delay: Span = Span(500), Span(0) => Span(60 * SECOND);
        /// Answer the end of a transaction when its records can be read. `false`: when it is decided, which is sooner, as Kafka does.
        wait_for_markers: bool = true;
        /// Largest request.
        request_bytes_max: ByteSize = ByteSize(100 * MIB), ByteSize(MIB) => ByteSize(GIB);
        /// Bytes of larger requests that are received at a time, by all connections; more wait.
        receive_bytes: ByteSize = ByteSize(256 * MIB), ByteSize(MIB) => ByteSize(TIB);
        /// A client that sends or takes nothing in the middle of a message for so long is hung up.
        stall_timeout: Span = Span(30 * SECOND), Span(100) => Span(600 * SECOND);
        /// Connections without a request for so long are closed.
        idle_timeout: Span = Span(600 * SECOND), Span(SECOND) => Span(DAY);
    }

    /// A client inside the broker, that measures what clients feel.
    canary: CanarySection {
        /// Write to and read from a partition of every broker, again and again.
        enabled: bool = false;
        /// How often.
        interval: Span = Span(SECOND), Span(10) => Span(600 * SECOND);
        /// As a Kafka client does, instead of gRPC.
        kafka: bool = false;
        /// How long one try may take before it counts as failed.
        timeout: Span = Span(SECOND), Span(100) => Span(60 * SECOND);
    }

    /// The console, on the HTTP listener.
    console: ConsoleSection {
        /// Serve it, below /console/.
        enabled: bool = true;
        /// It may also produce a record and drain brokers: everybody who reaches the HTTP listener may then.
        write: bool = false;
        /// Host names under which it answers, beside IP addresses, `localhost` and this machine's name.
        hosts: HostNames = HostNames::default();
        /// Pages that watch at a time; one more is answered 503.
        streams_max: usize = 32, 1 => 1000;
    }

    /// Log lines of the process.
    logging: LoggingSection {
        /// What to log, as a filter: `info`, or `info,timberline=debug`.
        filter: String = "info".to_owned();
        /// How a line looks.
        format: LogFormat = LogFormat::Human;
    }

    /// Spans of batches, sent to an OTLP receiver. Only in a program that was built with the feature `otlp`.
    telemetry: TelemetrySection {
        /// http://HOST:PORT of a receiver of OTLP over gRPC. Empty: no spans are made.
        otlp_endpoint: String = String::new();
        /// Fraction of the batches without a `traceparent` that are traced. Of the others those are that their sender records.
        sample_ratio: f64 = 0.01, 0.0 => 1.0;
    }

    /// Starting and stopping.
    shutdown: ShutdownSection {
        /// How long a drain waits for clients' streams to end before it closes them.
        drain_timeout: Span = Span(10 * SECOND), Span(0) => Span(600 * SECOND);
    }
}
