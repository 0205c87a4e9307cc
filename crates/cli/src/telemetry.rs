//! Broker logging to standard error, and span export over OTLP.
//!
//! `logging.format` selects text or JSON. Recent lines are kept for `/debug/log`. Span export
//! requires the `otlp` feature; without it, configuring an endpoint is an error.

use std::io::{self, IsTerminal, Write};
use std::sync::Mutex;

use timberline_broker::config::{LogFormat, nearest};
use timberline_broker::{BrokerConfig, LogTail};
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::Tee;

use crate::failure::Failure;

/// Capacity of the preallocated log queue.
const LINES_MAX: usize = 4096;

/// Guard of the log writer thread. Dropping it flushes queued lines unless the output is blocked.
static WRITER: Mutex<Option<WorkerGuard>> = Mutex::new(None);

pub(crate) fn start_logging(config: &BrokerConfig) -> Result<(), Failure> {
    // The S3 client logs every retry. The broker reports failed requests itself, at a limited rate.
    let filter = format!("object_store=off,{}", config.logging.filter);
    let filter = EnvFilter::try_new(filter).map_err(|error| {
        Failure::usage(format!("log filter `{}`: {error}", config.logging.filter))
            .next("Use a filter such as `info` or `info,timberline=debug`.")
    })?;
    for (directive, level) in misspelt_levels(&config.logging.filter) {
        let message =
            format!("log filter: `{directive}` is not a log level; did you mean `{level}`?");
        let _ = writeln!(io::stderr(), "warning: {message}");
    }
    // Drop log lines instead of blocking the broker on a stalled or closed reader.
    let (stderr, writer) = NonBlockingBuilder::default()
        .buffered_lines_limit(LINES_MAX)
        .finish(io::stderr());
    if let Ok(mut slot) = WRITER.lock() {
        *slot = Some(writer);
    }
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .log_internal_errors(false)
        .with_writer(move || OneLine(Tee::new(stderr.clone(), LogTail::writer())));
    match config.logging.format {
        LogFormat::Human => builder.with_ansi(io::stderr().is_terminal()).init(),
        LogFormat::Json => builder.json().init(),
    }
    Ok(())
}

/// Escapes the control characters within an event, so that a user's text cannot start a line.
/// The formatter writes each event at once, and has handled the escape character.
struct OneLine<W>(W);

impl<W: Write> Write for OneLine<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let (text, end) = event.split_at(event.len() - usize::from(event.ends_with(b"\n")));
        let mut line = Vec::with_capacity(event.len());
        for byte in text {
            match byte.is_ascii_control() && *byte != 0x1b {
                true => line.extend(byte.escape_ascii()),
                false => line.push(*byte),
            }
        }
        line.extend(end);
        self.0.write_all(&line).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Flushes buffered log lines.
pub(crate) fn finish_logging() {
    if let Ok(mut slot) = WRITER.lock() {
        slot.take();
    }
}

/// Finds misspelt levels, which would be treated as targets and silence all other logs.
fn misspelt_levels(filter: &str) -> Vec<(&str, &'static str)> {
    const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
    let directives = filter.split(',').map(str::trim);
    let bare = directives.filter(|directive| !directive.contains(['=', '[', ':']));
    let unknown = bare.filter(|directive| {
        !LEVELS
            .iter()
            .any(|level| level.eq_ignore_ascii_case(directive))
    });
    unknown
        .filter_map(|directive| Some((directive, nearest(directive, LEVELS.into_iter())?)))
        .collect()
}

/// Exports trace spans until stopped or dropped.
pub(crate) struct Spans {
    #[cfg(feature = "otlp")]
    provider: Option<opentelemetry_sdk::trace::SdkTracerProvider>,
}

#[cfg(not(feature = "otlp"))]
impl Spans {
    pub(crate) fn start(config: &BrokerConfig) -> Result<Spans, Failure> {
        match config.telemetry.otlp_endpoint.as_str() {
            "" => Ok(Spans {}),
            _ => Err(Failure::usage(
                "telemetry.otlp_endpoint: this binary was built without OTLP support",
            ).reason(crate::failure::NOT_BUILT)
            .next("Rebuild with `cargo build --release --bin timberline --features otlp`, or leave the key empty.")),
        }
    }

    pub(crate) async fn stop(self) {}
}

#[cfg(feature = "otlp")]
impl Spans {
    /// Installs the global tracer provider on the current runtime. Spans that cannot be exported
    /// are dropped, which is logged.
    pub(crate) fn start(config: &BrokerConfig) -> Result<Spans, Failure> {
        use opentelemetry::KeyValue;
        use opentelemetry_otlp::WithExportConfig;
        use opentelemetry_sdk::Resource;
        use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};

        let endpoint = config.telemetry.otlp_endpoint.as_str();
        if endpoint.is_empty() {
            return Ok(Spans { provider: None });
        }
        let exporter = opentelemetry_otlp::SpanExporter::builder()
            .with_tonic()
            .with_endpoint(endpoint)
            .with_timeout(EXPORT_TIMEOUT)
            .build()
            .map_err(|error| Failure::usage(format!("telemetry.otlp_endpoint: {error}")))?;
        let resource = Resource::builder()
            .with_service_name("timberline")
            .with_attributes([
                KeyValue::new("service.version", timberline_broker::version::current()),
                KeyValue::new("service.instance.id", config.broker.id.to_string()),
                KeyValue::new("timberline.rack", config.broker.rack.clone()),
            ])
            .build();
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            // The broker creates spans only for batches that were already sampled.
            .with_sampler(Sampler::AlwaysOn)
            .with_resource(resource)
            .build();
        opentelemetry::global::set_tracer_provider(provider.clone());
        tracing::info!(
            endpoint,
            sample_ratio = config.telemetry.sample_ratio,
            "exporting trace spans"
        );
        Ok(Spans {
            provider: Some(provider),
        })
    }

    /// Exports the remaining spans, with a timeout.
    pub(crate) async fn stop(self) {
        let Some(provider) = self.provider else {
            return;
        };
        let stopped =
            tokio::task::spawn_blocking(move || provider.shutdown_with_timeout(EXPORT_TIMEOUT));
        if let Ok(Err(error)) = stopped.await {
            tracing::warn!(%error, "failed to export the remaining trace spans");
        }
    }
}

/// Timeout for each export, including the final flush.
#[cfg(feature = "otlp")]
const EXPORT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::{OneLine, misspelt_levels};

    #[test]
    fn an_event_is_written_as_one_line() {
        let mut log = OneLine(Vec::new());
        log.write_all("denied: é\r\nINFO\n".as_bytes()).unwrap();
        assert_eq!(log.0, "denied: é\\r\\nINFO\n".as_bytes());
    }

    #[test]
    fn misspelt_levels_are_reported() {
        assert_eq!(misspelt_levels("wran"), [("wran", "warn")]);
        assert_eq!(misspelt_levels("INFO,timberline=debug,hyper"), []);
    }
}
