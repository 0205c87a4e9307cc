//! A client's metrics in a `prometheus` registry.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::core::Collector;
use prometheus::{HistogramOpts, HistogramVec, IntCounterVec, IntGaugeVec, Opts, Registry};

use crate::consumer::observer::{ClientObserver, ConsumerObserver};
use crate::error::{Error, HandlerError, Result};
use crate::options::ClientOptions;
use crate::producer::observer::{BatchInfo, ProducerObserver};

impl ClientOptions {
    /// Registers the [metrics](crate#metrics) of all producers and consumers of the client. Clients that are
    /// created from clones of these options share them.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if the registry already has these metrics.
    pub fn metrics(mut self, registry: &Registry) -> Result<Self> {
        let metrics = Metrics::register(registry).map_err(|error| Error::InvalidOption {
            option: "metrics",
            message: error.to_string(),
        })?;
        self.metrics = Some(Arc::new(metrics));
        Ok(self)
    }
}

#[derive(Clone, Debug)]
struct Metrics {
    produced_records: IntCounterVec,
    produced_bytes: IntCounterVec,
    failed_records: IntCounterVec,
    produce_seconds: HistogramVec,
    consumed_records: IntCounterVec,
    consumed_bytes: IntCounterVec,
    lag: IntGaugeVec,
    partitions: IntGaugeVec,
    commit_failures: IntCounterVec,
    handler_seconds: HistogramVec,
    handler_failures: IntCounterVec,
    dead_letters: IntCounterVec,
    waiting: IntGaugeVec,
}

fn add<C: Collector + Clone + 'static>(registry: &Registry, metric: C) -> prometheus::Result<C> {
    registry.register(Box::new(metric.clone())).map(|()| metric)
}

impl Metrics {
    fn register(registry: &Registry) -> prometheus::Result<Metrics> {
        let options = |name: &str, help: &str| Opts::new(name, help).namespace("timberline_client");
        let counter = |name, help, labels: &[&str]| {
            add(registry, IntCounterVec::new(options(name, help), labels)?)
        };
        let gauge = |name, help, labels: &[&str]| {
            add(registry, IntGaugeVec::new(options(name, help), labels)?)
        };
        let histogram = |name, help, labels: &[&str]| {
            let buckets = prometheus::exponential_buckets(0.001, 2.0, 17)?;
            add(
                registry,
                HistogramVec::new(
                    HistogramOpts::from(options(name, help)).buckets(buckets),
                    labels,
                )?,
            )
        };
        let (topic, group, both) = (&["topic"], &["group"], &["group", "topic"]);
        Ok(Metrics {
            produced_records: counter("produced_records_total", "Acknowledged records.", topic)?,
            produced_bytes: counter(
                "produced_bytes_total",
                "Bytes of acknowledged batches.",
                topic,
            )?,
            failed_records: counter(
                "produce_failures_total",
                "Records whose delivery has failed.",
                topic,
            )?,
            produce_seconds: histogram(
                "produce_seconds",
                "Time until a batch is acknowledged.",
                topic,
            )?,
            consumed_records: counter("consumed_records_total", "Received records.", both)?,
            consumed_bytes: counter("consumed_bytes_total", "Bytes of received batches.", both)?,
            lag: gauge(
                "lag_records",
                "Offsets from the first unfinished record to the end.",
                &["group", "topic", "partition"],
            )?,
            partitions: gauge(
                "assigned_partitions",
                "Partitions that the members hold.",
                group,
            )?,
            commit_failures: counter("commit_failures_total", "Failed attempts to commit.", group)?,
            handler_seconds: histogram(
                "handler_seconds",
                "Duration of handlers that have succeeded.",
                both,
            )?,
            handler_failures: counter(
                "handler_failures_total",
                "Failed attempts of handlers.",
                both,
            )?,
            dead_letters: counter(
                "dead_letters_total",
                "Stored dead letters, by their original's topic.",
                both,
            )?,
            waiting: gauge(
                "waiting",
                "Members whose handlers wait for a dependency.",
                group,
            )?,
        })
    }
}

