//! Metrics updated as events occur, in the broker's own registry. `exporter` serves them.
//!
//! `catalog` declares every metric. Hot paths use cached handles. `text` writes the values that are
//! read at scrape time.

pub mod catalog;
pub mod text;

use std::time::Duration;

use prometheus::core::Collector;
use prometheus::{
    Counter, CounterVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec,
    IntGauge, IntGaugeVec, Opts, Registry,
};
use timberline_storage::SyncKind;
use tonic::Code;

use crate::events::Reason;
use catalog::Spec;

const LATENCY_SECONDS: &[f64] = &[
    0.0001, 0.00025, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.015, 0.03, 0.06, 0.125, 0.25, 0.5, 1.0,
    2.5, 5.0, 10.0, 30.0,
];
/// Histogram buckets for partition downtime, ranging from the duration of a leadership transfer to
/// that of a manual intervention.
const UNAVAILABLE_SECONDS: &[f64] = &[
    0.005, 0.01, 0.025, 0.05, 0.1, 0.15, 0.2, 0.3, 0.4, 0.6, 0.8, 1.0, 2.0, 5.0, 10.0, 30.0, 120.0,
    600.0,
];
const BATCH_RECORDS: &[f64] = &[
    1.0, 4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0, 16384.0, 65536.0,
];

/// Metrics that are updated as events occur, rather than at scrape time.
pub struct Metrics {
    registry: Registry,
    requests: HistogramVec,
    produced_ok: Histogram,
    pub request_bytes: IntCounter,
    pub response_bytes: IntCounter,
    records_in: IntCounter,
    bytes_in: IntCounter,
    records_out: IntCounter,
    bytes_out: IntCounter,
    batch_records: Histogram,
    fsync: HistogramVec,
    fsync_journal: Histogram,
    fsync_direct: Histogram,
    commit: Histogram,
    connections: IntGaugeVec,
    elections: IntCounterVec,
    leader_changes: IntCounter,
    unavailable: Histogram,
    throttled_produce: Counter,
    throttled_transfer: Counter,
    canary_latency: HistogramVec,
    canary_unavailable: CounterVec,
    pub group_log_inconsistencies: IntCounter,
    pub transaction_log_inconsistencies: IntCounter,
    committed_transactions: IntCounter,
    aborted_transactions: IntCounter,
    pub transactions_hanging: IntCounter,
    pub compaction_mismatches: IntCounter,
}

fn options(spec: &Spec) -> Opts {
    Opts::new(spec.name, spec.help)
}

/// Creates and registers metrics.
struct Registrar<'a>(&'a Registry);

impl Registrar<'_> {
    fn register<C: prometheus::core::Collector + Clone + 'static>(
        &self,
        metric: prometheus::Result<C>,
    ) -> prometheus::Result<C> {
        let metric = metric?;
        self.0.register(Box::new(metric.clone()))?;
        Ok(metric)
    }

    fn counter(&self, spec: &Spec) -> prometheus::Result<IntCounter> {
        self.register(IntCounter::with_opts(options(spec)))
    }

    fn histograms(&self, spec: &Spec, buckets: &[f64]) -> prometheus::Result<HistogramVec> {
        let options = HistogramOpts::new(spec.name, spec.help).buckets(buckets.to_vec());
        self.register(HistogramVec::new(options, spec.labels))
    }

    fn histogram(&self, spec: &Spec, buckets: &[f64]) -> prometheus::Result<Histogram> {
        let none: [&str; 0] = [];
        Ok(self.histograms(spec, buckets)?.with_label_values(&none))
    }
}

