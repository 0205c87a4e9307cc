//! Distinguishes a dead broker from a slow link.
//!
//! An HTTP/2 PING and its response queue after all earlier data, so their latency says little on a
//! congested link. This module instead checks for progress: bytes read, and bytes acknowledged by
//! the peer's TCP stack. Because a proxy may acknowledge data before forwarding it, large writes
//! also get the time they would need on a slow link.

use std::future::Future;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use timberline_runtime::net::TcpStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Idle time after which a connection with open streams sends a PING.
pub(crate) const INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the PING response. A suspended broker keeps its connections open but does not
/// respond.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(3);
/// Extension of the timeout, granted repeatedly while data is still flowing.
const SLOW_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum bytes that count as progress. A hung broker's kernel still acknowledges small frames
/// such as pings.
const PROGRESS_BYTES_MIN: u64 = 512;

/// The slowest link supported for large records, in bytes per millisecond (128 kbit/s).
const SLOWEST_BYTES_PER_MS: u64 = 16;
/// Maximum assumed transit time of written data; enough for a 1 MiB record.
const TRANSIT_TIME_MAX: Duration = Duration::from_secs(90);
/// Number of unacknowledged retransmissions after which the host counts as dead.
const RETRANSMITS_MAX: u64 = 2;

/// The kernel's TCP socket tables and when they were read. Cached so that connections whose
/// responses are overdue at the same time share one read.
static TABLES: [Mutex<Option<CachedTable>>; 2] = [const { Mutex::new(None) }; 2];
type CachedTable = (Instant, Arc<str>);
const TABLE_TTL: Duration = Duration::from_millis(100);

/// Traffic counters of a connection.
#[derive(Debug)]
pub(crate) struct Traffic {
    read: AtomicU64,
    written: AtomicU64,
    began: Instant,
    /// When written data would have crossed the slowest link, in milliseconds since `began`.
    in_transit_until: AtomicU64,
    /// The local and remote addresses, for lookups in the kernel's TCP table.
    endpoints: Option<(SocketAddr, SocketAddr)>,
    /// Makes reading fail, which ends the connection and its streams by the next PING.
    pub(crate) is_expired: AtomicBool,
}

impl Traffic {
    fn new(ends: Option<(SocketAddr, SocketAddr)>) -> Traffic {
        Traffic {
            read: AtomicU64::new(0),
            written: AtomicU64::new(0),
            began: Instant::now(),
            in_transit_until: AtomicU64::new(0),
            endpoints: ends,
            is_expired: AtomicBool::new(false),
        }
    }

    fn record_write(&self, bytes: u64) {
        self.written.fetch_add(bytes, Ordering::Relaxed);
        let now = self.began.elapsed().as_millis() as u64;
        let upper_bound = now + TRANSIT_TIME_MAX.as_millis() as u64;
        // Only one task writes this value.
        let until = self.in_transit_until.load(Ordering::Relaxed).max(now);
        let until = (until + bytes / SLOWEST_BYTES_PER_MS).min(upper_bound);
        self.in_transit_until.store(until, Ordering::Relaxed);
    }

    /// Returns the bytes delivered in both directions, and the current retransmission count.
    fn delivery_counts(&self) -> (u64, u64) {
        let written = self.written.load(Ordering::Relaxed);
        let sending = self
            .endpoints
            .and_then(|(local, remote)| read_send_queue(local, remote));
        let SendQueue {
            unacknowledged_bytes: waiting,
            retransmits: resent,
        } = sending.unwrap_or_default();
        let read = self.read.load(Ordering::Relaxed);
        (read + written.saturating_sub(waiting), resent)
    }

    fn is_in_transit(&self) -> bool {
        let until = self.in_transit_until.load(Ordering::Relaxed);
        u128::from(until) > self.began.elapsed().as_millis()
    }
}

/// Checks a connection for progress.
#[derive(Clone, Debug)]
pub(crate) struct ProgressMonitor {
    traffic: Arc<Traffic>,
    seen: u64,
}

impl ProgressMonitor {
    /// Creates a monitor that assumes all written data has arrived. Reading the kernel's TCP socket
    /// table is expensive, so that is deferred until a response is overdue.
    pub(crate) fn new(traffic: &Arc<Traffic>) -> ProgressMonitor {
        let [read, written] = [&traffic.read, &traffic.written];
        ProgressMonitor {
            traffic: Arc::clone(traffic),
            seen: read.load(Ordering::Relaxed) + written.load(Ordering::Relaxed),
        }
    }