impl ClientObserver for Metrics {
    fn producer(&self) -> Arc<dyn ProducerObserver> {
        Arc::new(self.clone())
    }

    fn consumer(&self, group: &str) -> Arc<dyn ConsumerObserver> {
        Arc::new(OfConsumer {
            metrics: self.clone(),
            group: group.to_owned(),
            measured: Mutex::default(),
            partitions: AtomicI64::new(0),
            waiting: AtomicI64::new(0),
        })
    }
}

impl ProducerObserver for Metrics {
    fn batch_acknowledged(&self, batch: &BatchInfo<'_>, took: Duration) {
        let labels = &[batch.topic];
        self.produced_records
            .with_label_values(labels)
            .inc_by(batch.records.into());
        self.produced_bytes
            .with_label_values(labels)
            .inc_by(batch.bytes as u64);
        self.produce_seconds
            .with_label_values(labels)
            .observe(took.as_secs_f64());
    }

    fn batch_failed(&self, batch: &BatchInfo<'_>, _: &Error) {
        self.failed_records
            .with_label_values(&[batch.topic])
            .inc_by(batch.records.into());
    }
}

/// Dropping this withdraws the consumer's part of the gauges.
struct OfConsumer {
    metrics: Metrics,
    group: String,
    /// The topics and partitions that have a lag series.
    measured: Mutex<BTreeSet<(String, String)>>,
    partitions: AtomicI64,
    waiting: AtomicI64,
}

impl OfConsumer {
    /// Several members of a group may run in one process, so each adds its own part.
    fn contribute(&self, gauge: &IntGaugeVec, part: &AtomicI64, value: i64) {
        let before = part.swap(value, Ordering::Relaxed);
        gauge.with_label_values(&[&self.group]).add(value - before);
    }
}

impl ConsumerObserver for OfConsumer {
    fn batch_received(&self, batch: &BatchInfo<'_>) {
        let (metrics, labels) = (&self.metrics, &[&self.group, batch.topic]);
        metrics
            .consumed_records
            .with_label_values(labels)
            .inc_by(batch.records.into());
        metrics
            .consumed_bytes
            .with_label_values(labels)
            .inc_by(batch.bytes as u64);
    }

    fn lag_measured(&self, topic: &str, partition: i32, lag: i64) {
        let partition = partition.to_string();
        self.metrics
            .lag
            .with_label_values(&[&self.group, topic, &partition])
            .set(lag);
        self.measured.lock().insert((topic.to_owned(), partition));
    }

    fn assignment_changed(&self, partitions: usize) {
        // The next measurement restores the series of the partitions that remain.
        for (topic, partition) in std::mem::take(&mut *self.measured.lock()) {
            let _ = self
                .metrics
                .lag
                .remove_label_values(&[&self.group, &topic, &partition]);
        }
        self.contribute(
            &self.metrics.partitions,
            &self.partitions,
            partitions as i64,
        );
        // An alert needs the series before the first wait.
        self.metrics.waiting.with_label_values(&[&self.group]);
    }

    fn commit_failed(&self, _: &Error) {
        self.metrics
            .commit_failures
            .with_label_values(&[&self.group])
            .inc();
    }

    fn record_handled(&self, topic: &str, _: i32, took: Duration) {
        self.metrics
            .handler_seconds
            .with_label_values(&[&self.group, topic])
            .observe(took.as_secs_f64());
    }

    fn handler_failed(&self, topic: &str, _: i32, _: &HandlerError) {
        self.metrics
            .handler_failures
            .with_label_values(&[&self.group, topic])
            .inc();
    }

    fn dead_letter_written(&self, topic: &str, _: i32) {
        self.metrics
            .dead_letters
            .with_label_values(&[&self.group, topic])
            .inc();
    }

    fn wait_changed(&self, error: Option<&HandlerError>) {
        self.contribute(&self.metrics.waiting, &self.waiting, error.is_some().into());
    }
}

impl Drop for OfConsumer {
    fn drop(&mut self) {
        if !self.group.is_empty() {
            self.assignment_changed(0);
            self.wait_changed(None);
        }
    }
}
