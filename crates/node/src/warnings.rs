//! What is amiss with a broker's host, disk, limits, addresses or certificate while it serves.
//! A warning is logged when it begins or changes, and is
//! part of `ClusterInfo` for as long as it holds.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// What a warning is about. There is at most one for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WarningSubject {
    /// The end of the certificate in use.
    CertificateExpiry,
    /// Files of a new certificate.
    CertificateFiles,
    /// The address that gRPC clients are told.
    GrpcAddress,
    /// The address that Kafka's clients are told.
    KafkaAddress,
    /// The file system of the data directory.
    DataDir,
    /// Segments that can't be made or extended.
    FailedWrites,
    /// A topic that allows larger batches than this broker takes.
    BatchSize,
    /// The limit of memory.
    Memory,
    /// The limit of the address space.
    AddressSpace,
    /// The limit of a file's size.
    FileSize,
    /// The limit of threads.
    Threads,
}

/// The warnings that hold.
#[derive(Default)]
pub struct Warnings(Mutex<BTreeMap<WarningSubject, String>>);

impl Warnings {
    /// Says what is amiss with a subject; `None`: nothing.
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

    pub(crate) fn all(&self) -> Vec<String> {
        self.0.lock().values().cloned().collect()
    }
}
