//! The client, which sends batches and measures the time until each is acknowledged.

use std::io::{BufReader, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use timberline_benches::random_bytes;

use crate::replica::{connect, joined, read_position};

/// The run fails if an acknowledgement takes longer than this.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Number of distinct batches, which are sent round-robin.
const POOL: u64 = 32;

/// The workload parameters.
pub(crate) struct Load {
    pub(crate) batch_bytes: usize,
    /// Maximum number of batches.
    pub(crate) batches: u64,
    /// Maximum duration of the run.
    pub(crate) max_duration: Duration,
    /// Maximum number of unacknowledged batches; at least 1.
    pub(crate) in_flight: usize,
    /// Interval between batches, or `None` for full speed.
    pub(crate) interval: Option<Duration>,
}

/// The result of a run.
pub(crate) struct Outcome {
    /// Bytes sent and acknowledged.
    pub(crate) bytes: u64,
    /// Time from the first batch to the last acknowledgement.
    pub(crate) elapsed: Duration,
    /// Batch latencies in ascending order; never empty.
    latencies: Vec<Duration>,
}

impl Outcome {
    /// The latency at the quantile `portion`, such as 0.99.
    pub(crate) fn latency(&self, portion: f64) -> Duration {
        let last = self.latencies.len() - 1;
        self.latencies[(last as f64 * portion).round() as usize]
    }
}

/// An in-flight batch.
struct Sent {
    /// The stream position after the batch's last byte.
    end: u64,
    /// When the batch was sent or scheduled to be sent.
    at: Instant,
}

impl Load {
    /// Sends the workload and waits for the last acknowledgement.
    pub(crate) fn run(&self, leader: SocketAddr) -> anyhow::Result<Outcome> {
        let pool: Vec<Bytes> = (0..POOL)
            .map(|seed| random_bytes(self.batch_bytes, seed))
            .collect();
        let stream = connect(&leader)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        // The channel limits batches in flight; the receiver holds one more.
        let (sent, window) = sync_channel(self.in_flight - 1);
        let started_at = Instant::now();
        thread::scope(|scope| {
            let sender = scope.spawn(|| self.send(&stream, &pool, started_at, sent));
            let latencies = await_acks(&stream, window);
            let elapsed = started_at.elapsed();
            let bytes = joined(sender.join());
            let mut latencies = latencies?;
            let bytes = bytes?;
            anyhow::ensure!(!latencies.is_empty(), "nothing was sent");
            latencies.sort_unstable();
            Ok(Outcome {
                bytes,
                elapsed,
                latencies,
            })
        })
    }

    fn send(
        &self,
        mut stream: &TcpStream,
        pool: &[Bytes],
        started_at: Instant,
        sent: SyncSender<Sent>,
    ) -> anyhow::Result<u64> {
        let mut end = 0;
        for batch in pool.iter().cycle().take(self.batches as usize) {
            let now = Instant::now();
            let due = self.interval.map_or(now, |every| {
                started_at + every.mul_f64(end as f64 / self.batch_bytes as f64)
            });
            if due.saturating_duration_since(started_at) >= self.max_duration
                || started_at.elapsed() >= self.max_duration
            {
                break;
            }
            thread::sleep(due.saturating_duration_since(now));
            end += batch.len() as u64;
            sent.send(Sent { end, at: due })?;
            stream.write_all(batch)?;
        }
        stream.shutdown(Shutdown::Write)?;
        Ok(end)
    }
}

/// The latency of each batch in the order of sending.
fn await_acks(stream: &TcpStream, window: Receiver<Sent>) -> anyhow::Result<Vec<Duration>> {
    let mut acks = BufReader::new(stream);
    let mut acknowledged = 0;
    let mut latencies = Vec::new();
    for batch in window {
        while acknowledged < batch.end {
            acknowledged = read_position(&mut acks)?.ok_or_else(|| {
                anyhow::anyhow!("the leader disconnected before the last acknowledgement")
            })?;
        }
        latencies.push(batch.at.elapsed());
    }
    Ok(latencies)
}
