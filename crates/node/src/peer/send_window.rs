//! Sizes a bulk connection's send queue to its throughput, so that the connection never idles and
//! new entries do not wait long.

use std::time::{Duration, Instant};

use super::limits::{SEND_WINDOW_BYTES_MAX, SEND_WINDOW_BYTES_MIN, SEND_WINDOW_TIME};

/// Throughput is measured for this long before the capacity is adjusted.
const COUNTED_FOR: Duration = Duration::from_millis(20);
/// The capacity is adjusted early once the bytes sent reach this multiple of the capacity.
const COUNTED_ROOMS: usize = 16;
/// Maximum growth factor per adjustment.
const GROWTH: usize = 2;

/// The adaptive capacity of one queue.
#[derive(Debug)]
pub(super) struct SendWindow {
    bytes: usize,
    /// A sender is waiting for space.
    wanted: bool,
    /// The start of the current measurement, while the connection is the bottleneck.
    since: Option<Instant>,
    /// The bytes sent and the time taken in the measurement.
    taken: usize,
    busy: Duration,
}

impl SendWindow {
    pub(super) fn new() -> SendWindow {
        SendWindow {
            bytes: SEND_WINDOW_BYTES_MIN,
            wanted: false,
            since: None,
            taken: 0,
            busy: Duration::ZERO,
        }
    }

    /// The free capacity in bytes.
    pub(super) fn left(&self, queued: usize) -> usize {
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
    pub(super) fn want(&mut self, queued: usize, now: Instant) -> bool {
        self.since.get_or_insert(now);
        self.wanted = queued > self.bytes / 2;
        !self.wanted
    }

    /// Records sent bytes. Returns whether to notify the waiting sender.
    pub(super) fn on_send(&mut self, bytes: usize, queued: usize, now: Instant) -> bool {
        if let Some(since) = self.since {
            self.taken += bytes;
            self.busy += now.saturating_duration_since(since);
            self.since = (queued > 0).then_some(now);
        }
        if self.busy >= COUNTED_FOR || self.taken >= COUNTED_ROOMS * self.bytes {
            let rate = self.taken as f64 / self.busy.as_secs_f64().max(1e-9);
            // Kernel buffers fill instantly and overstate the throughput.
            let bytes = ((rate * SEND_WINDOW_TIME.as_secs_f64()) as usize).min(GROWTH * self.bytes);
            self.bytes = bytes.clamp(SEND_WINDOW_BYTES_MIN, SEND_WINDOW_BYTES_MAX);
            (self.taken, self.busy) = (0, Duration::ZERO);
        }
        let is_due = queued <= self.bytes / 2;
        self.wanted && is_due && std::mem::take(&mut self.wanted)
    }

    /// Records a request for space while disconnected.
    pub(super) fn shut(&mut self) {
        (self.wanted, self.since) = (true, None);
    }

    /// Records a reconnect. Returns whether to notify the waiting sender.
    pub(super) fn open(&mut self) -> bool {
        std::mem::take(&mut self.wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a saturated connection that drains `rate` bytes per second. Returns the final
    /// window size.
    fn drain(room: &mut SendWindow, now: &mut Instant, rate: usize) -> usize {
        for _ in 0..100 {
            room.want(usize::MAX, *now);
            *now += Duration::from_millis(10);
            room.on_send(rate / 100, 0, *now);
        }
        room.left(0)
    }

    #[test]
    fn capacity_follows_throughput() {
        let mut now = Instant::now();
        let mut room = SendWindow::new();
        assert_eq!(drain(&mut room, &mut now, 1 << 20), SEND_WINDOW_BYTES_MIN);
        let fast = drain(&mut room, &mut now, 100 << 20);
        let expected = (100 << 20) * SEND_WINDOW_TIME.as_millis() as usize / 1000;
        assert!(fast.abs_diff(expected) < expected / 10, "{fast}");
        assert_eq!(drain(&mut room, &mut now, 4 << 30), SEND_WINDOW_BYTES_MAX);
        assert_eq!(drain(&mut room, &mut now, 1 << 20), SEND_WINDOW_BYTES_MIN);
        // An idle connection gives no measure of its throughput.
        drain(&mut room, &mut now, 100 << 20);
        for _ in 0..1000 {
            now += Duration::from_secs(1);
            room.on_send(10, 0, now);
        }
        assert_eq!(room.left(0), fast);
    }

    #[test]
    fn the_window_shrinks_before_it_is_full() {
        let mut now = Instant::now();
        let mut room = SendWindow::new();
        let large = drain(&mut room, &mut now, 4 << 30);
        for _ in 0..10 {
            room.on_enqueue(large / 2, now);
            now += Duration::from_millis(10);
            assert!(!room.on_send(large / 2, 0, now), "nobody asked");
        }
        for _ in 0..10 {
            room.on_enqueue(SEND_WINDOW_BYTES_MIN, now);
            now += Duration::from_millis(10);
            room.on_send(SEND_WINDOW_BYTES_MIN, 0, now);
        }
        assert!(room.left(0) < large / 2);
        // With little data, the send time measures scheduling delay rather than the connection's
        // throughput.
        let before = room.left(0);
        for _ in 0..100 {
            room.on_enqueue(100, now);
            now += Duration::from_millis(10);
            room.on_send(100, 0, now);
        }
        assert_eq!(room.left(0), before);
    }

    #[test]
    fn a_sender_is_notified_once_when_half_is_free() {
        let now = Instant::now();
        let mut room = SendWindow::new();
        assert!(!room.on_send(1, 0, now), "nobody asked");
        assert!(room.want(SEND_WINDOW_BYTES_MIN / 2, now));
        assert!(!room.want(SEND_WINDOW_BYTES_MIN, now));
        assert!(!room.on_send(1, SEND_WINDOW_BYTES_MIN / 2 + 1, now));
        assert!(room.on_send(1, SEND_WINDOW_BYTES_MIN / 2, now));
        assert!(!room.on_send(1, 0, now));
        room.shut();
        assert!(room.open() && !room.open());
    }
}
