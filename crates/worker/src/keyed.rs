//! Per-key access to state, timers and output.

use crate::error::Result;
use crate::event::{Event, Operator};
use crate::scope::Scope;
use crate::value::State;

/// The context for the key of the current event or timer.
pub struct Keyed<'a, S, O> {
    key: &'a [u8],
    time_ms: i64,
    state: Option<S>,
    is_changed: bool,
    scope: &'a mut Scope<O>,
}

impl<'a, S: State, O> Keyed<'a, S, O> {
    /// The key.
    pub fn key(&self) -> &'a [u8] {
        self.key
    }

    /// The time of the event or timer, in milliseconds since the Unix epoch.
    pub fn time_ms(&self) -> i64 {
        self.time_ms
    }

    /// The key's state, if it has one.
    pub fn get(&self) -> Option<&S> {
        self.state.as_ref()
    }

    /// Returns the key's state for modification, inserting the default if it has none.
    pub fn state(&mut self) -> &mut S {
        self.is_changed = true;
        self.state.get_or_insert_with(S::default)
    }

    /// Deletes and returns the key's state. The key's timers remain set.
    pub fn take(&mut self) -> Option<S> {
        self.is_changed = true;
        self.state.take()
    }

    /// Emits an output item, which is committed with the next checkpoint.
    pub fn emit(&mut self, output: O) {
        self.scope.emit(output);
    }

    /// Sets a timer that fires when the watermark reaches `time_ms`. A key has at most one timer
    /// per timestamp.
    pub fn set_timer(&mut self, time_ms: i64) {
        self.scope.store.timers.set(time_ms, self.key);
    }

    /// Deletes the key's timer for this time, if there is one.
    pub fn cancel_timer(&mut self, time_ms: i64) {
        self.scope.store.timers.cancel(time_ms, self.key);
    }
}

type OnEvent<T, S, O> = Box<dyn Fn(&mut Keyed<'_, S, O>, T) + Send + Sync>;
type OnTimer<S, O> = Box<dyn Fn(&mut Keyed<'_, S, O>) + Send + Sync>;

/// The application's functions for events and timers.
pub(crate) struct Process<T, S, O> {
    pub(crate) on_event: OnEvent<T, S, O>,
    pub(crate) on_timer: OnTimer<S, O>,
}

impl<T, S: State, O> Operator<T, O> for Process<T, S, O> {
    fn event(&self, event: Event<T>, scope: &mut Scope<O>) -> Result<bool> {
        let call = |keyed: &mut Keyed<'_, S, O>| (self.on_event)(keyed, event.value);
        with_key(&event.key, event.time_ms, scope, call)?;
        Ok(true)
    }

    fn timer(&self, time_ms: i64, key: &[u8], scope: &mut Scope<O>) -> Result<()> {
        with_key(key, time_ms, scope, &self.on_timer)
    }
}

fn with_key<S: State, O>(
    key: &[u8],
    time_ms: i64,
    scope: &mut Scope<O>,
    call: impl FnOnce(&mut Keyed<'_, S, O>),
) -> Result<()> {
    let (slot, state) = scope.store.load(key)?;
    let mut keyed = Keyed {
        key,
        time_ms,
        state,
        is_changed: false,
        scope,
    };
    call(&mut keyed);
    match keyed.is_changed {
        true => keyed.scope.store.save(key, slot, keyed.state.as_ref()),
        false => Ok(()),
    }
}
