//! Job definitions: the input topic, how records are parsed into events, and how events are
//! processed. This module performs no I/O.

use std::sync::Arc;
use std::time::Duration;

use crate::Record;
use crate::error::{BoxError, Result, ensure};
use crate::event::{Event, Operator, TIME_MS_MAX};
use crate::keyed::{Keyed, Process};
use crate::output::DeadLetterKind;
use crate::scope::Scope;
use crate::value::State;
use crate::watermark::{Timing, millis};
use crate::window::{Window, Windowed, Windows};

/// Maximum size of an event's key.
pub(crate) const KEY_BYTES_MAX: usize = 16 << 10;

type Parser<T> = Box<dyn Fn(&Record) -> Result<Event<T>, BoxError> + Send + Sync>;

/// The input of a job, from [`Job::read`].
pub struct Source<T> {
    name: String,
    topic: String,
    timing: Timing,
    parse: Parser<T>,
}

/// A stream-processing job. `O` is its output type: records for topics, or rows for a database.
///
/// The job's functions run on one thread per partition and may block. After a failure, records
/// since the last checkpoint are replayed, so effects other than state and output happen at least
/// once.
pub struct Job<O> {
    pub(crate) name: String,
    pub(crate) topic: String,
    pub(crate) timing: Timing,
    /// The state layout. Snapshots with a different layout are rejected.
    pub(crate) layout: String,
    pub(crate) state_version: u8,
    windows: Option<Windows>,
    pub(crate) logic: Arc<dyn Logic<O>>,
}

/// A job's functions with the event and state types erased.
pub(crate) trait Logic<O>: Send + Sync {
    fn record(&self, record: &Record, scope: &mut Scope<O>) -> Result<()>;
    fn timer(&self, time_ms: i64, key: &[u8], scope: &mut Scope<O>) -> Result<()>;
}

impl Job<()> {
    /// Begins a job that reads the committed records of `topic`. `name` is also the consumer group
    /// of its workers. A record for which `parse` fails becomes a dead letter with the error as its
    /// reason.
    pub fn read<T>(
        name: impl Into<String>,
        topic: impl Into<String>,
        parse: impl Fn(&Record) -> Result<Event<T>, BoxError> + Send + Sync + 'static,
    ) -> Source<T> {
        Source {
            name: name.into(),
            topic: topic.into(),
            timing: Timing::default(),
            parse: Box::new(parse),
        }
    }
}

impl<O> Job<O> {
    pub(crate) fn check(&self) -> Result<()> {
        let length = (1..=200).contains(&self.name.len());
        ensure(length, "name", "must have 1 to 200 bytes")?;
        self.windows.as_ref().map_or(Ok(()), Windows::check)
    }
}

impl<T: 'static> Source<T> {
    /// Sets how far the watermark lags a partition's newest event. Default zero.
    #[must_use]
    pub fn out_of_order(mut self, by: Duration) -> Self {
        self.timing.out_of_order_ms = millis(by);
        self
    }

    /// Advances a partition's watermark with elapsed time once the partition has had no records for
    /// this long. By default, only records advance the watermark.
    #[must_use]
    pub fn idle_after(mut self, quiet: Duration) -> Self {
        self.timing.idle_after = Some(quiet);
        self
    }

    /// Events more than `skew` ahead of the worker's clock are processed but do not advance the
    /// watermark. Default 1 min.
    #[must_use]
    pub fn clock_skew(mut self, skew: Duration) -> Self {
        self.timing.clock_skew_ms = millis(skew);
        self
    }

    /// Calls `on_event` with the key's state for each event, including late events.
    pub fn process<S: State, O: 'static>(
        self,
        on_event: impl Fn(&mut Keyed<'_, S, O>, T) + Send + Sync + 'static,
    ) -> Job<O> {
        self.process_with_timers(on_event, |_| {})
    }

    /// Like [`process`](Self::process), but also calls `on_timer` when the watermark reaches a
    /// timer that was [set](Keyed::set_timer).
    pub fn process_with_timers<S: State, O: 'static>(
        self,
        on_event: impl Fn(&mut Keyed<'_, S, O>, T) + Send + Sync + 'static,
        on_timer: impl Fn(&mut Keyed<'_, S, O>) + Send + Sync + 'static,
    ) -> Job<O> {
        let process = Process {
            on_event: Box::new(on_event),
            on_timer: Box::new(on_timer),
        };
        self.finish::<S, O>(None, process)
    }

    /// Folds the events of each key and window with `add`. When the watermark reaches a window's
    /// end, the result of `close` is emitted and the state is deleted. An event whose windows are
    /// all closed becomes a dead letter.
    pub fn windows<S: State, O: 'static, I: IntoIterator<Item = O>>(
        self,
        windows: Windows,
        add: impl Fn(&mut S, &T) + Send + Sync + 'static,
        close: impl Fn(Window<'_>, S) -> I + Send + Sync + 'static,
    ) -> Job<O> {
        let windowed = Windowed {
            windows,
            add: Box::new(add),
            close: Box::new(move |window, state, scope| {
                close(window, state)
                    .into_iter()
                    .for_each(|output| scope.emit(output));
            }),
        };
        self.finish::<S, O>(Some(windows), windowed)
    }

    fn finish<S: State, O>(
        self,
        windows: Option<Windows>,
        operator: impl Operator<T, O> + 'static,
    ) -> Job<O> {
        let scope = windows.map_or("key".to_owned(), |windows| windows.describe());
        let parse = self.parse;
        Job {
            name: self.name,
            topic: self.topic,
            timing: self.timing,
            layout: format!("{} by {scope}", S::NAME),
            state_version: S::VERSION,
            windows,
            logic: Arc::new(Parsed { parse, operator }),
        }
    }
}

struct Parsed<T, P> {
    parse: Parser<T>,
    operator: P,
}

impl<T, P> Parsed<T, P> {
    fn event(&self, record: &Record) -> Result<Event<T>, BoxError> {
        let event = (self.parse)(record)?;
        if event.key.len() > KEY_BYTES_MAX {
            return Err(format!("the key has more than {KEY_BYTES_MAX} bytes").into());
        }
        if !(-TIME_MS_MAX..=TIME_MS_MAX).contains(&event.time_ms) {
            return Err(format!("the event time {} is out of range", event.time_ms).into());
        }
        Ok(event)
    }
}

impl<T, O, P: Operator<T, O>> Logic<O> for Parsed<T, P> {
    fn record(&self, record: &Record, scope: &mut Scope<O>) -> Result<()> {
        match self.event(record) {
            Ok(event) => {
                let (time_ms, watermark_ms) = (event.time_ms, scope.watermark.ms);
                if !self.operator.event(event, scope)? {
                    let reason =
                        format!("its time is {time_ms}, and the watermark is at {watermark_ms}");
                    scope.reject(record, DeadLetterKind::Late, reason);
                }
                scope.observe(time_ms);
            }
            Err(error) => scope.reject(record, DeadLetterKind::Invalid, error.to_string()),
        }
        Ok(())
    }

    fn timer(&self, time_ms: i64, key: &[u8], scope: &mut Scope<O>) -> Result<()> {
        self.operator.timer(time_ms, key, scope)
    }
}
