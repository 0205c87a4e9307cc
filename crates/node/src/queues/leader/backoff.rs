//! The delays between attempts of a share partition's task.

use std::time::Duration;

use tokio::time::sleep;

/// Initial and maximum delay before a call to the coordinator or a read is repeated.
const BACKOFF: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Delays that grow slowly, because most failures are an election that ends within a second.
pub(super) struct Backoff(Duration);

impl Backoff {
    pub(super) fn new() -> Backoff {
        Backoff(BACKOFF)
    }

    pub(super) async fn wait(&mut self) {
        sleep(self.0).await;
        self.0 = (self.0 + self.0 / 8).min(BACKOFF_MAX);
    }
}
