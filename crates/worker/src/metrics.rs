//! Per-partition worker metrics, as values and in the Prometheus text format.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus::{CounterVec, GaugeVec, Opts, Registry, TextEncoder};

/// A partition's metrics since it was assigned to this worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionMetrics {
    /// The input partition.
    pub partition: i32,
    /// Whether the worker is consuming the partition. False during a restore and after a failure.
    pub is_reading: bool,
    /// Lag in records: the last reported high watermark minus the consumer's position.
    pub lag_records: Option<u64>,
    /// The watermark in milliseconds since the Unix epoch; `None` before the first event.
    pub watermark_ms: Option<i64>,
    /// Records processed, including replays.
    pub records: u64,
    /// Committed dead letters of the kind `invalid`.
    pub invalid_records: u64,
    /// Committed dead letters of the kind `late`.
    pub late_records: u64,
    /// Number of events that were too far ahead of the worker's clock to advance the watermark.
    pub future_records: u64,
    /// Number of rollbacks to the last checkpoint.
    pub failures: u64,
    /// Number of committed snapshots.
    pub snapshots: u64,
    /// Time since a checkpoint last committed or found no changes.
    pub snapshot_age: Duration,
    /// Total size of the committed snapshot's data files.
    pub snapshot_bytes: u64,
    /// Size of the changes in the last checkpoint.
    pub snapshot_changed_bytes: u64,
    /// Duration of the last checkpoint: upload, commit and local write.
    pub snapshot_duration: Duration,
    /// Bytes uploaded for state changes and merged snapshot files.
    pub uploaded_bytes: u64,
    /// Bytes downloaded to restore the local store.
    pub restored_bytes: u64,
    /// Time taken most recently to claim the partition and restore its state.
    pub restore_duration: Duration,
}

/// A metric's name, help text and value function. Names that end with `_total` are counters.
type Family = (
    &'static str,
    &'static str,
    fn(&PartitionMetrics) -> Option<f64>,
);

#[rustfmt::skip]
pub(crate) const FAMILIES: &[Family] = &[
    ("reading", "1 while the partition is read, 0 during a restore and after a failure.", |m| Some(u8::from(m.is_reading).into())),
    ("lag_records", "Records from the position to the high watermark.", |m| Some(m.lag_records? as f64)),
    ("watermark_seconds", "The watermark in seconds since the Unix epoch.", |m| Some(m.watermark_ms? as f64 / 1e3)),
    ("records_total", "Records processed, including replays.", |m| Some(m.records as f64)),
    ("invalid_records_total", "Dead letters of records that could not be parsed.", |m| Some(m.invalid_records as f64)),
    ("late_records_total", "Dead letters of events whose windows were closed.", |m| Some(m.late_records as f64)),
    ("future_records_total", "Events too far ahead of the worker's clock to move the watermark.", |m| Some(m.future_records as f64)),
    ("failures_total", "Rollbacks of the partition to its last checkpoint.", |m| Some(m.failures as f64)),
    ("snapshots_total", "Committed snapshots.", |m| Some(m.snapshots as f64)),
    ("snapshot_age_seconds", "Time since a checkpoint last committed or found no changes.", |m| Some(m.snapshot_age.as_secs_f64())),
    ("snapshot_bytes", "Size of the committed snapshot.", |m| Some(m.snapshot_bytes as f64)),
    ("snapshot_changed_bytes", "Size of the changes in the last checkpoint.", |m| Some(m.snapshot_changed_bytes as f64)),
    ("snapshot_duration_seconds", "Duration of the last checkpoint.", |m| Some(m.snapshot_duration.as_secs_f64())),
    ("uploaded_bytes_total", "Bytes uploaded for changes and merged runs.", |m| Some(m.uploaded_bytes as f64)),
    ("restored_bytes_total", "Bytes downloaded to restore the local store.", |m| Some(m.restored_bytes as f64)),
    ("restore_duration_seconds", "Duration of the last claim and restore.", |m| Some(m.restore_duration.as_secs_f64())),
];

/// A handle on a worker's metrics. Clones share them.
#[derive(Clone)]
pub struct Metrics {
    group: Arc<str>,
    partitions: Arc<Mutex<BTreeMap<i32, Recorder>>>,
}

/// The handle that a partition's thread uses to update its metrics.
#[derive(Clone)]
pub(crate) struct Recorder {
    pub(crate) partition: i32,
    /// The metrics, and when the snapshot was last up to date.
    values: Arc<Mutex<(PartitionMetrics, Instant)>>,
}

impl Recorder {
    pub(crate) fn update(&self, change: impl FnOnce(&mut PartitionMetrics)) {
        change(&mut self.values.lock().0);
    }

    pub(crate) fn snapshot_is_current(&self) {
        self.values.lock().1 = Instant::now();
    }

    pub(crate) fn read(&self) -> PartitionMetrics {
        let (values, current_at) = self.values.lock().clone();
        PartitionMetrics {
            partition: self.partition,
            snapshot_age: current_at.elapsed(),
            ..values
        }
    }
}

impl Metrics {
    pub(crate) fn new(group: &str) -> Metrics {
        Metrics {
            group: group.into(),
            partitions: Arc::default(),
        }
    }

    pub(crate) fn add(&self, partition: i32) -> Recorder {
        let values = Arc::new(Mutex::new((PartitionMetrics::default(), Instant::now())));
        let recorder = Recorder { partition, values };
        self.partitions.lock().insert(partition, recorder.clone());
        recorder
    }

    pub(crate) fn remove(&self, partition: i32) {
        self.partitions.lock().remove(&partition);
    }

    /// Returns the metrics of each assigned partition, sorted by partition.
    pub fn partitions(&self) -> Vec<PartitionMetrics> {
        self.partitions
            .lock()
            .values()
            .map(Recorder::read)
            .collect()
    }

    /// Encodes the metrics in the Prometheus text format, as `timberline_worker_…` with `group` and
    /// `partition` labels.
    pub fn encode(&self) -> String {
        self.try_encode()
            .expect("names and labels are valid, and each is used once")
    }

    fn try_encode(&self) -> prometheus::Result<String> {
        let (registry, partitions) = (Registry::new(), self.partitions());
        for (name, help, value) in FAMILIES {
            let opts = Opts::new(format!("timberline_worker_{name}"), *help)
                .const_label("group", &*self.group);
            let values = partitions
                .iter()
                .filter_map(|metrics| Some(([metrics.partition.to_string()], value(metrics)?)));
            if name.ends_with("_total") {
                let counters = CounterVec::new(opts, &["partition"])?;
                values.for_each(|(label, value)| counters.with_label_values(&label).inc_by(value));
                registry.register(Box::new(counters))?;
            } else {
                let gauges = GaugeVec::new(opts, &["partition"])?;
                values.for_each(|(label, value)| gauges.with_label_values(&label).set(value));
                registry.register(Box::new(gauges))?;
            }
        }
        TextEncoder::new().encode_to_string(&registry.gather())
    }
}
