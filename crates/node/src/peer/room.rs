//! How many bytes of entries wait for a connection: as many as it takes in a moment, so that it never runs dry and what comes
//! later does not wait long behind them.

use std::time::{Duration, Instant};

use super::limits::{ROOM_BYTES_MAX, ROOM_BYTES_MIN, ROOM_TIME};

/// What a connection takes is counted for so long before the room is set…
const COUNTED_FOR: Duration = Duration::from_millis(20);
/// …which is larger sooner when it took so many times the room.
const COUNTED_ROOMS: usize = 16;
/// The room grows by so many times at once.
const GROWTH: usize = 2;

/// The room of one queue.
#[derive(Debug)]
pub(super) struct Room {
    bytes: usize,
    /// Somebody has more than fits, and is to be told when there is room.
    wanted: bool,
    /// While so much waits that it is the connection that is waited for: since when it was not counted.
    since: Option<Instant>,
    /// What the connection took then, and how long that was.
    taken: usize,
    busy: Duration,
}

impl Room {
    pub(super) fn new() -> Room {
        Room {
            bytes: ROOM_BYTES_MIN,
            wanted: false,
            since: None,
            taken: 0,
            busy: Duration::ZERO,
        }
    }

    /// Bytes that fit beside those that wait.
    pub(super) fn left(&self, queued: usize) -> usize {
        self.bytes.saturating_sub(queued)
    }

    /// So much waits now that something came.
    pub(super) fn came(&mut self, queued: usize, now: Instant) {
        if queued >= ROOM_BYTES_MIN {
            self.since.get_or_insert(now);
        }
    }

    /// There is more than fits. True: there is room again already; otherwise [`Room::took`] says so.
    pub(super) fn want(&mut self, queued: usize, now: Instant) -> bool {
        self.since.get_or_insert(now);
        self.wanted = queued > self.bytes / 2;
        !self.wanted
    }

    /// The connection took some bytes, and others are left. True: who wants room is to be told.
    pub(super) fn took(&mut self, bytes: usize, queued: usize, now: Instant) -> bool {
        if let Some(since) = self.since {
            self.taken += bytes;
            self.busy += now.saturating_duration_since(since);
            self.since = (queued > 0).then_some(now);
        }
        if self.busy >= COUNTED_FOR || self.taken >= COUNTED_ROOMS * self.bytes {
            let rate = self.taken as f64 / self.busy.as_secs_f64().max(1e-9);
            // What the system holds is taken at once, and says little of the connection.
            let bytes = ((rate * ROOM_TIME.as_secs_f64()) as usize).min(GROWTH * self.bytes);
            self.bytes = bytes.clamp(ROOM_BYTES_MIN, ROOM_BYTES_MAX);
            (self.taken, self.busy) = (0, Duration::ZERO);
        }
        let is_due = queued <= self.bytes / 2;
        self.wanted && is_due && std::mem::take(&mut self.wanted)
    }

    /// There is nobody to take anything: who wants room is told later.
    pub(super) fn shut(&mut self) {
        (self.wanted, self.since) = (true, None);
    }

    /// Somebody takes again. True: who wants room is to be told.
    pub(super) fn open(&mut self) -> bool {
        std::mem::take(&mut self.wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has a connection take so many bytes a second for a while, always with more waiting. The room by the end.
    fn drain(room: &mut Room, now: &mut Instant, rate: usize) -> usize {
        for _ in 0..100 {
            room.want(usize::MAX, *now);
            *now += Duration::from_millis(10);
            room.took(rate / 100, 0, *now);
        }
        room.left(0)
    }

    #[test]
    fn the_room_is_what_the_connection_takes_in_a_moment() {
        let mut now = Instant::now();
        let mut room = Room::new();
        assert_eq!(drain(&mut room, &mut now, 1 << 20), ROOM_BYTES_MIN);
        let fast = drain(&mut room, &mut now, 100 << 20);
        let expected = (100 << 20) * ROOM_TIME.as_millis() as usize / 1000;
        assert!(fast.abs_diff(expected) < expected / 10, "{fast}");
        assert_eq!(drain(&mut room, &mut now, 4 << 30), ROOM_BYTES_MAX);
        assert_eq!(drain(&mut room, &mut now, 1 << 20), ROOM_BYTES_MIN);
        // A connection that has nothing to carry says nothing of what it could.
        drain(&mut room, &mut now, 100 << 20);
        for _ in 0..1000 {
            now += Duration::from_secs(1);
            room.took(10, 0, now);
        }
        assert_eq!(room.left(0), fast);
    }

    #[test]
    fn the_room_shrinks_before_it_is_full() {
        let mut now = Instant::now();
        let mut room = Room::new();
        let large = drain(&mut room, &mut now, 4 << 30);
        for _ in 0..10 {
            room.came(large / 2, now);
            now += Duration::from_millis(10);
            assert!(!room.took(large / 2, 0, now), "nobody asked");
        }
        for _ in 0..10 {
            room.came(ROOM_BYTES_MIN, now);
            now += Duration::from_millis(10);
            room.took(ROOM_BYTES_MIN, 0, now);
        }
        assert!(room.left(0) < large / 2);
        // What is little waits for the next turn, not for the connection.
        let before = room.left(0);
        for _ in 0..100 {
            room.came(100, now);
            now += Duration::from_millis(10);
            room.took(100, 0, now);
        }
        assert_eq!(room.left(0), before);
    }

    #[test]
    fn who_wants_room_is_told_once_when_half_is_free() {
        let now = Instant::now();
        let mut room = Room::new();
        assert!(!room.took(1, 0, now), "nobody asked");
        assert!(room.want(ROOM_BYTES_MIN / 2, now));
        assert!(!room.want(ROOM_BYTES_MIN, now));
        assert!(!room.took(1, ROOM_BYTES_MIN / 2 + 1, now));
        assert!(room.took(1, ROOM_BYTES_MIN / 2, now));
        assert!(!room.took(1, 0, now));
        room.shut();
        assert!(room.open() && !room.open());
    }
}
