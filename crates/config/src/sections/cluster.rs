//! Membership and replication.

use timberline_state::metadata::table::FEATURE_LEVEL_MAX;

use super::{CENTURY, KIB, MIB, SECOND, TIB};
use crate::schema::section;
use crate::setting::HostPorts;
use crate::units::{ByteSize, Span};

section! {
    /// Cluster membership and failure detection.
    ClusterSection {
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
}
