//! The configuration's keys, in a module for each subsystem. Each declaration gives a key's type,
//! default, range and documentation.

mod broker;
mod cluster;
mod coordinators;
mod monitoring;
mod network;
mod security;
mod storage;
mod stores;

pub use self::broker::{BrokerSection, LimitsSection, ShutdownSection};
pub use self::cluster::ClusterSection;
pub use self::coordinators::{GroupsSection, TransactionsSection};
pub use self::monitoring::{
    CanarySection, ConsoleSection, LoggingSection, MetricsSection, TelemetrySection,
};
pub use self::network::{KafkaSection, ListenSection};
pub use self::security::{AccessSection, TlsSection};
pub use self::storage::{CompactionSection, LogSection, StorageSection};
pub use self::stores::{BackupSection, OtherStoreSection, TierSection};
use crate::schema::broker_config;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;
const SECOND: u64 = 1_000;
const DAY: u64 = 86_400_000;
/// A hundred years: longer than any realistic retention time.
const CENTURY: u64 = 36_500 * DAY;

broker_config! {
    broker: BrokerSection,
    tls: TlsSection,
    access: AccessSection,
    storage: StorageSection,
    cluster: ClusterSection,
    listen: ListenSection,
    limits: LimitsSection,
    log: LogSection,
    compaction: CompactionSection,
    tier: TierSection,
    other_store: OtherStoreSection,
    backup: BackupSection,
    groups: GroupsSection,
    transactions: TransactionsSection,
    metrics: MetricsSection,
    kafka: KafkaSection,
    canary: CanarySection,
    console: ConsoleSection,
    logging: LoggingSection,
    telemetry: TelemetrySection,
    shutdown: ShutdownSection,
}
