//! Event-time windows. A window's state is stored under its key and start time, with a timer at its
//! end.

use std::time::Duration;

use crate::error::{Result, ensure};
use crate::event::{Event, Operator, TIME_MS_MAX};
use crate::scope::Scope;
use crate::value::State;
use crate::watermark::millis;

/// Maximum number of windows per event.
const OVERLAP_MAX: i64 = 1_000;

/// How event time is divided. Windows start at multiples of their slide, counted from the Unix
/// epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Windows {
    size_ms: i64,
    slide_ms: i64,
}

impl Windows {
    /// Creates consecutive, non-overlapping windows.
    pub fn tumbling(size: Duration) -> Windows {
        Windows::sliding(size, size)
    }

    /// Creates windows of length `size` that start every `slide`. The size must be 1 to 1,000 times
    /// the slide.
    pub fn sliding(size: Duration, slide: Duration) -> Windows {
        Windows {
            size_ms: millis(size),
            slide_ms: millis(slide),
        }
    }

    pub(crate) fn check(&self) -> Result<()> {
        let sizes = self.slide_ms..=self.slide_ms.saturating_mul(OVERLAP_MAX).min(TIME_MS_MAX);
        let holds = self.slide_ms >= 1 && sizes.contains(&self.size_ms);
        ensure(
            holds,
            "windows",
            "the slide interval must be at least 1 ms, and the window size must be 1 to 1,000 times that",
        )
    }

    pub(crate) fn describe(&self) -> String {
        format!("windows of {} ms every {} ms", self.size_ms, self.slide_ms)
    }

    /// Returns the start times of the windows that contain `time_ms`, latest first.
    fn starts(self, time_ms: i64) -> impl Iterator<Item = i64> {
        let latest = time_ms - time_ms.rem_euclid(self.slide_ms);
        let starts = std::iter::successors(Some(latest), move |start| Some(start - self.slide_ms));
        starts.take_while(move |start| start + self.size_ms > time_ms)
    }
}

/// A window of one key. Times are milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Window<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The start time, inclusive.
    pub start_ms: i64,
    /// The end time, exclusive.
    pub end_ms: i64,
}

type Add<T, S> = Box<dyn Fn(&mut S, &T) + Send + Sync>;
type Close<S, O> = Box<dyn Fn(Window<'_>, S, &mut Scope<O>) + Send + Sync>;

/// The application's functions for windows.
pub(crate) struct Windowed<T, S, O> {
    pub(crate) windows: Windows,
    pub(crate) add: Add<T, S>,
    pub(crate) close: Close<S, O>,
}

fn state_key(key: &[u8], start_ms: i64) -> Vec<u8> {
    [key, &start_ms.to_be_bytes()].concat()
}

impl<T, S: State, O> Operator<T, O> for Windowed<T, S, O> {
    fn event(&self, event: Event<T>, scope: &mut Scope<O>) -> Result<bool> {
        let mut is_used = false;
        for start_ms in self.windows.starts(event.time_ms) {
            let end_ms = start_ms + self.windows.size_ms;
            if end_ms <= scope.watermark.ms {
                break;
            }
            let key = state_key(&event.key, start_ms);
            let (slot, state) = scope.store.load::<S>(&key)?;
            if state.is_none() {
                scope.store.timers.set(end_ms, &event.key);
            }
            let mut state = state.unwrap_or_default();
            (self.add)(&mut state, &event.value);
            scope.store.save(&key, slot, Some(&state))?;
            is_used = true;
        }
        Ok(is_used)
    }

    fn timer(&self, end_ms: i64, key: &[u8], scope: &mut Scope<O>) -> Result<()> {
        let start_ms = end_ms - self.windows.size_ms;
        let state_key = state_key(key, start_ms);
        let (slot, state) = scope.store.load::<S>(&state_key)?;
        if let Some(state) = state {
            (self.close)(
                Window {
                    key,
                    start_ms,
                    end_ms,
                },
                state,
                scope,
            );
        }
        scope.store.save::<S>(&state_key, slot, None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sliding(size: u64, slide: u64) -> Windows {
        Windows::sliding(Duration::from_millis(size), Duration::from_millis(slide))
    }

    #[test]
    fn a_time_is_in_the_windows_around_it() {
        let starts = |windows: Windows, time| windows.starts(time).collect::<Vec<_>>();
        assert_eq!(starts(sliding(10, 10), 10), [10]);
        assert_eq!(starts(sliding(10, 10), -1), [-10]);
        assert_eq!(starts(sliding(10, 4), 9), [8, 4, 0]);
        assert_eq!(starts(sliding(10, 4), 10), [8, 4]);
        let longest = TIME_MS_MAX as u64;
        assert_eq!(
            starts(sliding(longest, longest), -TIME_MS_MAX),
            [-TIME_MS_MAX]
        );
    }

    #[test]
    fn sizes_out_of_range_are_rejected() {
        for (size, slide) in [(0, 0), (5, 10), (1_001, 1), (u64::MAX, u64::MAX)] {
            assert!(sliding(size, slide).check().is_err(), "{size} {slide}");
        }
        sliding(1_000, 1).check().unwrap();
    }
}
