//! Collects diagnostics from one broker.

use std::time::Duration;

use timberline_client::{BrokerInfo, Client};
use tokio::time::{Instant, timeout_at};

use super::http;
use crate::connect::ClientArgs;

/// File names in the bundle and the HTTP paths that provide them.
const ENDPOINTS: &[(&str, &str)] = &[
    ("livez.txt", "/livez"),
    ("readyz.txt", "/readyz"),
    ("config.toml", "/debug/config"),
    ("log.txt", "/debug/log"),
    ("replicas.txt", "/debug/replicas"),
    ("metrics.txt", "/metrics"),
    ("metrics-detailed.txt", "/metrics/detailed"),
];

/// The files fetched from a broker and those that could not be fetched.
#[derive(Default)]
pub(super) struct CollectedFiles {
    pub(super) files: Vec<(&'static str, Vec<u8>)>,
    pub(super) missing: Vec<(&'static str, String)>,
}

impl CollectedFiles {
    fn note(&mut self, name: &'static str, response: Result<Vec<u8>, String>) {
        match response {
            Ok(bytes) => self.files.push((name, bytes)),
            Err(reason) => self.missing.push((name, reason)),
        }
    }
}

/// Collects all files from a broker within one overall timeout.
pub(super) async fn collect_files(
    client: &ClientArgs,
    broker: &BrokerInfo,
    timeout: Duration,
) -> CollectedFiles {
    let until = Instant::now() + timeout;
    let too_late = || format!("no response within {timeout:?}");
    let mut found = CollectedFiles::default();
    let options = client.options().unwrap_or_default();
    for (name, path) in ENDPOINTS {
        let response = match broker.http_address.as_str() {
            "" => Err("the broker advertises no HTTP address".to_owned()),
            address => timeout_at(until, http::get(address, path, &options))
                .await
                .unwrap_or_else(|_| Err(too_late())),
        };
        found.note(name, response);
    }
    let seen = timeout_at(until, view(client, &broker.address));
    let seen = seen.await.unwrap_or_else(|_| Err(too_late()));
    found.note("cluster-info.json", seen);
    found
}

/// Fetches this broker's view of the cluster, which may differ from other brokers' views.
async fn view(client: &ClientArgs, address: &str) -> Result<Vec<u8>, String> {
    let options = client
        .options()
        .map_err(|failure| failure.cause().to_owned())?;
    let options = options.bootstrap([address]);
    let client = Client::connect(options).await;
    let client = client.map_err(|error| error.to_string())?;
    let status = client.admin().cluster_info().await;
    let status = status.map_err(|error| error.to_string())?;
    Ok(format!("{:#}\n", timberline_json::cluster(&status)).into_bytes())
}