impl Metrics {
    /// # Errors
    /// Fails only if two metrics have the same name.
    pub fn new() -> Result<Metrics, prometheus::Error> {
        let registry = Registry::new();
        let make = Registrar(&registry);
        let requests = make.histograms(&catalog::REQUESTS, LATENCY_SECONDS)?;
        let fsync = make.histograms(&catalog::FSYNC, LATENCY_SECONDS)?;
        let elections: IntCounterVec = make.register(IntCounterVec::new(
            options(&catalog::ELECTIONS),
            catalog::ELECTIONS.labels,
        ))?;
        for reason in Reason::ALL {
            // Initialize every series, so that the first event shows as an increase.
            elections.with_label_values(&[reason.name()]);
        }
        let transactions: IntCounterVec = make.register(IntCounterVec::new(
            options(&catalog::TRANSACTIONS),
            catalog::TRANSACTIONS.labels,
        ))?;
        let throttled: CounterVec = make.register(CounterVec::new(
            options(&catalog::THROTTLED),
            catalog::THROTTLED.labels,
        ))?;
        Ok(Metrics {
            produced_ok: requests.with_label_values(&["Produce", "OK"]),
            request_bytes: make.counter(&catalog::REQUEST_BYTES)?,
            response_bytes: make.counter(&catalog::RESPONSE_BYTES)?,
            records_in: make.counter(&catalog::RECORDS_IN)?,
            bytes_in: make.counter(&catalog::BYTES_IN)?,
            records_out: make.counter(&catalog::RECORDS_OUT)?,
            bytes_out: make.counter(&catalog::BYTES_OUT)?,
            batch_records: make.histogram(&catalog::BATCH_RECORDS, BATCH_RECORDS)?,
            fsync_journal: fsync.with_label_values(&["journal"]),
            fsync_direct: fsync.with_label_values(&["direct"]),
            commit: make.histogram(&catalog::COMMIT, LATENCY_SECONDS)?,
            connections: make.register(IntGaugeVec::new(
                options(&catalog::CONNECTIONS),
                catalog::CONNECTIONS.labels,
            ))?,
            leader_changes: make.counter(&catalog::LEADER_CHANGES)?,
            unavailable: make.histogram(&catalog::UNAVAILABLE, UNAVAILABLE_SECONDS)?,
            throttled_produce: throttled.with_label_values(&["produce"]),
            throttled_transfer: throttled.with_label_values(&["transfer"]),
            canary_latency: make.histograms(&catalog::CANARY_LATENCY, LATENCY_SECONDS)?,
            canary_unavailable: make.register(CounterVec::new(
                options(&catalog::CANARY_UNAVAILABLE),
                catalog::CANARY_UNAVAILABLE.labels,
            ))?,
            group_log_inconsistencies: make.counter(&catalog::GROUP_LOG_INCONSISTENCIES)?,
            transaction_log_inconsistencies: make
                .counter(&catalog::TRANSACTION_LOG_INCONSISTENCIES)?,
            committed_transactions: transactions.with_label_values(&["committed"]),
            aborted_transactions: transactions.with_label_values(&["aborted"]),
            transactions_hanging: make.counter(&catalog::TRANSACTIONS_HANGING)?,
            compaction_mismatches: make.counter(&catalog::COMPACTION_MISMATCHES)?,
            requests,
            fsync,
            elections,
            registry,
        })
    }

    /// The current values of all metrics.
    pub fn gathered(&self) -> Vec<prometheus::proto::MetricFamily> {
        self.registry.gather()
    }

    /// Counts a transaction whose outcome was decided.
    pub fn transaction_ended(&self, commits: bool) {
        match commits {
            true => self.committed_transactions.inc(),
            false => self.aborted_transactions.inc(),
        }
    }

    /// Records that a local replica won an election. `changed` is true if another broker was the
    /// previous leader.
    pub fn elected(&self, reason: Reason, changed: bool) {
        self.elections.with_label_values(&[reason.name()]).inc();
        self.leader_changes.inc_by(u64::from(changed));
    }

    /// Records an upper bound on how long a partition had no leader.
    pub fn unavailable(&self, span: Duration) {
        self.unavailable.observe(span.as_secs_f64());
    }

    /// Records how long a produce stream was throttled.
    pub fn throttled_produce(&self, span: Duration) {
        self.throttled_produce.inc_by(span.as_secs_f64());
    }

