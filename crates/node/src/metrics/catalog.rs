//! Every metric: its name, what it is, where it is served and what bounds its series. `docs/metrics.md` is this list, see
//! [`reference_markdown`]; a test holds what is served against it.

use std::fmt::Write;

/// What a metric is, to Prometheus.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Type {
    Counter,
    Gauge,
    Histogram,
    /// Of a name that another program gave it, and that breaks Prometheus' own rules for its type.
    Untyped,
}

impl Type {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Type::Counter => "counter",
            Type::Gauge => "gauge",
            Type::Histogram => "histogram",
            Type::Untyped => "untyped",
        }
    }
}

/// Where it is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Page {
    /// `/metrics`
    Broker,
    /// `/metrics/detailed`
    Detailed,
    /// `/metrics/kafka`
    Kafka,
}

impl Page {
    const ALL: [Page; 3] = [Page::Broker, Page::Detailed, Page::Kafka];

    fn path(self) -> &'static str {
        match self {
            Page::Broker => "/metrics",
            Page::Detailed => "/metrics/detailed",
            Page::Kafka => "/metrics/kafka",
        }
    }

    fn about(self) -> &'static str {
        match self {
            Page::Broker => {
                "For every scrape. No label but what the software or the configuration bounds."
            }
            Page::Detailed => {
                "A series for each partition that this broker hosts, internal topics left out. For looking closer, or for a slower \
                 scrape."
            }
            Page::Kafka => {
                "What dashboards made for kafka_exporter ask for, under its names and labels. A partition's series come from its leader \
                 alone, a group's from its coordinator, the cluster's from the controller, so that sums over all brokers are right. \
                 Internal topics are left out. kafka_exporter is one target that tells of the whole cluster: a panel or an alert \
                 that picks one `instance` shows only that broker's part here. Leave the filter out, and put `sum without (instance)` \
                 around a series where there is one for each broker."
            }
        }
    }
}

/// One metric.
#[derive(Debug)]
pub(crate) struct Spec {
    pub(crate) name: &'static str,
    pub(crate) kind: Type,
    pub(crate) labels: &'static [&'static str],
    pub(crate) page: Page,
    /// Series of one broker, at most; of a histogram, times its buckets.
    pub(crate) bound: &'static str,
    /// One sentence. Begins a `# HELP` line, too.
    pub(crate) help: &'static str,
}

macro_rules! metrics {
    ($( $id:ident: $kind:ident $name:literal [$($label:literal),*] $page:ident ($bound:literal) $help:literal; )*) => {
        $( pub(crate) const $id: Spec = Spec {
            name: $name,
            kind: Type::$kind,
            labels: &[$($label),*],
            page: Page::$page,
            bound: $bound,
            help: $help,
        }; )*

        /// All of them, in the order of the page.
        pub(crate) const ALL: &[&Spec] = &[$( &$id, )*];
    };
}

