//! Bugs that the product once had. The simulation puts them back to show that its tests find them.

/// Each variant names the commit that fixed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PastBug {
    /// Size retention counts the objects of local records (`2bedec1e`).
    BackupInRetention,
    /// Disks have no margin, and a trim frees them only once it is committed (`dae94dbc`).
    NoTrimWhenFull,
    /// A topic's delay counts from a time on which the brokers have not agreed (`a6b0960a`).
    UnagreedDelay,
    /// A reader of committed records starts at the high watermark (`975c208e`).
    StartInsideTransaction,
    /// A segment stays if a checkpoint had to defer its deletion (`300df63b`).
    DeferredDeletion,
    /// Trimmed records are visible again after a crash (`9fb6ee72`).
    TrimBeforeCrash,
    /// Eviction relies on objects that were written before their records were compacted (`60ee4283`).
    EvictUncompacted,
    /// Of `NoTrimWhenFull`, only that a trim waits behind records which no majority can store.
    BlockedTrim,
    /// A deposed coordinator answers reads from its own state. No release had this bug.
    UnconfirmedCoordinator,
}

impl PastBug {
    /// Always false outside a simulation.
    #[inline]
    pub fn is_injected(self) -> bool {
        crate::selected::injected_bug() == Some(self)
    }
}
