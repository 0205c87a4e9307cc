//! Configuration keys. Each declaration gives a key's type, default, range and documentation.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use timberline_state::metadata::table::FEATURE_LEVEL_MAX;

use super::setting::{
    AccessMode, AvroEncoding, CertificateNames, HostNames, HostPorts, LogFormat, Maybe,
    NamedAddresses, Setting, TierCredentials, TlsUse, UserNames,
};
use super::units::{ByteSize, Span};

/// The description of a key, used by the reference, `explain` and error messages.
#[derive(Clone, Debug)]
pub struct Key {
    /// Section, e.g. `listen`.
    pub section: &'static str,
    /// Name within the section, e.g. `grpc`.
    pub name: &'static str,
    /// The value's type.
    pub kind: &'static str,
    /// The default value in TOML syntax.
    pub default: String,
    /// Smallest and largest value allowed, as text.
    pub range: Option<(String, String)>,
    /// The key's description.
    pub documentation: String,
}

impl Key {
    /// Returns the key's full name, `section.name`.
    pub fn path(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }

    /// The environment variable that sets this key.
    pub fn environment(&self) -> String {
        format!(
            "TIMBERLINE_{}__{}",
            self.section.to_uppercase(),
            self.name.to_uppercase()
        )
    }
}

/// Why a value was rejected.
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

        /// The complete broker configuration, built by [`super::load`]. `Default` equals an empty
        /// configuration.
        #[derive(Clone, Debug, Default, PartialEq)]
        pub struct BrokerConfig { $( $(#[doc = $section_doc])+ pub $section: $section_type, )* }

        #[allow(clippy::vec_init_then_push, reason = "the macro generates one push per key")]
        impl BrokerConfig {
            /// Every key as `section.name` with its value in TOML syntax, in the order of [`keys`].
            pub fn values(&self) -> Vec<(String, String)> {
                let mut values = Vec::new();
                $( $( values.push((
                    format!("{}.{}", stringify!($section), stringify!($key)),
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

        /// Every section with its description, in the order of the reference.
        pub(super) fn sections() -> Vec<(&'static str, String)> {
            vec![ $( (stringify!($section), [$($section_doc),+].map(str::trim).join(" ")), )* ]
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
/// A hundred years: longer than any realistic retention time.
const CENTURY: u64 = 36_500 * DAY;

const fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

sections! {
    /// The broker's identity.
    broker: BrokerSection {
        /// The broker ID. Must be unique in the cluster and stay the same for the life of the data
        /// directory.
        id: i32 = 1, 1 => i32::MAX;
        /// The broker's failure domain, for example an availability zone. Empty: none.
        rack: String = String::new();
        /// Number of threads that handle partition writes. 0: one per core.
        shards: usize = 0, 0 => 256;
    }

    /// Encryption. Certificates and keys are PEM files and are reloaded when they change. A
    /// listener can accept both plaintext and TLS while clients migrate.
    tls: TlsSection {
        /// The broker's certificate, followed by any intermediate certificates. Must be valid for
        /// the advertised names and addresses.
        certificate_file: Maybe<PathBuf> = Maybe(None);
        /// The certificate's private key. Must not be readable by other users.
        key_file: Maybe<PathBuf> = Maybe(None);
        /// CA certificates used to verify other brokers and clients.
        ca_file: Maybe<PathBuf> = Maybe(None);
        /// Whether TLS clients must present a certificate signed by a CA in `tls.ca_file`.
        client_certificates: bool = true;
        /// TLS mode of `listen.grpc`. `optional` and `preferred` accept both plaintext and TLS.
        grpc: TlsUse = TlsUse::Off;
        /// TLS mode of all Kafka listeners.
        kafka: TlsUse = TlsUse::Off;
        /// TLS mode of `listen.http`. If client certificates are required, probes and scrapes need
        /// one too.
        http: TlsUse = TlsUse::Off;
        /// Mutual TLS between brokers. With `preferred` and `required`, outgoing connections use
        /// TLS. To migrate, roll out `optional`, then `preferred`, then `required` to all brokers.
        peer: TlsUse = TlsUse::Off;
        /// Common names or DNS names of the brokers' certificates. Only these are admitted as
        /// brokers. One `*` in a name stands for any characters but a dot. If empty: this broker's own
        /// name and, unless that is `broker`, those that the seeds and the registered brokers present.
        peer_names: CertificateNames = CertificateNames::default();
    }

    /// Authentication and authorization.
    access: AccessSection {
        /// `off`: all requests are allowed. `log`: all requests are allowed, and those that would
        /// be denied are logged. `enforce`: clients must authenticate, and ACLs apply.
        mode: AccessMode = AccessMode::Off;
        /// Users that have all permissions. With a client certificate, the common name is the
        /// username.
        super_users: UserNames = UserNames::default();
        /// Whether `/metrics` is served without authentication, as probes always are. Does not
        /// apply to its subpages, which contain topic names.
        open_metrics: bool = true;
        /// Whether `/metrics` shows consumer group names to clients that are unauthenticated or may
        /// not describe the cluster. "none": false, except in clusters created before this key
        /// existed.
        open_groups: Maybe<bool> = Maybe(None);
        /// Users that may read `/metrics` and its subpages without an ACL, for example Prometheus
        /// with a client certificate.
        metrics_users: UserNames = UserNames::default();
        /// JWKS file with the public keys for verifying client tokens. Reloaded when it changes.
        /// Requires token_issuer and token_audience.
        token_keys_file: Maybe<PathBuf> = Maybe(None);
        /// The required value of a token's `iss` claim.
        token_issuer: String = String::new();
        /// The value that a token's `aud` claim must contain.
        token_audience: String = String::new();
        /// Audit log of authentications, denials and changes, with one JSON object per line.
        /// "none": denials appear only in the broker log.
        audit_file: Maybe<PathBuf> = Maybe(None);
    }

    /// The data directory and its journal.
    storage: StorageSection {
        /// The directory for all broker data. Created if missing. Only one process may use it at a
        /// time.
        data_dir: PathBuf = PathBuf::from("./timberline-data");
        /// Size of the prewritten journal that small appends of all partitions share. Allow 512 KiB
        /// for each replica that is written to. A restart applies a new size.
        journal_bytes: ByteSize = ByteSize(128 * MIB), ByteSize(MIB) => ByteSize(16 * GIB);
        /// A segment with at least this much new data in one group commit is synced directly
        /// instead of through the journal.
        direct_sync_bytes: ByteSize = ByteSize(256 * KIB), ByteSize(4 * KIB) => ByteSize(GIB);
        /// Bytes written between checkpoints. Crash recovery reads at most about this much.
        checkpoint_bytes: ByteSize = ByteSize(256 * MIB), ByteSize(MIB) => ByteSize(TIB);
        /// Maximum number of open, memory-mapped segments. Linux allows about 65,000 mappings per
        /// process.
        open_files_max: usize = 8000, 16 => 60_000;
        /// Minimum interval between journal syncs under concurrent writes. Adds up to this much
        /// latency and saves CPU time. A record that arrives alone does not wait. 0ms: sync as
        /// soon as the last sync has ended. Syncs overlap instead if they take over half of the
        /// interval, and over 0.5 ms.
        sync_interval: Span = Span(0), Span(0) => Span(SECOND);
        /// Number of threads that sync segments directly, in parallel.
        sync_threads: usize = 8, 1 => 256;
        /// How much of the newest data a follower keeps in the page cache for a segment without
        /// local readers. A low value saves CPU time and leaves the cache to leaders. A value above
        /// segment.bytes keeps everything.
        follower_cache_bytes: ByteSize = ByteSize(MIB), ByteSize(64 * KIB) => ByteSize(TIB);
        /// Maximum total size of deleted segments kept, for up to five minutes, for reuse by their
        /// topic. None are kept while the disk has less than this free. Unused segments are freed
        /// gradually. 0: delete segments immediately.
        pool_bytes: ByteSize = ByteSize(4 * GIB), ByteSize(0) => ByteSize(TIB);
    }

    /// Cluster membership and failure detection.
    cluster: ClusterSection {
        /// Peer addresses of the brokers used to bootstrap or join the cluster. Use the same list
        /// on all brokers. Empty: bootstrap a single-broker cluster.
        seeds: HostPorts = HostPorts::default();
        /// Lets an only seed create a cluster before any other broker has started. Remove this once
        /// others have joined: with a new disk, the seed would create a second cluster.
        bootstrap_alone: bool = false;
        /// Followers start an election after receiving nothing from the leader for this long.
        election_timeout: Span = Span(300), Span(50) => Span(60 * SECOND);
        /// Interval between leader heartbeats. Must be shorter than election_timeout; a third of it
        /// is recommended.
        heartbeat_interval: Span = Span(100), Span(10) => Span(20 * SECOND);
        /// A broker's replicas are rebuilt on other brokers after it has been offline for this
        /// long.
        replacement_after: Span = Span(300 * SECOND), Span(SECOND) => Span(CENTURY);
        /// Maximum bytes per second that this broker sends to new and lagging replicas, in addition to
        /// what producers write to them. A replica that a commit waits for is not limited.
        transfer_rate: ByteSize = ByteSize(80 * MIB), ByteSize(64 * KIB) => ByteSize(TIB);
        /// The feature level of a new cluster. Has no effect on an existing cluster.
        bootstrap_level: u32 = FEATURE_LEVEL_MAX, 1 => FEATURE_LEVEL_MAX;
    }

    /// Addresses to listen on.
    listen: ListenSection {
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

    /// Limits on requests and memory.
    limits: LimitsSection {
        /// Upper limit for a topic's max.message.bytes. Requests may be slightly larger.
        message_bytes_max: ByteSize = ByteSize(16 * MIB), ByteSize(KIB) => ByteSize(256 * MIB);
        /// Largest size of a batch after decompression.
        decompressed_bytes_max: ByteSize = ByteSize(64 * MIB), ByteSize(KIB) => ByteSize(GIB);
        /// The broker pauses reading a produce stream that has this many unacknowledged bytes.
        stream_in_flight_bytes: ByteSize = ByteSize(32 * MIB), ByteSize(MIB) => ByteSize(4 * GIB);
        /// The broker pauses reading a produce stream that has this many unacknowledged batches.
        stream_in_flight_batches: usize = 8192, 1 => 1_000_000;
        /// Maximum unacknowledged bytes per partition. Further batches are rejected with
        /// OVERLOADED.
        partition_in_flight_bytes: ByteSize = ByteSize(128 * MIB), ByteSize(MIB) => ByteSize(16 * GIB);
        /// Maximum unacknowledged bytes per broker. Further batches are rejected with OVERLOADED.
        broker_in_flight_bytes: ByteSize = ByteSize(512 * MIB), ByteSize(MIB) => ByteSize(TIB);
        /// Maximum bytes of batches in one fetch stream message.
        fetch_message_bytes: ByteSize = ByteSize(MIB), ByteSize(4 * KIB) => ByteSize(64 * MIB);
        /// Maximum number of partitions per fetch stream.
        fetch_assignments_max: usize = 20_000, 1 => 1_000_000;
        /// Maximum number of partitions per topic.
        topic_partitions_max: usize = 20_000, 1 => 1_000_000;
        /// Maximum number of partitions in the cluster.
        partitions_max: usize = 100_000, 1 => 1_000_000;
        /// Maximum number of open streams per connection.
        connection_streams_max: u32 = 1024, 1 => 65_536;
        /// HTTP/2 receive window of a stream: the bytes that a sender may have in flight.
        stream_window: ByteSize = ByteSize(4 * MIB), ByteSize(64 * KIB) => ByteSize(GIB);
        /// HTTP/2 receive window of a connection.
        connection_window: ByteSize = ByteSize(8 * MIB), ByteSize(64 * KIB) => ByteSize(GIB);
    }

    /// Topic defaults and log maintenance. For each default, the cluster adopts the value that deletes
    /// least of all that a broker has had. `timberline cluster defaults` shows and overrides it.
    log: LogSection {
        /// Default for retention.ms: a segment is deleted this long after the append of its last
        /// record. "none" retains segments indefinitely.
        retention_time: Maybe<Span> = Maybe(Some(Span(7 * DAY))), Maybe(Some(Span(1))) => Maybe(Some(Span(CENTURY)));
        /// Default for retention.bytes, per partition. "none" means unlimited.
        retention_bytes: Maybe<ByteSize> = Maybe(None), Maybe(Some(ByteSize(1))) => Maybe(Some(ByteSize(1 << 60)));
        /// Default for segment.bytes: a new segment starts when the active one would exceed this
        /// size.
        segment_bytes: ByteSize = ByteSize(256 * MIB), ByteSize(MIB) => ByteSize(2 * GIB - 1);
        /// Default for segment.ms: a segment older than this is closed even if it is not full.
        segment_time: Span = Span(7 * DAY), Span(1) => Span(CENTURY);
        /// Default for max.message.bytes: the maximum size of a batch as sent by the producer.
        max_message_bytes: ByteSize = ByteSize(1_048_588), ByteSize(64) => ByteSize(256 * MIB);
        /// A producer's state expires after this long without a write.
        producer_expiry: Span = Span(DAY), Span(SECOND) => Span(CENTURY);
        /// Interval between checks of retention and segment age.
        housekeeping_interval: Span = Span(30 * SECOND), Span(100) => Span(DAY);
        /// Number of commands in the metadata log after which a snapshot replaces them.
        metadata_image_commands: u64 = 20_000, 16 => 10_000_000;
    }

    /// Compaction of topics whose `cleanup.policy` includes `compact`.
    compaction: CompactionSection {
        /// Memory for keys, shared by all compaction threads. Each key takes 25 bytes. Keys that do
        /// not fit require additional passes.
        memory: ByteSize = ByteSize(128 * MIB), ByteSize(KIB) => ByteSize(64 * GIB);
        /// Maximum bytes per second that compaction reads and writes while clients write.
        rate: ByteSize = ByteSize(64 * MIB), ByteSize(MIB) => ByteSize(TIB);
        /// Number of partitions compacted concurrently.
        threads: usize = 1, 1 => 64;
    }

    /// The store for tiered topics and for backup. All brokers must use the same store.
    tier: TierSection {
        /// The store: s3://BUCKET/PREFIX, az://CONTAINER/PREFIX, gs://BUCKET/PREFIX,
        /// hdfs://HOST:PORT/PATH, or the absolute path of a directory that all brokers share. Empty:
        /// tiered storage and backup are disabled.
        url: String = String::new();
        /// http://HOST:PORT or https://HOST:PORT of a compatible service. Empty: that of AWS, Azure
        /// or Google.
        endpoint: String = String::new();
        /// The S3 region.
        region: String = "us-east-1".to_owned();
        /// The Azure storage account. Empty: the value of AZURE_STORAGE_ACCOUNT_NAME.
        account: String = String::new();
        /// The source of the store's credentials. Only `instance` contacts a metadata service.
        credentials: TierCredentials = TierCredentials::Environment;
        /// With `credentials = "file"`: a file that sets aws_access_key_id and
        /// aws_secret_access_key, or azure_storage_account_key, or has Google's JSON key. Must not be
        /// accessible to other users.
        credentials_file: Maybe<PathBuf> = Maybe(None);
        /// Whether the S3 bucket is addressed as a subdomain of the endpoint, instead of in the path.
        virtual_hosted: bool = false;
        /// The ID, ARN or alias of the key with which S3 encrypts new objects (SSE-KMS). Empty: the
        /// bucket's default encryption.
        kms_key: String = String::new();
        /// Whether S3 uploads always have a SHA-256 checksum. Otherwise they have one once the store
        /// demands it, as it does with Object Lock.
        checksums: bool = false;
        /// Whether one S3 request deletes many objects. Turn this off for a store without
        /// DeleteObjects.
        bulk_delete: bool = true;
        /// Maximum size of the cache of downloaded records, which is in the data directory.
        cache: ByteSize = ByteSize(4 * GIB), ByteSize(0) => ByteSize(TIB);
        /// Maximum number of concurrent downloads.
        reads: usize = 32, 1 => 1024;
        /// Maximum bytes per second that this broker uploads. "none" means unlimited.
        upload_rate: Maybe<ByteSize> = Maybe(None), Maybe(Some(ByteSize(64 * KIB))) => Maybe(Some(ByteSize(TIB)));
        /// The time allowed for one request to the store, which may send 8 MiB.
        timeout: Span = Span(30 * SECOND), Span(100) => Span(600 * SECOND);
        /// Objects are deleted between one and two times this long after they stop being needed,
        /// which lets readers finish.
        delete_delay: Span = Span(3600 * SECOND), Span(SECOND) => Span(30 * DAY);
    }

    /// A store that this cluster only reads, such as that of its standby or primary, if the settings of
    /// `tier` do not fit it.
    other_store: OtherStoreSection {
        /// These settings apply to this URL and to those below it. Empty: there is no such store.
        url: String = String::new();
        /// As `tier.endpoint`.
        endpoint: String = String::new();
        /// The S3 region.
        region: String = "us-east-1".to_owned();
        /// The Azure storage account. Empty: the value of AZURE_STORAGE_ACCOUNT_NAME.
        account: String = String::new();
        /// As `tier.credentials`.
        credentials: TierCredentials = TierCredentials::Environment;
        /// As `tier.credentials_file`.
        credentials_file: Maybe<PathBuf> = Maybe(None);
        /// As `tier.virtual_hosted`.
        virtual_hosted: bool = false;
    }

    /// Restore points in the store at `tier.url`. All brokers must have the same settings.
    backup: BackupSection {
        /// Whether restore points are taken if `tier.url` is set. This uploads every topic.
        enable: bool = true;
        /// The time between restore points.
        interval: Span = Span(60 * SECOND), Span(SECOND) => Span(DAY);
        /// Restore points expire at this age, except the newest and the pinned ones. Restored records
        /// are exempt from time-based retention for at most as long.
        retention: Span = Span(DAY), Span(SECOND) => Span(365 * DAY);
        /// The longest time for which brokers stop committing to take a point. Attempts start with
        /// 15 ms more than the round trip between the brokers. Two round trips apply if that is more.
        pause_max: Span = Span(100), Span(5) => Span(SECOND);
        /// The time between checks that the objects of the restore points exist. Half of
        /// `backup.retention` applies if that is less.
        verify_interval: Span = Span(7200 * SECOND), Span(SECOND) => Span(DAY / 2);
        /// For a store that shows objects before they would survive the loss of a region: how long
        /// that takes at most. A standby's reported loss allows for it.
        replication_delay: Span = Span(0), Span(0) => Span(DAY);
    }

    /// Consumer groups.
    groups: GroupsSection {
        /// Default session timeout: the maximum time between a member's heartbeats. While it is 10 s,
        /// Kafka's KIP-848 consumers have 45 s, as on Kafka.
        session_timeout: Span = Span(10 * SECOND), Span(500) => Span(1800 * SECOND);
        /// Default rebalance timeout: the time that a member has to release partitions.
        rebalance_timeout: Span = Span(60 * SECOND), Span(SECOND) => Span(3600 * SECOND);
        /// Default maximum time between an application's polls.
        max_poll_interval: Span = Span(300 * SECOND), Span(SECOND) => Span(DAY);
        /// Committed offsets are kept for this long after their group has lost its last member.
        offsets_retention: Span = Span(7 * DAY), Span(SECOND) => Span(CENTURY);
        /// Maximum number of members per group.
        members_max: usize = 10_000, 1 => 100_000;
        /// Maximum number of groups per coordinator. Each coordinator holds a sixteenth of all
        /// groups.
        groups_max: usize = 100_000, 1 => 10_000_000;
    }

    /// Transactions.
    transactions: TransactionsSection {
        /// Maximum transaction timeout that a producer may request. If a producer dies,
        /// read_committed consumers wait for its timeout. Flink requests one hour.
        max_timeout: Span = Span(900 * SECOND), Span(SECOND) => Span(7 * DAY);
        /// A transactional ID expires after being unused for this long.
        ids_retention: Span = Span(7 * DAY), Span(SECOND) => Span(CENTURY);
    }

    /// Metrics served on the HTTP listener.
    metrics: MetricsSection {
        /// Maximum number of consumer groups with their own series, per coordinating broker. Groups
        /// with members come first, then the most recently active.
        groups_max: usize = 200, 0 => 100_000;
        /// Maximum number of group and partition pairs for which each broker computes lag. Groups
        /// beyond the limit have no series.
        group_partitions_max: usize = 20_000, 0 => 1_000_000;
        /// Interval between updates of consumer group lag while metrics are being scraped.
        group_interval: Span = Span(5 * SECOND), Span(100) => Span(600 * SECOND);
    }

    /// The Kafka protocol.
    kafka: KafkaSection {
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

    /// A built-in client that measures latency and availability.
    canary: CanarySection {
        /// Periodically produce to and consume from a partition on every broker.
        enabled: bool = false;
        /// Interval between probes.
        interval: Span = Span(SECOND), Span(10) => Span(600 * SECOND);
        /// Use the Kafka protocol instead of gRPC.
        kafka: bool = false;
        /// A probe that takes longer than this counts as failed.
        timeout: Span = Span(SECOND), Span(100) => Span(60 * SECOND);
    }

    /// The console, on the HTTP listener.
    console: ConsoleSection {
        /// Serve the console at /console/.
        enabled: bool = true;
        /// Allow the console to produce records, and to change topics, groups, queues, restore points
        /// and brokers. Without access control, anyone who reaches the HTTP listener can then do so.
        write: bool = false;
        /// Host names that the console accepts in addition to IP addresses, `localhost` and this
        /// host's name.
        hosts: HostNames = HostNames::default();
        /// Maximum number of console pages receiving live updates. Further requests get status 503.
        streams_max: usize = 32, 1 => 1000;
    }

    /// Broker logging.
    logging: LoggingSection {
        /// Log filter, such as `info` or `info,timberline=debug`.
        filter: String = "info".to_owned();
        /// The format of log lines.
        format: LogFormat = LogFormat::Human;
    }

    /// Tracing of batches, exported over OTLP. Requires a binary built with the `otlp` feature.
    telemetry: TelemetrySection {
        /// http://HOST:PORT of an OTLP/gRPC receiver. Empty: tracing is disabled.
        otlp_endpoint: String = String::new();
        /// Fraction of the batches without a `traceparent` that are traced. Other batches follow
        /// the sender's sampling flag.
        sample_ratio: f64 = 0.01, 0.0 => 1.0;
    }

    /// Starting and stopping.
    shutdown: ShutdownSection {
        /// How long a drain waits for clients' streams to end before it closes them. Includes the wait for Kafka clients to finish their records of queues. A planned leader change waits for those as long, but at most 20 s.
        drain_timeout: Span = Span(10 * SECOND), Span(0) => Span(600 * SECOND);
    }
}

impl KafkaSection {
    /// The name, the address and the configured advertised address of each of `kafka.listeners`.
    /// [`super::load`] rejects the entries that this omits.
    pub fn named_listeners(&self) -> impl Iterator<Item = (&str, SocketAddr, &str)> {
        self.listeners.iter().filter_map(|(name, address)| {
            let advertised = self.advertised_listeners.get(name).unwrap_or_default();
            Some((name, address.parse().ok()?, advertised))
        })
    }
}
