//! `timberline drill soak`.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::Args;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SigningKey};
use serde_json::json;
use timberline_workload::drill::soak::{
    self, DAYS_MIN, SoakEvent, SoakFigures, SoakOptions, SoakReport, SoakRow,
};

use super::{CommonArgs, DrillDir, print_progress, show};
use crate::certificates::{self, CertificateSpec, Existing};
use crate::failure::Failure;
use crate::output::{columns, key_values};
use crate::signals::until_signal;
use crate::values::parse_duration;

/// The subject, issuer and audience of the test token.
const SERVICE: &str = "service";
const ISSUER: &str = "timberline-drill";
const AUDIENCE: &str = "timberline";
/// Token lifetime, which exceeds the duration of any drill.
const TOKEN_LIFETIME: Duration = Duration::from_hours(7 * 24);
/// Size in bytes of each integer in a P-256 signature.
const NUMBER_BYTES: usize = 32;

/// Run a soak test that simulates long-term use and checks for resource leaks.
///
/// Each simulated day includes short-lived topics, groups, queues and producers, configuration
/// changes, commits, connections, users, restarts and membership changes, with TLS, authentication
/// and backup. After the first week, half-way and at the end, the cluster idles until temporary
/// state expires and is then measured. Exit code 1 if a measurement grew beyond its limit. Timings
/// are checked only for 28 days or more.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline drill soak                                       four weeks, in about ten minutes\n  timberline drill soak --days 365                            a year\n  timberline drill soak --days 3 --portion 10 --expiry 2s     half a minute"
)]
pub(super) struct SoakArgs {
    /// Number of simulated days; each takes a few seconds.
    #[arg(short = 'n', long, default_value_t = 28, value_parser = clap::value_parser!(u32).range(i64::from(DAYS_MIN)..=3650))]
    days: u32,
    /// Scale the daily workload to this percentage.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100), value_name = "PERCENT")]
    portion: u32,
    /// Expiry time for producers, offsets and restore points. The cluster idles for three times this
    /// duration before it is measured.
    #[arg(long, default_value = "1m", value_parser = parse_duration, value_name = "TIME")]
    expiry: Duration,
    #[command(flatten)]
    place: CommonArgs,
}

pub(super) async fn run(args: SoakArgs) -> Result<(), Failure> {
    let drill_dir = DrillDir::new(args.place.dir.clone())?;
    let output = args.place.output;
    let mut cluster = args.place.cluster(drill_dir.path())?;
    let certificates = drill_dir.path().join("certificates");
    let hosts = ["localhost", "127.0.0.1"].map(str::to_owned);
    let clients = ["admin".to_owned()];
    certificates::generate(&CertificateSpec {
        dir: &certificates,
        ca: None,
        hosts: &hosts,
        clients: &clients,
        existing: Existing::Reject,
    })?;
    let keys = certificates.join("jwks.json");
    let token = token(&keys)?;
    let login = [
        format!("access.token_keys_file={}", keys.display()),
        format!("access.token_issuer={ISSUER}"),
        format!("access.token_audience={AUDIENCE}"),
    ];
    let settings = certificates::settings(&certificates);
    for setting in settings.into_iter().chain(login) {
        cluster.flags.extend(["--set".to_owned(), setting]);
    }
    let options = SoakOptions {
        cluster,
        certificates,
        token: (token, SERVICE.to_owned()),
        days: args.days,
        portion: args.portion,
        expiry: args.expiry,
    };
    let days = args.days;
    let progress = |event: SoakEvent| print_progress(&format_event(days, &event));
    let report = match until_signal(soak::run(&options, Box::new(progress))).await? {
        Ok(report) => report,
        Err(error) => return Err(drill_dir.keep_for(error.into())),
    };
    show(output, &report, || summary(&report))?;
    let broken: Vec<_> = report
        .failed_checks()
        .map(|row| row.what.as_str())
        .collect();
    broken
        .is_empty()
        .ok_or_else(|| drill_dir.keep_for(Failure::failed(format!("grown: {}", broken.join("; ")))))
}

