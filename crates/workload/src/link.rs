//! Simulated network links with limited bandwidth and added delay.
//!
//! Each broker has a full-duplex link. Data crosses the sender's link and then the receiver's, in
//! chunks served in arrival order across connections. When the queue is long, reading pauses, which
//! applies TCP backpressure.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

/// Chunk size in bytes.
const CHUNK_BYTES: usize = 32 << 10;
/// Maximum unacknowledged bytes per direction, matching the Linux default.
const WINDOW_BYTES: usize = 4 << 20;
/// Maximum number of chunks transmitted but not yet delivered.
const CHUNKS_IN_FLIGHT: usize = 1024;
/// Maximum queueing delay, similar to a switch buffer.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(10);
/// Maximum delay from a late timer that a simulated link compensates for.
const TIMER_SLACK: Duration = Duration::from_millis(5);

/// The bandwidth and latency of each broker's simulated link.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct LinkShape {
    /// Bandwidth in each direction; infinite for no limit.
    pub bytes_per_second: f64,
    /// Round-trip time between two brokers.
    pub round_trip: Duration,
}

/// One direction of one link.
#[derive(Debug)]
struct Direction {
    /// When the queue will be empty.
    free_at: Mutex<Instant>,
    transmitted: AtomicU64,
}

impl Direction {
    fn new() -> Direction {
        Direction {
            free_at: Mutex::new(Instant::now()),
            transmitted: AtomicU64::new(0),
        }
    }

    /// Returns the departure time of bytes that arrive at `at`.
    fn transmit(&self, bytes: usize, at: Instant, bytes_per_second: f64) -> Instant {
        let takes = Duration::from_secs_f64(bytes as f64 / bytes_per_second);
        let mut free_at = self.free_at.lock().unwrap_or_else(PoisonError::into_inner);
        let from = (*free_at).max(at.checked_sub(TIMER_SLACK).unwrap_or(at));
        *free_at = from + takes;
        self.transmitted.fetch_add(bytes as u64, Ordering::Relaxed);
        *free_at
    }
}

/// In-flight data in one direction of a connection, with each chunk's acknowledgement time and
/// size.
#[derive(Default)]
struct Window {
    bytes: usize,
    chunks: VecDeque<(Instant, usize)>,
}

impl Window {
    /// Waits until the window has room for `bytes`.
    async fn take(&mut self, bytes: usize) {
        while let Some(&(at, confirmed)) = self.chunks.front()
            && (at <= Instant::now() || self.bytes + bytes > WINDOW_BYTES)
        {
            tokio::time::sleep_until(at.into()).await;
            self.bytes -= confirmed;
            self.chunks.pop_front();
        }
        self.bytes += bytes;
    }
}

/// The links of all brokers.
#[derive(Debug)]
pub struct Links {
    shape: LinkShape,
    /// The outbound and inbound directions of each broker's link.
    brokers: BTreeMap<i32, [Direction; 2]>,
}

impl Links {
    pub(crate) fn new(shape: LinkShape, brokers: impl IntoIterator<Item = i32>) -> Arc<Links> {
        let link = |id| (id, [Direction::new(), Direction::new()]);
        Arc::new(Links {
            shape,
            brokers: brokers.into_iter().map(link).collect(),
        })
    }

    /// Returns the time at which bytes sent now will have crossed the sender's and the receiver's
    /// links. Clients have no simulated link.
    fn transmit(&self, bytes: usize, (from, to): (i32, i32)) -> Instant {
        let rate = self.shape.bytes_per_second;
        let mut at = Instant::now();
        if let Some([out, _]) = self.brokers.get(&from) {
            at = out.transmit(bytes, at, rate);
        }
        if let Some([_, into]) = self.brokers.get(&to) {
            at = into.transmit(bytes, at, rate);
        }
        at
    }

    /// Measures the current round-trip time.
    pub(crate) async fn ping(&self, from: i32, to: i32) -> Duration {
        let begun = Instant::now();
        for route in [(from, to), (to, from)] {
            let arrives = self.transmit(1, route) + self.shape.round_trip / 2;
            tokio::time::sleep_until(arrives.into()).await;
        }
        begun.elapsed()
    }

