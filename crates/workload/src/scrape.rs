//! Reads one metric from a broker.

use std::net::SocketAddr;
use std::time::Duration;

/// Timeout for a scrape.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum response size in bytes.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Returns the value of a series, or `None` if it is unavailable. `series` must match the broker's
/// format exactly: `name{label="value"}`.
pub async fn metric(http: SocketAddr, series: &str) -> Option<f64> {
    let address = http.to_string();
    let response = timberline_tls::http::get(&address, "/metrics", None, None, RESPONSE_BYTES_MAX);
    let (_, body) = tokio::time::timeout(TIMEOUT, response).await.ok()?.ok()?;
    value_of(&String::from_utf8_lossy(&body), series)
}

fn value_of(response: &str, series: &str) -> Option<f64> {
    let mut values = response
        .lines()
        .filter_map(|line| line.strip_prefix(series));
    values.find_map(|rest| rest.strip_prefix(' ')?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_is_found_by_its_whole_name() {
        let response = "HTTP/1.1 200 OK\r\n\r\n# HELP up\nup{a=\"1\"} 3\nup{a=\"12\"} 4\nupper 5\n";
        assert_eq!(value_of(response, "up{a=\"12\"}"), Some(4.0));
        assert_eq!(value_of(response, "up{a=\"1\"}"), Some(3.0));
        assert_eq!(value_of(response, "up"), None);
    }
}
