//! Warnings about a running broker's host, disk, limits, addresses or certificate. Each is logged
//! when it appears or changes, and is included in `ClusterInfo` while active.

use std::collections::BTreeMap;

use timberline_runtime::sync::Mutex;

/// The subject of a warning. Each subject has at most one active warning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WarningSubject {
    /// The expiry of the current certificate.
    CertificateExpiry,
    /// An advertised name that the certificate lacks.
    CertificateName,
    /// A certificate that is not meant for one of its uses.
    CertificateUsage,
    /// Certificates of other servers that count as brokers'.
    PeerNames,
    /// The address advertised to gRPC clients.
    GrpcAddress,
    /// The address advertised to Kafka clients.
    KafkaAddress,
    /// A default Kafka address that cannot be bound.
    KafkaListener,
    /// Another server that responds at the address advertised to Kafka clients.
    KafkaRoute,
    /// The same for the external Kafka listener.
    KafkaExternalRoute,
    /// The same for a listener of `kafka.listeners`, by its position.
    KafkaNamedRoute(usize),
    /// A listener, by its key, that accepts no more connections.
    Connections(&'static str),
    /// The file system of the data directory.
    DataDir,
    /// Segments that cannot be created or extended.
    FailedWrites,
    /// Replicas that cannot be placed or copied.
    Placement,
    /// Followers that have no room to catch up.
    NoRoom,
    /// Drained brokers that have been down for long.
    DrainedOffline,
    /// Leadership that is lost again and again.
    Stalls,
    /// Records that a power loss may have taken from topics with write caching.
    PossibleLoss,
    /// Partitions with write caching that wait for all their replicas.
    UncertainTails,
    /// A topic that allows larger batches than this broker accepts.
    BatchSize,
    /// Defaults for topics in this broker's file that do not apply.
    Defaults,
    /// Settings that differ between brokers.
    Disagreement,
    /// An only seed that would create a second cluster.
    BootstrapAlone,
    /// Topics that should be compacted, but are not.
    Compaction,
    /// Objects in the store that are lost or corrupt.
    TierDamage,
    /// Restored records that are not on this broker's disk yet.
    OnlyInStore,
    /// A store that rejects writes for lack of space.
    TierFull,
    /// A copy of this cluster that uses the same objects.
    TierCopy,
    /// Another cluster that uses the same `tier.url`.
    TierShared,
    /// Groups with members that have no metrics.
    GroupMetrics,
    /// A key that has no effect without another.
    Unused(&'static str),
    /// ACLs and other restrictions that are neither enforced nor logged.
    AccessOff,
    /// The memory limit.
    Memory,
    /// The address space limit.
    AddressSpace,
    /// The file size limit.
    FileSize,
    /// The thread limit.
    Threads,
}

/// Whether two texts differ in more than their numbers.
pub(super) fn differs_in_words(one: &str, other: &str) -> bool {
    let is_word = |c: &char| !c.is_ascii_hexdigit();
    !one.chars()
        .filter(is_word)
        .eq(other.chars().filter(is_word))
}

/// The active warnings. Those about failing tasks are in [`super::tasks::Tasks`].
#[derive(Default)]
pub struct Warnings(Mutex<BTreeMap<WarningSubject, String>>);

impl Warnings {
    /// Sets a subject's warning. `None` clears it.
    pub fn set(&self, subject: WarningSubject, text: Option<String>) {
        let before = match &text {
            Some(text) => self.0.lock().insert(subject, text.clone()),
            None => self.0.lock().remove(&subject),
        };
        match (before, text) {
            (before, Some(text)) if before.as_ref() != Some(&text) => tracing::warn!("{text}"),
            (Some(_), None) => tracing::info!(?subject, "a warning has ended"),
            _ => {}
        }
    }

    /// Like [`Warnings::set`], for a text whose numbers vary. A change of only those is not logged.
    pub fn update(&self, subject: WarningSubject, text: Option<String>) {
        if let (Some(known), Some(text)) = (self.0.lock().get_mut(&subject), &text)
            && !differs_in_words(known, text)
        {
            return known.clone_from(text);
        }
        self.set(subject, text);
    }

    pub fn has(&self, subject: WarningSubject) -> bool {
        self.0.lock().contains_key(&subject)
    }

    pub fn all(&self) -> Vec<String> {
        self.0.lock().values().cloned().collect()
    }
}
