//! Shared code for the benchmarks that produce the figures in `docs/reference/benchmarks.md`.
//!
//! Comparisons ([`compare`]) measure both candidates in one run, in ABBA order, and print the
//! medians and their ratio. On a small, noisy machine only the ratio is meaningful.
#![forbid(unsafe_code)]

use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use timberline_record::{Batch, BatchBuilder, Codec, TimestampType};

/// Bytes per megabyte.
pub const MB: f64 = 1e6;
/// Pause before each run of a comparison.
const PAUSE: Duration = Duration::from_secs(3);

/// Creates a directory for benchmark files under `BENCH_DIR` if set, otherwise under the system's
/// temporary directory.
///
/// # Errors
/// Fails if the directory cannot be created.
pub fn bench_dir() -> anyhow::Result<tempfile::TempDir> {
    let base = std::env::var_os("BENCH_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    Ok(tempfile::Builder::new()
        .prefix("timberline-bench-")
        .tempdir_in(base)?)
}

/// Builds a batch of `batch_bytes` from incompressible records of `value_bytes` each.
///
/// # Errors
/// Fails if the batch cannot be built.
pub fn random_batch(batch_bytes: usize, value_bytes: usize, seed: u64) -> anyhow::Result<Batch> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut builder = BatchBuilder::new(Codec::None, TimestampType::CreateTime);
    let mut value = vec![0; value_bytes];
    loop {
        rng.fill_bytes(&mut value);
        builder.append(now_ms(), None, Some(&value), &[])?;
        if builder.encoded_len() + value_bytes + 16 > batch_bytes {
            break;
        }
    }
    Ok(builder.build(None)?)
}

/// Random bytes.
pub fn random_bytes(len: usize, seed: u64) -> Bytes {
    let mut bytes = vec![0; len];
    SmallRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    Bytes::from(bytes)
}

/// Milliseconds since the Unix epoch.
pub fn now_ms() -> i64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |d| d.as_millis() as i64)
}

/// Yields, for each run, whether to measure the second candidate. Runs are in ABBA order with equal
/// pauses, because on hosts that reclaim free memory a run is faster immediately after another.
pub fn balanced(rounds: usize) -> impl Iterator<Item = bool> {
    let order = [false, true, true, false].into_iter().cycle();
    order.take(2 * rounds).inspect(|_| {
        rustix::fs::sync();
        std::thread::sleep(PAUSE);
    })
}

/// Measures two rates in [`balanced`] order and prints both medians, their spread and the ratio of
/// the second to the first.
///
/// # Errors
/// Returns the error of a failed run.
pub fn compare(
    title: &str,
    unit: &str,
    rounds: usize,
    (base_name, mut base): (&str, impl FnMut() -> anyhow::Result<f64>),
    (name, mut candidate): (&str, impl FnMut() -> anyhow::Result<f64>),
) -> anyhow::Result<f64> {
    let (mut bases, mut owns) = (Vec::new(), Vec::new());
    for is_candidate in balanced(rounds) {
        match is_candidate {
            true => owns.push(candidate()?),
            false => bases.push(base()?),
        }
    }
    let (b, o) = (Spread::of(&mut bases), Spread::of(&mut owns));
    print_line(&format!(
        "{title}\n  {base_name:<28} {b} {unit}\n  {name:<28} {o} {unit}\n  ratio {:.2}",
        o.median / b.median
    ));
    Ok(o.median / b.median)
}

/// Median, minimum and maximum of several runs.
#[derive(Clone, Copy, Debug)]
pub struct Spread {
    /// The median of the measurements.
    pub median: f64,
    low: f64,
    high: f64,
}

impl Spread {
    /// Summarizes a non-empty set of runs.
    pub fn of(runs: &mut [f64]) -> Spread {
        runs.sort_by(f64::total_cmp);
        Spread {
            median: runs[runs.len() / 2],
            low: runs[0],
            high: runs[runs.len() - 1],
        }
    }
}

impl std::fmt::Display for Spread {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{:>10.1}  ({:.1}–{:.1})",
            self.median, self.low, self.high
        )
    }
}

/// Prints a line of the result.
#[allow(
    clippy::print_stdout,
    reason = "printing figures is what these programs are for"
)]
pub fn print_line(line: &str) {
    println!("{line}");
}

/// Runs `work` and returns the elapsed time.
///
/// # Errors
/// Returns the error from `work`.
pub fn timed(work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<Duration> {
    let started_at = Instant::now();
    work()?;
    Ok(started_at.elapsed())
}

/// The topic ID used by the benchmarks.
pub fn topic() -> uuid::Uuid {
    uuid::Uuid::from_u128(1)
}