    /// Records how long a segment transfer to another broker was throttled.
    pub fn throttled_transfer(&self, span: Duration) {
        self.throttled_transfer.inc_by(span.as_secs_f64());
    }

    /// The canary metrics for a broker.
    pub fn canary(&self, broker: i32) -> (Histogram, Counter) {
        let broker = broker.to_string();
        (
            self.canary_latency.with_label_values(&[&broker]),
            self.canary_unavailable.with_label_values(&[&broker]),
        )
    }

    /// Drops the canary metrics of a removed broker.
    pub fn remove_canary(&self, broker: i32) {
        let broker = broker.to_string();
        // The series may not exist.
        let _ = self.canary_latency.remove_label_values(&[&broker]);
        let _ = self.canary_unavailable.remove_label_values(&[&broker]);
    }

    /// Records a completed request.
    pub fn record_request(&self, api: &str, code: Code, elapsed: Duration) {
        self.requests
            .with_label_values(&[api, code_name(code)])
            .observe(elapsed.as_secs_f64());
    }

    /// Records the response to a produced batch.
    pub fn committed(&self, code: Code, elapsed: Duration) {
        if code == Code::Ok {
            let seconds = elapsed.as_secs_f64();
            self.produced_ok.observe(seconds);
            self.commit.observe(seconds);
        } else {
            self.record_request("Produce", code, elapsed);
        }
    }

    /// Records that a client's batch was appended to the log.
    pub fn appended(&self, records: u64, bytes: u64) {
        self.records_in.inc_by(records);
        self.bytes_in.inc_by(bytes);
        self.batch_records.observe(records as f64);
    }

    /// Records that batches were sent to a consumer.
    pub fn sent(&self, records: u64, bytes: u64) {
        self.records_out.inc_by(records);
        self.bytes_out.inc_by(bytes);
    }

    pub fn synced(&self, kind: SyncKind, elapsed: Duration) {
        let seconds = elapsed.as_secs_f64();
        match kind {
            SyncKind::Journal => self.fsync_journal.observe(seconds),
            SyncKind::Direct => self.fsync_direct.observe(seconds),
            SyncKind::Checkpoint => self
                .fsync
                .with_label_values(&["checkpoint"])
                .observe(seconds),
            SyncKind::Table => self.fsync.with_label_values(&["table"]).observe(seconds),
        }
    }

    /// Total bytes and records received and sent since startup.
    pub fn totals(&self) -> Totals {
        Totals {
            records_in: self.records_in.get(),
            bytes_in: self.bytes_in.get(),
            bytes_out: self.bytes_out.get(),
        }
    }

    /// Cumulative histogram of record sync durations since startup, as ascending pairs of upper
    /// bound in seconds and count.
    pub fn sync_buckets(&self) -> Vec<(f64, u64)> {
        let kinds = [&self.fsync_journal, &self.fsync_direct];
        let families = kinds.into_iter().flat_map(Collector::collect);
        let mut sums: Vec<(f64, u64)> = Vec::new();
        for family in families {
            for metric in family.get_metric() {
                let histogram = metric.get_histogram();
                let own = histogram.get_bucket().iter();
                let own = own.map(|bucket| (bucket.upper_bound(), bucket.cumulative_count()));
                let all = (f64::INFINITY, histogram.get_sample_count());
                for (at, (bound, count)) in own.chain([all]).enumerate() {
                    match sums.get_mut(at) {
                        Some(sum) => sum.1 += count,
                        None => sums.push((bound, count)),
                    }
                }
            }
        }
        sums
    }

    /// The gauge of open connections of a listener.
    pub fn connections(&self, listener: &str) -> IntGauge {
        self.connections.with_label_values(&[listener])
    }
}

/// Inbound and outbound traffic since startup.
#[derive(Clone, Copy, Debug)]
pub struct Totals {
    pub records_in: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
}

/// The canonical name of a gRPC status code.
pub(crate) fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}
