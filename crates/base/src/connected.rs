//! Tracks connected Kafka clients and their connection counts.

use std::collections::BTreeMap;
use std::sync::Arc;

use timberline_runtime::sync::Mutex;

/// Maximum characters kept of a client-supplied string.
const TEXT_MAX: usize = 64;

/// A client's self-reported identity.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectedClient {
    /// The client's `client.id`.
    pub client_id: String,
    /// The client library. Empty if the client does not report it.
    pub software: String,
    /// The client library's version.
    pub version: String,
    /// The client's address.
    pub host: String,
}

/// Truncates a client-supplied string and removes control characters.
pub fn sanitize(text: &str) -> String {
    let visible = text.chars().filter(|item| !item.is_control());
    visible.take(TEXT_MAX).collect()
}

impl ConnectedClient {
    fn bounded(self) -> ConnectedClient {
        ConnectedClient {
            client_id: sanitize(&self.client_id),
            software: sanitize(&self.software),
            version: sanitize(&self.version),
            host: sanitize(&self.host),
        }
    }
}

/// All connected clients. Bounded by the number of connections.
#[derive(Debug, Default)]
pub struct ConnectedClients(Mutex<BTreeMap<ConnectedClient, usize>>);

/// A guard that counts a connection until it is dropped.
#[derive(Debug)]
pub struct CountedConnection {
    all: Arc<ConnectedClients>,
    client: ConnectedClient,
}

impl ConnectedClients {
    pub fn count(self: &Arc<Self>, client: ConnectedClient) -> CountedConnection {
        let client = client.bounded();
        *self.0.lock().entry(client.clone()).or_default() += 1;
        CountedConnection {
            all: Arc::clone(self),
            client,
        }
    }

    pub fn has(&self, client_id: &str) -> bool {
        let all = self.0.lock();
        all.keys().any(|client| client.client_id == client_id)
    }

    /// The first `limit` clients with their connection counts, and the total number of clients.
    pub fn first(&self, limit: usize) -> (Vec<(ConnectedClient, usize)>, usize) {
        let all = self.0.lock();
        let first = all.iter().take(limit);
        let first = first.map(|(client, count)| (client.clone(), *count));
        (first.collect(), all.len())
    }
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        if let Some(count) = all.get_mut(&self.client) {
            *count -= 1;
            if *count == 0 {
                all.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_listed_once_until_its_last_connection_closes() {
        let all = Arc::new(ConnectedClients::default());
        let named = |id: &str| ConnectedClient {
            client_id: id.to_owned(),
            ..ConnectedClient::default()
        };
        let held = ["a", "a", "b\u{1b}[2J"].map(|id| all.count(named(id)));
        let visible = |limit| {
            let (first, count) = all.first(limit);
            let first = first
                .into_iter()
                .map(|(item, count)| (item.client_id, count));
            (first.collect::<Vec<_>>(), count)
        };
        let b = "b[2J".to_owned();
        assert_eq!(visible(9), (vec![("a".to_owned(), 2), (b, 1)], 2));
        assert_eq!(visible(1).0.len(), 1);
        drop(held);
        assert_eq!(visible(9), (Vec::new(), 0));
    }
}
