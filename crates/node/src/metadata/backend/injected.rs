//! Injected bugs that test the simulator, which must detect each of them. Never enabled in a real
//! broker.

/// A plausible bug that the simulation can inject.
#[cfg_attr(not(feature = "simulation"), allow(dead_code, unreachable_pub))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Stops applying metadata after one unreadable entry, until a restart.
    GiveUp,
    /// Deletes replicas that are missing from the cluster metadata at startup.
    DeleteUnknown,
    /// Creates replicas before the local metadata has been verified to be current.
    MakeUnconfirmed,
    /// Keeps running a replica that is marked as lost.
    KeepLost,
    /// Does not apply a topic's new configuration to its logs.
    ForgetConfig,
}
