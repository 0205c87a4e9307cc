//! Injected bugs that the simulator must find to show that it works. Never enabled in a real
//! broker.

/// A plausible bug that the simulation can inject.
#[cfg_attr(not(feature = "simulation"), allow(dead_code, unreachable_pub))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Stops applying metadata after one unreadable entry, until a restart.
    GiveUp,
    /// Deletes replicas that are missing from the table at startup.
    DeleteUnknown,
    /// Creates replicas before the metadata is confirmed.
    MakeUnconfirmed,
    /// Keeps running a replica that is marked as lost.
    KeepLost,
    /// A topic's new configuration is not applied to its logs.
    ForgetConfig,
}