/// Signs a token as an identity provider would, and writes the verification key.
fn token(keys: &Path) -> Result<String, Failure> {
    let failed = |error: rcgen::Error| Failure::failed(format!("signing a token: {error}"));
    let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
    // An uncompressed point is the byte 0x04 followed by both coordinates.
    let (x, y) = pair.der_bytes()[1..].split_at(NUMBER_BYTES);
    let key = json!({"kty": "EC", "crv": "P-256", "x": encode(x), "y": encode(y)});
    std::fs::write(keys, json!({"keys": [key]}).to_string())
        .map_err(|error| Failure::failed(format!("{}: {error}", keys.display())))?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let until = (now.unwrap_or_default() + TOKEN_LIFETIME).as_secs();
    let claims = json!({"iss": ISSUER, "aud": AUDIENCE, "exp": until, "sub": SERVICE});
    let header = encode(br#"{"alg":"ES256"}"#);
    let text = format!("{header}.{}", encode(claims.to_string().as_bytes()));
    let signature = pair.sign(text.as_bytes()).map_err(failed)?;
    let numbers = der_to_fixed(&signature)
        .ok_or_else(|| Failure::failed("signing a token: malformed signature".to_owned()))?;
    Ok(format!("{text}.{}", encode(&numbers)))
}

/// Converts a DER-encoded ECDSA signature to the fixed-width form that JWTs use.
fn der_to_fixed(signature: &[u8]) -> Option<Vec<u8>> {
    let mut rest = signature.strip_prefix(&[0x30])?.get(1..)?;
    let mut both = Vec::with_capacity(2 * NUMBER_BYTES);
    for _ in 0..2 {
        let (length, tail) = rest.strip_prefix(&[0x02])?.split_first()?;
        let (number, tail) = tail.split_at_checked(usize::from(*length))?;
        // Strip DER's leading sign byte.
        let number = &number[number.iter().take_while(|byte| **byte == 0).count()..];
        both.extend(vec![0; NUMBER_BYTES.checked_sub(number.len())?]);
        both.extend(number);
        rest = tail;
    }
    Some(both)
}

fn format_event(days: u32, event: &SoakEvent) -> String {
    match event {
        SoakEvent::Started { bootstrap, dir } => {
            format!("brokers at {bootstrap}, logs in {}\n", dir.display())
        }
        SoakEvent::Day { day, elapsed } => {
            format!("day {day} of {days} took {:.1} s\n", elapsed.as_secs_f64())
        }
        SoakEvent::Idling { time } => {
            format!("idling for {:.0} s\n", time.as_secs_f64())
        }
        SoakEvent::Measured(figures) => format_measurement(figures),
        _ => String::new(),
    }
}

fn format_measurement(figures: &SoakFigures) -> String {
    format!(
        "measured: {:.1} MB of memory, {:.1} MB after a restart, {:.0} open files, {:.1} MB in {:.0} files on disk, start {:.0} ms\n",
        figures.memory_mb,
        figures.restarted_memory_mb,
        figures.open_files,
        figures.disk_mb,
        figures.disk_files,
        figures.start_ms,
    )
}

fn summary(report: &SoakReport) -> String {
    let counts = &report.counts;
    let figure = |value: f64| match value {
        ..10.0 => format!("{value:.2}"),
        _ => format!("{value:.1}"),
    };
    let verdict = |row: &SoakRow| match (row.judged, row.holds) {
        (false, _) => "",
        (_, true) => "holds",
        (_, false) => "GROWN",
    };
    let row = |row: &SoakRow| {
        vec![
            row.what.clone(),
            figure(row.first),
            figure(row.middle),
            figure(row.last),
            figure(row.limit),
            verdict(row).to_owned(),
        ]
    };
    let headers = ["", "FIRST WEEK", "HALF-WAY", "END", "AT MOST", "VERDICT"];
    let facts = key_values(&[
        (
            "days",
            format!("{} in {:.0} s", report.days, report.seconds),
        ),
        ("topics", counts.topics.to_string()),
        ("groups", counts.groups.to_string()),
        (
            "producers",
            format!(
                "{}, and {} retried batches",
                counts.producers, counts.repeated
            ),
        ),
        ("changes of settings", counts.settings.to_string()),
        ("commits", counts.commits.to_string()),
        (
            "connections",
            format!("{}, and {} streams", counts.connections, counts.streams),
        ),
        ("users", counts.users.to_string()),
        (
            "queues",
            format!("{}, and {} jobs", counts.queues, counts.jobs),
        ),
        ("restore points", counts.restore_points.to_string()),
        (
            "brokers",
            format!(
                "{} restarts, {} joined and left",
                counts.restarts, counts.brokers
            ),
        ),
    ]);
    let rows = report.rows.iter().map(row).collect();
    format!("{facts}\n{}", columns(&headers, &headers[1..5], rows))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_are_converted_to_fixed_width() {
        let mut signature = vec![0x30, 0, 0x02, 33, 0];
        signature.extend([0x80; 32]);
        signature.extend([0x02, 2, 1, 2]);
        let both = der_to_fixed(&signature).unwrap();
        assert_eq!(both[..32], [0x80; 32]);
        assert_eq!(both[32..62], [0; 30]);
        assert_eq!(both[62..], [1, 2]);
        assert_eq!(der_to_fixed(&signature[..20]), None);
        assert_eq!(der_to_fixed(&[]), None);
    }
}
