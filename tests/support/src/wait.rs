//! Polls for conditions.

use std::time::{Duration, Instant};

/// Long enough for a busy machine, but short enough to detect a hang.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(90);

/// The pause before the next check. It grows, so that long waits leave the processors to brokers.
#[track_caller]
fn pause(goal: &str, began: Instant) -> Duration {
    let waited = began.elapsed();
    assert!(
        waited < TEST_TIMEOUT,
        "timed out after {waited:.0?} waiting for: {goal}"
    );
    (waited / 10).clamp(Duration::from_millis(5), Duration::from_millis(50))
}

/// Blocks until `check` returns a value, or panics after [`TEST_TIMEOUT`].
#[track_caller]
pub fn wait_for<T>(goal: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        match check() {
            Some(value) => return value,
            None => std::thread::sleep(pause(goal, began)),
        }
    }
}

/// The asynchronous form of [`wait_for`].
pub async fn until<T>(goal: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(value) = check().await {
            return value;
        }
        tokio::time::sleep(pause(goal, began)).await;
    }
}

/// Like [`until`], for a condition without a value.
pub async fn until_true(goal: &str, mut holds: impl AsyncFnMut() -> bool) {
    until(goal, async || holds().await.then_some(())).await;
}
