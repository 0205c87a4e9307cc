//! Measures the latency, response size and broker CPU time of a metrics scrape.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use timberline_benches::print_line;

use super::cluster::{Cluster, SETTLE};
use super::process;

/// The assumed Prometheus scrape interval.
const INTERVAL_SECONDS: f64 = 5.0;
/// Number of concurrent scrapes in the burst test.
const BURST_SCRAPES: usize = 100;

/// Scrapes each metrics endpoint of the first broker in sequence.
pub(crate) fn scrape(partitions: u64, scrapes: u32) -> anyhow::Result<()> {
    let cluster = Cluster::up()?;
    cluster.create("scrape", partitions)?;
    std::thread::sleep(SETTLE);
    let (address, pid) = cluster.http()?;
    for path in ["/metrics", "/metrics/detailed", "/metrics/kafka"] {
        let (mut latencies, mut bytes) = (Vec::new(), 0);
        get(&address, path)?;
        let before = process::cpu_seconds(pid)?;
        for _ in 0..scrapes {
            let started_at = Instant::now();
            bytes = get(&address, path)?;
            latencies.push(started_at.elapsed());
        }
        let cpu = (process::cpu_seconds(pid)? - before) / f64::from(scrapes);
        latencies.sort_unstable();
        let ms = |at: f64| millis(latencies[(at * (latencies.len() - 1) as f64) as usize]);
        print_line(&format!(
            "{path}: p50 {:.1}, p99 {:.1}, max {:.1} ms; {:.0} KiB; {:.2} ms of CPU, {:.3} % of a core every {INTERVAL_SECONDS} s",
            ms(0.5),
            ms(0.99),
            ms(1.0),
            bytes as f64 / 1024.0,
            cpu * 1e3,
            cpu / INTERVAL_SECONDS * 100.0,
        ));
    }
    let before = process::cpu_seconds(pid)?;
    let started_at = Instant::now();
    let burst: Vec<_> = (0..BURST_SCRAPES)
        .map(|_| {
            let address = address.clone();
            std::thread::spawn(move || get(&address, "/metrics").map(|_| started_at.elapsed()))
        })
        .collect();
    let mut last = Duration::ZERO;
    for handle in burst {
        let latencies = handle
            .join()
            .map_err(|_| anyhow::anyhow!("a scrape panicked"))??;
        last = last.max(latencies);
    }
    let cpu = process::cpu_seconds(pid)? - before;
    print_line(&format!(
        "{BURST_SCRAPES} concurrent scrapes of /metrics: the last finished after {:.0} ms, {:.0} ms of CPU in total",
        millis(last),
        cpu * 1e3
    ));
    Ok(())
}

fn millis(span: Duration) -> f64 {
    span.as_secs_f64() * 1e3
}

/// Fetches `path` and returns the body size in bytes.
fn get(address: &str, path: &str) -> anyhow::Result<usize> {
    let mut stream = TcpStream::connect(address)?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    anyhow::ensure!(
        response.starts_with(b"HTTP/1.1 200"),
        "{path}: {}",
        String::from_utf8_lossy(&response[..response.len().min(200)])
    );
    let head = response.windows(4).position(|four| four == b"\r\n\r\n");
    Ok(response.len() - head.unwrap_or_default() - 4)
}
