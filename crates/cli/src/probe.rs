//! `timberline probe`: health checks for environments without an HTTP client.

use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::connect::TlsArgs;
use crate::failure::{Failure, TLS_REFUSED, UNREACHABLE};
use crate::output::print_text;
use crate::ports::{self, Protocol};
use crate::values::parse_duration;

/// Response size limit. A broker responds with a single line.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Check a broker's liveness, readiness or startup. The exit code is 3 on failure, and 1 if the
/// broker is unreachable.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline probe
  timberline probe livez --http broker1:7073

In a container: HEALTHCHECK CMD [\"/timberline\", \"probe\"]")]
pub(crate) struct ProbeArgs {
    /// The probe to run.
    #[arg(value_enum, default_value_t)]
    probe: Probe,

    /// The broker's HTTP listener.
    #[arg(
        long,
        env = "TIMBERLINE_LISTEN__HTTP",
        default_value = "127.0.0.1:7073",
        value_name = "HOST:PORT"
    )]
    http: String,

    /// Response timeout.
    #[arg(long, default_value = "2s", value_parser = parse_duration, value_name = "TIME")]
    timeout: Duration,

    #[command(flatten)]
    tls: TlsArgs,
}

#[derive(Clone, Copy, Debug, Default, ValueEnum)]
enum Probe {
    /// The broker is ready: recovered, writable, not draining, and the metadata has a leader.
    #[default]
    Readyz,
    /// The broker process responds.
    Livez,
    /// The broker has finished starting.
    Startupz,
}

impl Probe {
    fn path(self) -> &'static str {
        match self {
            Probe::Readyz => "/readyz",
            Probe::Livez => "/livez",
            Probe::Startupz => "/startupz",
        }
    }
}

pub(crate) fn run(args: &ProbeArgs) -> Result<(), Failure> {
    let unreachable = |reason: &str| {
        Failure::failed(format!("no response from {}: {reason}", args.http))
            .reason(UNREACHABLE)
            .next("Start the broker, or specify its HTTP listener with --http HOST:PORT.")
    };
    let tls = args.tls.load()?;
    let response = timberline_tls::http::get(
        &args.http,
        args.probe.path(),
        tls.as_ref(),
        None,
        RESPONSE_BYTES_MAX,
    );
    // No worker threads: a health check must also work at the container's PID limit.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| unreachable(&error.to_string()))?;
    let response = runtime.block_on(async { tokio::time::timeout(args.timeout, response).await });
    runtime.shutdown_background();
    let reason = match response {
        Ok(Ok((status, body))) => match (status.as_u16(), String::from_utf8_lossy(&body)) {
            (200, text) => return print_text(&text),
            (400, text) => text.trim_end().to_owned(),
            (_, text) => return Err(Failure::unhealthy(text.trim_end())),
        },
        Ok(Err(error)) => error.to_string(),
        Err(_) => return Err(unreachable("the request timed out")),
    };
    let found = ports::detect(&args.http, tls.as_ref());
    let tls_failure =
        |cause: &str| Failure::failed(format!("{} {cause}", args.http)).reason(TLS_REFUSED);
    Err(match (found, &tls) {
        (Some(Protocol::Tls), None) => ports::requires_tls(&args.http, Protocol::Http),
        (Some(Protocol::Tls), Some(_)) => {
            tls_failure(&format!("rejected an HTTPS request: {reason}"))
                .next("Check --tls-ca, --tls-certificate if the broker requires one, and that --http is the HTTP listener, by default port 7073.")
        }
        (Some(Protocol::Http), Some(_)) => {
            tls_failure("does not use TLS").next("Omit --tls and --tls-ca (TIMBERLINE_TLS_CA).")
        }
        _ => found
            .and_then(|found| ports::mismatch(&args.http, found, Protocol::Http, "--http"))
            .unwrap_or_else(|| unreachable(&reason)),
    })
}