    /// Whether the peer may be slow rather than dead: data moved since the last check, or may still
    /// be in transit.
    pub(crate) fn is_slow(&mut self) -> bool {
        let (arrived, resent) = self.traffic.delivery_counts();
        if arrived.saturating_sub(self.seen) >= PROGRESS_BYTES_MIN {
            self.seen = arrived;
            return true;
        }
        self.seen = self.seen.min(arrived);
        resent < RETRANSMITS_MAX && self.traffic.is_in_transit()
    }
}

/// A socket whose traffic is counted.
pub(crate) struct CountingSocket {
    socket: TcpStream,
    traffic: Arc<Traffic>,
}

impl CountingSocket {
    pub(crate) fn new(socket: TcpStream) -> CountingSocket {
        let ends = timberline_runtime::net::os_socket(&socket)
            .and_then(|socket| socket.local_addr().ok().zip(socket.peer_addr().ok()));
        let traffic = Arc::new(Traffic::new(ends));
        CountingSocket { socket, traffic }
    }

    pub(crate) fn traffic(&self) -> Arc<Traffic> {
        Arc::clone(&self.traffic)
    }

    fn record_write(&self, result: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = &result {
            self.traffic.record_write(*bytes as u64);
        }
        result
    }
}

impl AsyncRead for CountingSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.traffic.is_expired.load(Ordering::Relaxed) {
            let reason = "the client's token has expired without a renewal";
            return Poll::Ready(Err(io::Error::other(reason)));
        }
        let before = buffer.filled().len();
        let result = Pin::new(&mut this.socket).poll_read(context, buffer);
        let bytes = buffer.filled().len() - before;
        this.traffic.read.fetch_add(bytes as u64, Ordering::Relaxed);
        result
    }
}

impl AsyncWrite for CountingSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.socket).poll_write(context, bytes);
        this.record_write(result)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.socket).poll_write_vectored(context, bytes);
        this.record_write(result)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_shutdown(context)
    }
}

/// A keepalive timer that extends its timeout while data is flowing.
#[derive(Clone)]
pub(crate) struct KeepaliveTimer(pub(crate) Arc<Traffic>);

impl Timer for KeepaliveTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        // Only the response timeout is longer than the PING interval.
        let is_timeout = deadline.saturating_duration_since(self.now()) > INTERVAL;
        Box::pin(KeepaliveSleep {
            sleep: Box::pin(tokio::time::sleep_until(deadline.into())),
            watch: is_timeout.then(|| ProgressMonitor::new(&self.0)),
        })
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into()
    }
}

struct KeepaliveSleep {
    sleep: Pin<Box<tokio::time::Sleep>>,
    watch: Option<ProgressMonitor>,
}

impl Sleep for KeepaliveSleep {}

impl Future for KeepaliveSleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = self.get_mut();
        loop {
            ready!(this.sleep.as_mut().poll(context));
            if !this.watch.as_mut().is_some_and(ProgressMonitor::is_slow) {
                return Poll::Ready(());
            }
            let longer = tokio::time::Instant::now() + SLOW_TIMEOUT;
            this.sleep.as_mut().reset(longer);
        }
    }
}

/// The state of a socket's kernel send queue.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct SendQueue {
    /// Bytes that the peer has not acknowledged.
    unacknowledged_bytes: u64,
    /// Retransmissions of the oldest unacknowledged data.
    retransmits: u64,
}

/// Reads the send queue state. If it is unavailable, callers count all written bytes as delivered.
fn read_send_queue(local: SocketAddr, remote: SocketAddr) -> Option<SendQueue> {
    let (path, last) = match local {
        SocketAddr::V4(_) => ("/proc/self/net/tcp", &TABLES[0]),
        SocketAddr::V6(_) => ("/proc/self/net/tcp6", &TABLES[1]),
    };
    let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
    let table = match &*last {
        Some((read, table)) if read.elapsed() < TABLE_TTL => Arc::clone(table),
        _ => {
            let table = Arc::from(std::fs::read_to_string(path).ok()?);
            *last = Some((Instant::now(), Arc::clone(&table)));
            table
        }
    };
    drop(last);
    find(&table, local, remote)
}

