//! Shared helpers for cluster tests.

mod brokers;
mod load;
mod member;
mod peer;
mod requests;

use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

pub(crate) use crate::e2e::support::{Fetching, Producing, batch, by_id, by_name, reason};
pub(crate) use brokers::{Cluster, rack};
pub(crate) use load::Load;
pub(crate) use member::Member;
pub(crate) use peer::{exchange, hello, status};
pub(crate) use requests::{channel, create, ended, once, put, transfer};

/// Timeout for test waits: long enough for a slow machine, but short enough to detect a hang.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Ports for listeners, below the ephemeral range.
const PORTS: std::ops::Range<u16> = 12_000..32_000;

/// Polls until the closure returns a value, or panics on timeout.
pub(crate) async fn until<T>(description: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
    loop {
        if let Some(seen) = check().await {
            return seen;
        }
        assert!(
            tokio::time::Instant::now() < deadline,
            "waited in vain: {description}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// An unused port that is unique within this test process.
fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let begin = (std::process::id() % 300) as u16 * 64;
    loop {
        let at = begin + NEXT.fetch_add(1, Ordering::Relaxed);
        let port = PORTS.start + at % (PORTS.end - PORTS.start);
        if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
            return port;
        }
    }
}

/// An unused peer address.
pub(crate) fn free_peer() -> String {
    format!("127.0.0.1:{}", free_port())
}