metrics! {
    // Who leads.
    ELECTIONS: Counter "timberline_raft_elections_total" ["reason"] Broker ("4")
        "Elections of partitions and of the metadata won by this broker: startup (no leader was known before), timeout (the leader was silent), connection_lost (its broker was gone), transfer (it handed over).";
    LEADER_CHANGES: Counter "timberline_raft_leader_changes_total" [] Broker ("1")
        "Elections won by this broker after which another broker led than before.";
    UNAVAILABLE: Histogram "timberline_partition_unavailable_seconds" [] Broker ("1")
        "For how long, at most, nobody served a partition, told by the new leader: from the last word of the old one to the first entry committed in the new term.";
    PARTITIONS: Gauge "timberline_partitions" ["state"] Broker ("7")
        "Partitions by state. led, under_replicated and under_quorum count at the leader, leaderless at the controller, quarantined (replicas on disk that the metadata does not know), damaged and waiting (replicas that can't be opened now) at their broker.";
    RACK_VIOLATIONS: Gauge "timberline_rack_constraint_violations" [] Broker ("1")
        "Partitions with more replicas in one rack than they must have. At the controller alone.";
    RACK_LOSS_SURVIVABLE: Gauge "timberline_rack_loss_survivable" [] Broker ("1")
        "1 if every partition would keep a majority, were any one rack lost now; 0 if not. At the controller alone.";
    CONTROLLER: Gauge "timberline_active_controller" [] Broker ("1")
        "1 if this broker leads the metadata log, otherwise 0; the sum over a cluster is 1.";
    BROKERS: Gauge "timberline_cluster_brokers" [] Broker ("1")
        "Brokers registered, as the metadata here has them.";
    BROKERS_LIVE: Gauge "timberline_cluster_brokers_live" [] Broker ("1")
        "Registered brokers that this one is connected to, itself included.";
    CLOCK_OFFSET: Gauge "timberline_clock_offset_seconds" [] Broker ("1")
        "How far this host's clock is ahead of the time that the brokers agree on; where they don't, of the clock that is farthest off. Negative: behind.";
    CERTIFICATE_REMAINING: Gauge "timberline_certificate_remaining_seconds" [] Broker ("1")
        "How long the broker's certificate is still valid. Negative: it has expired. 0 without TLS.";
    CERTIFICATE_LIFETIME: Gauge "timberline_certificate_lifetime_seconds" [] Broker ("1")
        "For how long that certificate was issued. 0 without TLS.";
    TOPICS: Gauge "timberline_topics" [] Broker ("1") "Topics, internal ones included.";

    // Calls and traffic.
    REQUESTS: Histogram "timberline_request_duration_seconds" ["api", "code"] Broker ("calls × codes that were answered")
        "Time from a request, or a batch of a produce stream, to its answer. Codes are gRPC's.";
    REQUEST_BYTES: Counter "timberline_request_bytes_total" [] Broker ("1")
        "Bytes of clients' request messages; of produce streams, of their batches.";
    RESPONSE_BYTES: Counter "timberline_response_bytes_total" [] Broker ("1")
        "Bytes of response messages to clients, streams' included.";
    RECORDS_IN: Counter "timberline_records_in_total" [] Broker ("1") "Records appended for clients.";
    BYTES_IN: Counter "timberline_bytes_in_total" [] Broker ("1") "Bytes of batches appended for clients.";
    RECORDS_OUT: Counter "timberline_records_out_total" [] Broker ("1") "Records sent to consumers.";
    BYTES_OUT: Counter "timberline_bytes_out_total" [] Broker ("1") "Bytes of batches sent to consumers.";
    BATCH_RECORDS: Histogram "timberline_append_batch_records" [] Broker ("1") "Records in an appended batch.";
    COMMIT: Histogram "timberline_commit_duration_seconds" [] Broker ("1")
        "Time from a batch's arrival at the leader to its commit by a majority.";
    THROTTLED: Counter "timberline_throttled_seconds_total" ["what"] Broker ("2")
        "Time that work was held back by a bound: produce (a stream was not read because it has as much unacknowledged as it may), transfer (segments for other brokers waited for cluster.transfer_rate).";
    CONNECTIONS: Gauge "timberline_connections" ["listener"] Broker ("3") "Open connections, by listener.";

    // The disk.
    FSYNC: Histogram "timberline_fsync_duration_seconds" ["kind"] Broker ("4")
        "Time of one sync: journal (every acknowledgement waits for one), direct, checkpoint, table.";
    WRITABLE: Gauge "timberline_writable" [] Broker ("1") "0 after a failed sync, until a restart; otherwise 1.";
    DISK_FREE: Gauge "timberline_disk_free_bytes" [] Broker ("1")
        "Free space of the data directory's file system, or of that of its segments if it has less. Left out when the system does not say.";
    DISK_SIZE: Gauge "timberline_disk_size_bytes" [] Broker ("1")
        "Size of the data directory's file system. Left out when the system does not say.";
    LOG_SIZE: Gauge "timberline_log_size_bytes" [] Broker ("1") "Bytes of all logs on disk.";
    SEGMENTS: Gauge "timberline_segments" [] Broker ("1") "Segment files.";
    MAPPED: Gauge "timberline_mapped_segments" [] Broker ("1") "Segment files mapped into memory.";
    POOL_SIZE: Gauge "timberline_segment_pool_bytes" [] Broker ("1") "Bytes of deleted segments that wait to become new ones, or are being freed.";
    SEGMENTS_REUSED: Counter "timberline_segments_reused_total" [] Broker ("1") "Segments that were made of deleted ones.";
    PRODUCERS_DROPPED: Counter "timberline_producers_forgotten_total" [] Broker ("1")
        "Producers that partitions led here forgot before `log.producer_expiry`, because each remembers 10,000. A batch that they repeat is written again.";

    // Compaction.
    COMPACTION_DIRTY: Gauge "timberline_compaction_dirty_bytes" [] Broker ("1") "Bytes of compacted topics here that are not compacted yet.";
    COMPACTION_SAVED: Gauge "timberline_compaction_saved_bytes" [] Broker ("1") "By how much compaction has made the replicas here smaller.";
    COMPACTION_PENDING: Gauge "timberline_compaction_pending_replicas" [] Broker ("1") "Replicas here whose compaction is decided and not finished.";
    COMPACTION_BYTES: Counter "timberline_compaction_io_bytes_total" [] Broker ("1") "Bytes that compaction has read and written; `compaction.rate` bounds them.";
    COMPACTION_PASSES: Counter "timberline_compaction_passes_total" [] Broker ("1") "Passes of compaction that were completed.";
    COMPACTION_FAILURES: Counter "timberline_compaction_failures_total" [] Broker ("1") "Passes that broke off, for want of space or at damage.";
    COMPACTION_MISMATCHES: Counter "timberline_compaction_mismatches_total" [] Broker ("1")
        "Times that a replica here and another one had different records after compaction.";

    // Between brokers.
    REPLICATION_LAG: Gauge "timberline_replication_lag_records" ["broker"] Broker ("brokers")
        "Records that a follower's stable storage lacks, over all partitions led here, as their leaders saw it within the last 0.2 s.";
    LEARNER_GAP: Gauge "timberline_learner_gap_bytes" [] Broker ("1")
        "Bytes of log that new replicas of partitions led here have still to get; 64 KiB for each may be counted too many.";
    PEER_SENT: Counter "timberline_peer_messages_sent_total" [] Broker ("1") "Messages sent to other brokers.";
    PEER_BATCHES: Counter "timberline_peer_batches_sent_total" [] Broker ("1") "Batches of such messages.";
    PEER_RECEIVED: Counter "timberline_peer_messages_received_total" [] Broker ("1") "Messages of other brokers.";
    PEER_DROPPED: Counter "timberline_peer_messages_dropped_total" [] Broker ("1")
        "Messages to other brokers that found no room, or nobody there.";
    PEER_BYTES_DROPPED: Counter "timberline_peer_bytes_dropped_total" [] Broker ("1") "Bytes of entries in them.";
    PEER_NEWS_DROPPED: Counter "timberline_peer_leaderships_dropped_total" [] Broker ("1")
        "News of leaders that found no room; they are told again.";
    PEER_MALFORMED: Counter "timberline_peer_malformed_total" [] Broker ("1")
        "Streams ended because of a malformed message.";
    PEER_CONNECTIONS: Counter "timberline_peer_connections_total" [] Broker ("1") "Connections made to other brokers.";

    // What waits.
    QUEUE_BYTES: Gauge "timberline_queue_bytes" ["queue"] Broker ("4")
        "Bytes that wait: in_flight (batches not acknowledged), unsynced (appended, not taken by a sync), shard_inbox (entries of other brokers), peers (messages to other brokers).";
    QUEUE_ITEMS: Gauge "timberline_queue_items" ["queue"] Broker ("1") "Items that wait in shard_inbox.";

    // Consumer groups.
    GROUP_LAG_RECORDS: Gauge "timberline_group_lag_records" ["group"] Broker ("`metrics.groups_max`")
        "Records behind the group's committed offsets, over the partitions that it has committed. At its coordinator; left out while a leader does not say.";
    GROUP_LAG_SECONDS: Gauge "timberline_group_lag_seconds" ["group"] Broker ("`metrics.groups_max`")
        "Age of the oldest record that the group has not committed: since its append, by the clock of its leader; 0 if there is none. At its coordinator; left out while a leader does not say.";
    GROUP_MEMBERS: Gauge "timberline_group_members" ["group"] Broker ("`metrics.groups_max`")
        "Members of the group. At its coordinator.";
    GROUP_REBALANCES: Counter "timberline_group_rebalances_total" ["group"] Broker ("`metrics.groups_max`")
        "Times that partitions were given to other members, since this broker coordinates the group.";
    GROUPS: Gauge "timberline_groups" [] Broker ("1") "Groups coordinated here.";
    GROUPS_LEFT_OUT: Gauge "timberline_groups_left_out" [] Broker ("1")
        "Groups coordinated here that have no series of their own, because of metrics.groups_max or metrics.group_partitions_max.";
    BUSY_GROUPS_LEFT_OUT: Gauge "timberline_groups_left_out_with_members" [] Broker ("1")
        "Those of them that have members: nobody hears of their lag.";
    GROUPS_DAMAGED: Gauge "timberline_groups_damaged" [] Broker ("1")
        "Groups coordinated here that wait for a repair, because their log has records that can't be read.";
    GROUPS_BROKEN: Gauge "timberline_group_partitions_unreadable" [] Broker ("1")
        "Partitions of the groups' topic that are led here and can't be read: their groups have no coordinator.";
    GROUP_LOG_INCONSISTENCIES: Counter "timberline_group_log_inconsistencies_total" [] Broker ("1")
        "Records of groups that did not fit those before them, or could not be read, when a coordinator began here.";
    TRANSACTION_LOG_INCONSISTENCIES: Counter "timberline_transaction_log_inconsistencies_total" [] Broker ("1")
        "Damaged ranges and invalid records that transaction coordinators skipped while reading their logs.";

    // Transactions.
    TRANSACTIONS_OPEN: Gauge "timberline_transactions_open" [] Broker ("1")
        "Transactions coordinated here that are open, or whose end some partition has not heard of.";
    TRANSACTION_AGE: Gauge "timberline_transaction_age_seconds" [] Broker ("1")
        "Age of the oldest of them; 0 without any. Readers of committed records wait for it.";
    TRANSACTIONS: Counter "timberline_transactions_total" ["outcome"] Broker ("2")
        "Transactions that ended here: committed, aborted.";
    TRANSACTIONS_HANGING: Counter "timberline_transactions_hanging_total" [] Broker ("1")
        "Transactions that no coordinator knew of, and that were aborted in a partition led here.";

    // A client's view.
    CANARY_LATENCY: Histogram "timberline_canary_end_to_end_seconds" ["broker"] Broker ("brokers")
        "Time from when this broker's canary should have sent a record to the broker's canary partition until it had read it back. With canary.enabled alone.";
    CANARY_UNAVAILABLE: Counter "timberline_canary_unavailable_seconds_total" ["broker"] Broker ("brokers")
        "Time in which this broker's canary could not write to or read from the broker's canary partition. With canary.enabled alone.";

    // The process.
    BUILD_INFO: Gauge "timberline_build_info" ["version"] Broker ("1") "1, with the version as a label.";
    CPU: Counter "process_cpu_seconds_total" [] Broker ("1") "CPU time used.";
    VIRTUAL: Gauge "process_virtual_memory_bytes" [] Broker ("1") "Address space.";
    RESIDENT: Gauge "process_resident_memory_bytes" [] Broker ("1") "Resident memory, mapped segments included.";
    STARTED: Gauge "process_start_time_seconds" [] Broker ("1") "Start of the process, since the Unix epoch.";
    OPEN_FDS: Gauge "process_open_fds" [] Broker ("1") "Open file descriptors.";
    MAX_FDS: Gauge "process_max_fds" [] Broker ("1") "File descriptors that may be open.";
    THREADS: Gauge "process_threads" [] Broker ("1") "Threads.";

    // By partition.
    LOG_START: Gauge "timberline_partition_log_start_offset" ["topic", "partition"] Detailed ("replicas")
        "First offset that is kept.";
    HIGH_WATERMARK: Gauge "timberline_partition_high_watermark" ["topic", "partition"] Detailed ("replicas")
        "Offset behind the last committed record, as the replica here knows.";
    PARTITION_SIZE: Gauge "timberline_partition_size_bytes" ["topic", "partition"] Detailed ("replicas") "Bytes on disk.";
    PARTITION_SEGMENTS: Gauge "timberline_partition_segments" ["topic", "partition"] Detailed ("replicas") "Segment files.";
    LEADER_EPOCH: Gauge "timberline_partition_leader_epoch" ["topic", "partition"] Detailed ("replicas")
        "The leader's term.";
    LEADS: Gauge "timberline_partition_leader" ["topic", "partition"] Detailed ("replicas") "1 if the replica here leads, otherwise 0.";
    PARTITION_LAG: Gauge "timberline_partition_replication_lag_records" ["topic", "partition", "broker"] Detailed ("replicas of partitions led here")
        "Records that a follower's stable storage lacks. At the leader alone.";
    PAIR_LAG_RECORDS: Gauge "timberline_group_partition_lag_records" ["group", "topic", "partition"] Detailed ("`metrics.group_partitions_max`")
        "Records behind the group's committed offset. At its coordinator; left out while the leader does not say.";
    PAIR_LAG_SECONDS: Gauge "timberline_group_partition_lag_seconds" ["group", "topic", "partition"] Detailed ("`metrics.group_partitions_max`")
        "Age of the oldest record that the group has not committed, 0 if there is none. At its coordinator; left out while the leader does not say.";

    // As kafka_exporter has them.
    K_BROKERS: Gauge "kafka_brokers" [] Kafka ("1") "Brokers that live.";
    K_PARTITIONS: Gauge "kafka_topic_partitions" ["topic"] Kafka ("topics") "Partitions of the topic.";
    K_CURRENT: Gauge "kafka_topic_partition_current_offset" ["partition", "topic"] Kafka ("partitions led here")
        "Offset behind the last committed record.";
    K_OLDEST: Gauge "kafka_topic_partition_oldest_offset" ["partition", "topic"] Kafka ("partitions led here")
        "First offset that is kept.";
    K_LEADER: Gauge "kafka_topic_partition_leader" ["partition", "topic"] Kafka ("partitions led here") "Id of the leader's broker.";
    K_PREFERRED: Gauge "kafka_topic_partition_leader_is_preferred" ["partition", "topic"] Kafka ("partitions led here")
        "1 if the preferred broker leads, otherwise 0.";
    K_IN_SYNC: Gauge "kafka_topic_partition_in_sync_replica" ["partition", "topic"] Kafka ("partitions led here")
        "Replicas that are in sync.";
    K_REPLICAS: Gauge "kafka_topic_partition_replicas" ["partition", "topic"] Kafka ("partitions led here") "Replicas.";
    K_UNDER: Gauge "kafka_topic_partition_under_replicated_partition" ["partition", "topic"] Kafka ("partitions led here")
        "1 if a replica is not in sync, otherwise 0.";
    K_GROUP_OFFSET: Gauge "kafka_consumergroup_current_offset" ["consumergroup", "partition", "topic"] Kafka ("`metrics.group_partitions_max`")
        "Committed offset.";
    K_GROUP_OFFSET_SUM: Untyped "kafka_consumergroup_current_offset_sum" ["consumergroup", "topic"] Kafka ("`metrics.group_partitions_max`")
        "Sum of the committed offsets of a topic's partitions.";
    K_LAG: Gauge "kafka_consumergroup_lag" ["consumergroup", "partition", "topic"] Kafka ("`metrics.group_partitions_max`")
        "Records behind the committed offset; -1 for a partition of which the group has committed nothing, while it has of others of the topic. Left out while the partition's leader does not say.";
    K_LAG_SUM: Untyped "kafka_consumergroup_lag_sum" ["consumergroup", "topic"] Kafka ("`metrics.group_partitions_max`")
        "Sum of the lags of a topic's partitions; left out while one of them is not known.";
    K_MEMBERS: Gauge "kafka_consumergroup_members" ["consumergroup"] Kafka ("`metrics.groups_max`") "Members of the group.";
}