/// Finds a connection in the proc(5) TCP table. The columns are: number, local and remote address,
/// state, `tx_queue:rx_queue`, timer, retransmits.
fn find(table: &str, local: SocketAddr, remote: SocketAddr) -> Option<SendQueue> {
    let ends = [proc_address(local), proc_address(remote)];
    table.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().take(7).collect();
        let [_, local_column, remote_column, _, queues, _, resent] = fields[..] else {
            return None;
        };
        let (waiting, _) = queues
            .split_once(':')
            .filter(|_| ends == [local_column, remote_column])?;
        Some(SendQueue {
            unacknowledged_bytes: u64::from_str_radix(waiting, 16).ok()?,
            retransmits: u64::from_str_radix(resent, 16).ok()?,
        })
    })
}

/// Formats an address as in `/proc/net/tcp`, with words in host byte order.
fn proc_address(address: SocketAddr) -> String {
    let octets = match address {
        SocketAddr::V4(v4) => v4.ip().octets().to_vec(),
        SocketAddr::V6(v6) => v6.ip().octets().to_vec(),
    };
    let words = octets.as_chunks::<4>().0.iter();
    let words: String = words
        .map(|word| format!("{:08X}", u32::from_ne_bytes(*word)))
        .collect();
    format!("{words}:{:04X}", address.port())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn unacknowledged_bytes_do_not_count_as_delivered() {
        for host in ["127.0.0.1:0", "[::1]:0"] {
            let Ok(listener) = TcpListener::bind(host).await else {
                // IPv6 is not available on this host.
                continue;
            };
            let address = listener.local_addr().unwrap().to_string();
            let socket = timberline_tls::dial(&address);
            let mut local = CountingSocket::new(socket.await.unwrap());
            let (mut remote, _) = listener.accept().await.unwrap();
            let traffic = local.traffic();
            // Write until both socket buffers are full.
            loop {
                let write = local.write(&[0; 1 << 16]);
                let write = tokio::time::timeout(Duration::from_millis(200), write);
                if write.await.is_err() {
                    break;
                }
            }
            let written = traffic.written.load(Ordering::Relaxed);
            assert!(traffic.delivery_counts().0 < written, "{traffic:?}");
            let mut all = vec![0; written as usize];
            remote.read_exact(&mut all).await.unwrap();
            while traffic.delivery_counts().0 < written {
                tokio::task::yield_now().await;
            }
            remote.write_all(&[0; 600]).await.unwrap();
            local.read_exact(&mut [0; 600]).await.unwrap();
            assert_eq!(traffic.delivery_counts(), (written + 600, 0));
        }
    }

    #[test]
    fn retransmissions_are_read_from_the_tcp_table() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid\n   \
             7: 0100007F:1B9F 0200007F:C350 01 00000A00:00000000 01:00000020 00000003     0        0 41 2\n";
        let [local, remote] = ["127.0.0.1:7071", "127.0.0.2:50000"].map(|end| end.parse().unwrap());
        let found = SendQueue {
            unacknowledged_bytes: 2560,
            retransmits: 3,
        };
        assert_eq!(find(table, local, remote), Some(found));
        assert_eq!(find(table, remote, local), None);
    }

    #[tokio::test]
    async fn ping_timeout_extends_while_data_flows() {
        let is_over = async |is_timeout: bool, meanwhile: &dyn Fn(&Traffic)| {
            let traffic = Arc::new(Traffic::new(None));
            let mut sleep = KeepaliveSleep {
                sleep: Box::pin(tokio::time::sleep(Duration::ZERO)),
                watch: is_timeout.then(|| ProgressMonitor::new(&traffic)),
            };
            meanwhile(&traffic);
            tokio::time::sleep(Duration::from_millis(2)).await;
            futures::poll!(&mut sleep).is_ready()
        };
        let read = |bytes| {
            move |traffic: &Traffic| {
                traffic.read.fetch_add(bytes, Ordering::Relaxed);
            }
        };
        assert!(is_over(true, &|_| {}).await);
        assert!(is_over(true, &read(30)).await, "pings are no progress");
        assert!(!is_over(true, &read(10_000)).await);
        assert!(is_over(false, &read(10_000)).await, "the next PING is due");
        // All data was acknowledged immediately, as a proxy might do.
        let wrote = |traffic: &Traffic| {
            traffic.record_write(1 << 20);
            traffic.written.store(0, Ordering::Relaxed);
        };
        assert!(!is_over(true, &wrote).await);
    }
}
