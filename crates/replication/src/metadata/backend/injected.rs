//! Injected bugs that test the simulator, which must detect each of them. Never enabled in a real
//! broker.

timberline_record::injected_bugs! {
    cfg(feature = "simulation");
    /// The bugs that the simulation must detect.
    ALL = [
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
    ];
}