/// The unit, as the name says it.
fn unit(spec: &Spec) -> &'static str {
    let name = spec.name;
    let ends = |end: &str| name.strip_suffix("_total").unwrap_or(name).ends_with(end);
    match () {
        () if ends("_seconds") => "seconds",
        () if ends("_bytes") || name.contains("_bytes_") => "bytes",
        () if ends("_records") || name.contains("_records_") || name.contains("_lag") => "records",
        () if name.contains("_offset") || ends("_high_watermark") => "offset",
        () => "",
    }
}

/// The page of metrics as Markdown; `docs/metrics.md` is this text.
pub fn reference_markdown() -> String {
    let mut text = String::from(
        "# Metrics\n\n\
         Made from `crates/node/src/metrics/catalog.rs`; do not edit by hand. `cargo test -p timberline-node` fails when it drifts, and \
         writes it anew with `UPDATE_DOCS=1`.\n\n\
         Every broker serves them on its HTTP port, in Prometheus' text format. A value that is not known is left out. Where one broker \
         alone tells something (a partition's leader, a group's coordinator, the controller), the others leave it out, so that sums over \
         all brokers are right. *Series* is how many one broker has at most; a histogram has as many for each of its buckets.\n\n\
         - What a scrape costs is bounded: one page is made at a time, and whoever asks meanwhile gets the same text.\n\
         - Lag of groups is looked up every `metrics.group_interval` for as long as somebody scrapes, and not while somebody waits: the \
         first scrape does not have it. Offsets that were never committed count nothing. Both figures are as of the last look.\n\
         - Labels of groups are bounded by `metrics.groups_max` and `metrics.group_partitions_max`; groups with members have \
         series first, then those that had some last. `timberline_groups_left_out` says how many have none. Set `metrics.groups_max` to 0 for none at all.\n\
         - `timberline_partition_unavailable_seconds` is an upper bound: a leader that dies was last heard up to a heartbeat before. What a \
         planned hand-over waits for the successor to catch up, at most 0.1 s, is not in it.\n",
    );
    for page in Page::ALL {
        let _ = writeln!(text, "\n## `{}`\n\n{}\n", page.path(), page.about());
        text.push_str("| metric | type | labels | unit | series | what it says |\n|---|---|---|---|---|---|\n");
        for spec in ALL.iter().filter(|spec| spec.page == page) {
            let labels: Vec<String> = spec
                .labels
                .iter()
                .map(|label| format!("`{label}`"))
                .collect();
            let _ = writeln!(
                text,
                "| `{}` | {} | {} | {} | {} | {} |",
                spec.name,
                spec.kind.name(),
                labels.join(", "),
                unit(spec),
                spec.bound,
                spec.help
            );
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_what_the_code_says() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/metrics.md");
        let page = reference_markdown();
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(path, &page).unwrap();
        }
        assert_eq!(std::fs::read_to_string(path).unwrap_or_default(), page);
    }

    #[test]
    fn names_follow_the_rules_and_are_given_once() {
        let mut seen = std::collections::BTreeSet::new();
        for spec in ALL {
            assert!(seen.insert(spec.name), "{} is there twice", spec.name);
            let counts = spec.kind == Type::Counter;
            assert_eq!(counts, spec.name.ends_with("_total"), "{}", spec.name);
            let ours = spec.name.starts_with("timberline_") || spec.name.starts_with("process_");
            let theirs = spec.name.starts_with("kafka_");
            assert!(if spec.page == Page::Kafka {
                theirs
            } else {
                ours
            });
            assert!(spec.help.ends_with('.') && !spec.help.contains(['\n', '\\', '|']));
        }
    }
}
