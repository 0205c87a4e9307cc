//! Metrics, the canary, the console, logs and traces.

use super::SECOND;
use crate::schema::section;
use crate::setting::{HostNames, LogFormat};
use crate::units::Span;

section! {
    /// Metrics served on the HTTP listener.
    MetricsSection {
        /// Maximum number of consumer groups with their own series, per coordinating broker. Groups
        /// with members come first, then the most recently active.
        groups_max: usize = 200, 0 => 100_000;
        /// Maximum number of group and partition pairs for which each broker computes lag. Groups
        /// beyond the limit have no series.
        group_partitions_max: usize = 20_000, 0 => 1_000_000;
        /// Interval between updates of consumer group lag while metrics are being scraped.
        group_interval: Span = Span(5 * SECOND), Span(100) => Span(600 * SECOND);
    }
}

section! {
    /// A built-in client that measures latency and availability.
    CanarySection {
        /// Periodically produce to and consume from a partition on every broker.
        enabled: bool = false;
        /// Interval between probes.
        interval: Span = Span(SECOND), Span(10) => Span(600 * SECOND);
        /// Use the Kafka protocol instead of gRPC.
        kafka: bool = false;
        /// A probe that takes longer than this counts as failed.
        timeout: Span = Span(SECOND), Span(100) => Span(60 * SECOND);
    }
}

section! {
    /// The console, on the HTTP listener.
    ConsoleSection {
        /// Serve the console at /console/.
        enabled: bool = true;
        /// Allow the console to produce records, and to change topics, groups, queues, restore points
        /// and brokers. Without access control, anyone who reaches the HTTP listener can then do so.
        write: bool = false;
        /// Host names that the console accepts in addition to IP addresses, `localhost` and this
        /// host's name.
        hosts: HostNames = HostNames::default();
        /// Maximum number of console pages receiving live updates. Further requests get status 503.
        streams_max: usize = 32, 1 => 1000;
    }
}

section! {
    /// Broker logging.
    LoggingSection {
        /// Log filter, such as `info` or `info,timberline=debug`.
        filter: String = "info".to_owned();
        /// The format of log lines.
        format: LogFormat = LogFormat::Human;
    }
}

section! {
    /// Tracing of batches, exported over OTLP. Requires a binary built with the `otlp` feature.
    TelemetrySection {
        /// http://HOST:PORT of an OTLP/gRPC receiver. Empty: tracing is disabled.
        otlp_endpoint: String = String::new();
        /// Fraction of the batches without a `traceparent` that are traced. Other batches follow
        /// the sender's sampling flag.
        sample_ratio: f64 = 0.01, 0.0 => 1.0;
    }
}
