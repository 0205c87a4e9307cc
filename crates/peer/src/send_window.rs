//! Sizes a bulk connection's send queue to its throughput, so that the connection never idles and
//! new entries do not wait long.

use std::time::{Duration, Instant};

use super::limits::{SEND_WINDOW_BYTES_MAX, SEND_WINDOW_BYTES_MIN, SEND_WINDOW_TIME};

/// Throughput is measured for this long before the capacity is adjusted.
const MEASUREMENT_TIME: Duration = Duration::from_millis(20);
/// The capacity is adjusted early once the bytes sent reach this multiple of the capacity.
const MEASUREMENT_WINDOWS: usize = 16;
/// Maximum growth factor per adjustment.
const GROWTH: usize = 2;

/// The adaptive capacity of one queue.
#[derive(Debug)]
pub(super) struct SendWindow {
    bytes: usize,
    /// A sender is waiting for space.
    has_waiter: bool,
    /// The start of the current measurement, while the connection is the bottleneck.
    since: Option<Instant>,
    /// The bytes sent and the time taken in the measurement.
    sent_bytes: usize,
    busy: Duration,
}

impl SendWindow {
    pub(super) fn new() -> SendWindow {
        SendWindow {
            bytes: SEND_WINDOW_BYTES_MIN,
            has_waiter: false,
            since: None,
            sent_bytes: 0,
            busy: Duration::ZERO,
        }
    }

    /// The free capacity in bytes.
    pub(super) fn available(&self, queued: usize) -> usize {
        self.bytes.saturating_sub(queued)
    }

    /// Records the queue size after an enqueue.
    pub(super) fn on_enqueue(&mut self, queued: usize, now: Instant) {
        if queued >= SEND_WINDOW_BYTES_MIN {
            self.since.get_or_insert(now);
        }
    }

    /// Requests space. Returns true if there is some already; otherwise [`SendWindow::on_send`]
    /// reports it.
    pub(super) fn request(&mut self, queued: usize, now: Instant) -> bool {
        self.since.get_or_insert(now);
        self.has_waiter = queued > self.bytes / 2;
        !self.has_waiter
    }

    /// Records sent bytes. Returns whether to notify the waiting sender.
    pub(super) fn on_send(&mut self, bytes: usize, queued: usize, now: Instant) -> bool {
        if let Some(since) = self.since {
            self.sent_bytes += bytes;
            self.busy += now.saturating_duration_since(since);
            self.since = (queued > 0).then_some(now);
        }
        if self.busy >= MEASUREMENT_TIME || self.sent_bytes >= MEASUREMENT_WINDOWS * self.bytes {
            let rate = self.sent_bytes as f64 / self.busy.as_secs_f64().max(1e-9);
            // Kernel buffers fill instantly and overstate the throughput.
            let bytes = ((rate * SEND_WINDOW_TIME.as_secs_f64()) as usize).min(GROWTH * self.bytes);
            self.bytes = bytes.clamp(SEND_WINDOW_BYTES_MIN, SEND_WINDOW_BYTES_MAX);
            (self.sent_bytes, self.busy) = (0, Duration::ZERO);
        }
        let is_due = queued <= self.bytes / 2;
        self.has_waiter && is_due && std::mem::take(&mut self.has_waiter)
    }

    /// Records a request for space while disconnected.
    pub(super) fn request_while_disconnected(&mut self) {
        (self.has_waiter, self.since) = (true, None);
    }

    /// Records a reconnect. Returns whether to notify the waiting sender.
    pub(super) fn on_reconnect(&mut self) -> bool {
        std::mem::take(&mut self.has_waiter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a saturated connection that drains `rate` bytes per second. Returns the final
    /// window size.
    fn drain(window: &mut SendWindow, now: &mut Instant, rate: usize) -> usize {
        for _ in 0..100 {
            window.request(usize::MAX, *now);
            *now += Duration::from_millis(10);
            window.on_send(rate / 100, 0, *now);
        }
        window.available(0)
    }

    #[test]
    fn capacity_follows_throughput() {
        let mut now = Instant::now();
        let mut window = SendWindow::new();
        assert_eq!(drain(&mut window, &mut now, 1 << 20), SEND_WINDOW_BYTES_MIN);
        let fast = drain(&mut window, &mut now, 100 << 20);
        let expected = (100 << 20) * SEND_WINDOW_TIME.as_millis() as usize / 1000;
        assert!(fast.abs_diff(expected) < expected / 10, "{fast}");
        assert_eq!(drain(&mut window, &mut now, 4 << 30), SEND_WINDOW_BYTES_MAX);
        assert_eq!(drain(&mut window, &mut now, 1 << 20), SEND_WINDOW_BYTES_MIN);
        // An idle connection gives no measure of its throughput.
        drain(&mut window, &mut now, 100 << 20);
        for _ in 0..1000 {
            now += Duration::from_secs(1);
            window.on_send(10, 0, now);
        }
        assert_eq!(window.available(0), fast);
    }

    #[test]
    fn the_window_shrinks_before_it_is_full() {
        let mut now = Instant::now();
        let mut window = SendWindow::new();
        let large = drain(&mut window, &mut now, 4 << 30);
        for _ in 0..10 {
            window.on_enqueue(large / 2, now);
            now += Duration::from_millis(10);
            assert!(!window.on_send(large / 2, 0, now), "nobody asked");
        }
        for _ in 0..10 {
            window.on_enqueue(SEND_WINDOW_BYTES_MIN, now);
            now += Duration::from_millis(10);
            window.on_send(SEND_WINDOW_BYTES_MIN, 0, now);
        }
        assert!(window.available(0) < large / 2);
        // With little data, the send time measures scheduling delay rather than the connection's
        // throughput.
        let before = window.available(0);
        for _ in 0..100 {
            window.on_enqueue(100, now);
            now += Duration::from_millis(10);
            window.on_send(100, 0, now);
        }
        assert_eq!(window.available(0), before);
    }

    #[test]
    fn a_sender_is_notified_once_when_half_is_free() {
        let now = Instant::now();
        let mut window = SendWindow::new();
        assert!(!window.on_send(1, 0, now), "nobody asked");
        assert!(window.request(SEND_WINDOW_BYTES_MIN / 2, now));
        assert!(!window.request(SEND_WINDOW_BYTES_MIN, now));
        assert!(!window.on_send(1, SEND_WINDOW_BYTES_MIN / 2 + 1, now));
        assert!(window.on_send(1, SEND_WINDOW_BYTES_MIN / 2, now));
        assert!(!window.on_send(1, 0, now));
        window.request_while_disconnected();
        assert!(window.on_reconnect() && !window.on_reconnect());
    }
}