    /// Bytes that brokers sent each other.
    pub(crate) fn transmitted_bytes(&self) -> u64 {
        let out = self.brokers.values().map(|[out, _]| &out.transmitted);
        out.map(|carried| carried.load(Ordering::Relaxed)).sum()
    }

    /// Measures the throughput of a single write-only connection, in bytes per second.
    pub(crate) async fn measure_throughput(&self, route: (i32, i32), time: Duration) -> f64 {
        let (begun, mut arrived) = (Instant::now(), ByteCounter::default());
        let writes = self.forward(tokio::io::repeat(0), &mut arrived, route);
        let _ = tokio::time::timeout(time, writes).await;
        arrived.0 as f64 / begun.elapsed().as_secs_f64()
    }

    /// Forwards one direction of a connection until it closes.
    pub(crate) async fn forward(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
        route: (i32, i32),
    ) -> std::io::Result<()> {
        let (pieces, mut arriving) = mpsc::channel(CHUNKS_IN_FLIGHT);
        let reads = async move {
            let mut window = Window::default();
            loop {
                let mut piece = Vec::with_capacity(CHUNK_BYTES);
                if from.read_buf(&mut piece).await? == 0 {
                    return Ok(());
                }
                window.take(piece.len()).await;
                let leaves = self.transmit(piece.len(), route);
                let confirmed = leaves + self.shape.round_trip;
                window.chunks.push_back((confirmed, piece.len()));
                let resume_at = leaves.checked_sub(QUEUE_DELAY_MAX).unwrap_or(leaves);
                tokio::time::sleep_until(resume_at.into()).await;
                if pieces.send((leaves, piece)).await.is_err() {
                    return Ok(());
                }
            }
        };
        let writes = async move {
            while let Some((left, piece)) = arriving.recv().await {
                let arrives = left + self.shape.round_trip / 2;
                tokio::time::sleep_until(arrives.into()).await;
                to.write_all(&piece).await?;
            }
            to.shutdown().await
        };
        tokio::try_join!(reads, writes).map(|_| ())
    }
}

/// Counts the bytes received.
#[derive(Default)]
struct ByteCounter(u64);

impl AsyncWrite for ByteCounter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        self.0 += bytes.len() as u64;
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_share_the_link_bandwidth() {
        let shape = LinkShape {
            bytes_per_second: 1e6,
            round_trip: Duration::from_millis(100),
        };
        let links = Links::new(shape, [1, 2, 3]);
        // Each direction crosses two links, each of which may compensate for a late timer.
        assert!(links.ping(1, 2).await + 4 * TIMER_SLACK >= shape.round_trip);
        // Broker 1 splits its traffic evenly between the other two brokers.
        let first = links.transmit(500_000, (1, 2));
        let second = links.transmit(500_000, (1, 3));
        let apart = second - first;
        assert!(
            apart.abs_diff(Duration::from_millis(500)) <= TIMER_SLACK,
            "{apart:?}"
        );
        // Another broker's link is unaffected.
        assert!(links.transmit(1, (3, 2)) < second);
        assert_eq!(links.transmitted_bytes(), 1_000_003);
    }

    #[tokio::test]
    async fn round_trip_time_limits_throughput() {
        let shape = LinkShape {
            bytes_per_second: f64::INFINITY,
            round_trip: Duration::from_millis(200),
        };
        let links = Links::new(shape, [1]);
        let carried = links
            .measure_throughput((0, 1), Duration::from_millis(500))
            .await;
        assert!(carried <= WINDOW_BYTES as f64 * 6.0, "{carried}");
    }

    #[tokio::test]
    async fn data_and_eof_are_delivered() {
        let shape = LinkShape {
            bytes_per_second: f64::INFINITY,
            round_trip: Duration::from_millis(2),
        };
        let links = Links::new(shape, [1, 2]);
        let sent: Vec<u8> = (0..300_000u32).map(|n| n.wrapping_mul(n) as u8).collect();
        let mut received = Vec::new();
        let handed = links.forward(sent.as_slice(), &mut received, (1, 2));
        handed.await.unwrap();
        assert_eq!(received, sent);
    }
}
