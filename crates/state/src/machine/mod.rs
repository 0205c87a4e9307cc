//! Support for state machines stored in a partition's log.
//!
//! A [`StateMachine`] turns inputs and time into records and effects. A [`Runner`] batches the
//! records, holds effects until they commit, and writes a snapshot when the log has grown. The
//! partition leader appends the batches, reports commits, and discards the runner on failure. This
//! module has no log, thread, clock or knowledge of leadership.
//!
//! **Invariant.** No effect is released until the records produced before or with it are committed.

mod runner;

pub use runner::Runner;
use timberline_record::Ages;

/// The current time, passed with each input.
#[derive(Clone, Copy, Debug, Default)]
pub struct Now {
    /// Monotonic time in ms, for timeouts.
    pub mono_ms: u64,
    /// Unix time in ms, for persisted timestamps.
    pub wall_ms: i64,
    /// The reference for computing ages.
    pub ages: Ages,
}

/// A sans-I/O state machine stored in a partition's log.
pub trait StateMachine {
    /// An input event.
    type Input;
    /// An action for the driver to perform.
    type Effect;

    /// Applies one input.
    fn input(&mut self, now: Now, input: Self::Input);

    /// Runs due work. Called after each set of inputs is applied, and at
    /// [`StateMachine::deadline_ms`].
    fn tick(&mut self, now: Now);

    /// When [`StateMachine::tick`] has something to do next, if nothing else happens.
    fn deadline_ms(&self) -> u64;

    /// Restarts timeouts after a process stall, since clients' messages may be waiting unread.
    fn reset_timeouts(&mut self, now: Now);

    /// Takes the output produced since the last call.
    fn take_output(&mut self) -> Output<Self::Effect>;

    /// Emits the encoded snapshot, including its start and end records.
    fn snapshot(&self, emit: &mut dyn FnMut(Vec<u8>));
}

/// The output of a state machine.
#[derive(Debug)]
pub struct Output<E> {
    /// Encoded records in order, each flagged if it must be atomic with the previous one.
    pub records: Vec<(Vec<u8>, bool)>,
    /// The effects, in order. All of them follow the records.
    pub effects: Vec<E>,
    /// A snapshot must be written before the effects are released.
    pub needs_snapshot: bool,
}
