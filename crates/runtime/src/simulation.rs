//! The implementation for turmoil, which runs each host on its own tokio runtime and all of them on one thread.
//!
//! Every wrapper falls back to the real implementation on other threads, so that one build serves all tests.

mod coroutines;
pub mod net;
pub mod sync;
#[cfg(test)]
mod tests;
pub mod thread;

use std::cell::Cell;
use std::io;
use std::time::{Duration, SystemTime};

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::{FaultPoint, PastBug, Promise, RarePath, real};

/// The decisions that a simulation makes for the host that is running.
pub trait Environment {
    /// The time by the host's clock.
    fn wall_time(&self) -> SystemTime;

    /// The bug to put back.
    fn bug(&self) -> Option<PastBug>;

    /// May sleep with [`thread::sleep`].
    ///
    /// # Errors
    /// The error to inject.
    fn fault_point(&self, point: FaultPoint) -> io::Result<()>;

    /// Panics unless the promise holds.
    fn verify(&self, _promise: Promise) {}

    /// Counts a rare path.
    fn reach(&self, _path: RarePath) {}

    /// See [`RarePath::is_forced`].
    fn forces(&self, _path: RarePath) -> bool {
        false
    }
}

thread_local! {
    static ENVIRONMENT: Cell<Option<&'static dyn Environment>> = const { Cell::new(None) };
}

/// From now on, simulates the threads and sockets that this thread creates.
pub fn start(environment: &'static dyn Environment) {
    ENVIRONMENT.set(Some(environment));
}

pub(crate) fn injected_bug() -> Option<PastBug> {
    ENVIRONMENT.get()?.bug()
}

pub(crate) fn report_promise(promise: Promise) {
    if let Some(environment) = ENVIRONMENT.get() {
        environment.verify(promise);
    }
}

pub(crate) fn report_path(path: RarePath) {
    if let Some(environment) = ENVIRONMENT.get() {
        environment.reach(path);
    }
}

pub(crate) fn is_forced(path: RarePath) -> bool {
    ENVIRONMENT
        .get()
        .is_some_and(|environment| environment.forces(path))
}

pub(crate) fn is_active() -> bool {
    ENVIRONMENT.get().is_some()
}

/// The time by this host's clock.
pub fn wall_time() -> SystemTime {
    ENVIRONMENT
        .get()
        .map_or_else(real::wall_time, Environment::wall_time)
}

/// Reads the state of the host or the process. A simulated host has no such files.
pub fn read_proc_file(path: &str) -> Option<String> {
    (!is_active()).then(|| real::read_proc_file(path))?
}

/// A runtime with a thread of its own. A simulated host has only its one runtime.
pub fn background_runtime() -> Option<Handle> {
    (!is_active()).then(real::background_runtime)?
}

/// Lets the simulation add a delay or an error, on a simulated thread.
///
/// # Errors
/// The injected error.
pub fn fault_point(point: FaultPoint) -> io::Result<()> {
    ENVIRONMENT
        .get()
        .filter(|_| coroutines::current().is_some())
        .map_or(Ok(()), |environment| environment.fault_point(point))
}

/// Like [`Handle::spawn_blocking`]. Some simulated jobs start late, as on a busy host.
pub fn spawn_blocking_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    // One instance of the task's code serves all jobs with the same result type, which shortens the build.
    spawn_boxed(runtime, Box::new(work))
}

fn spawn_boxed<T: Send + 'static>(
    runtime: &Handle,
    work: Box<dyn FnOnce() -> T + Send>,
) -> JoinHandle<T> {
    if !is_active() {
        return real::spawn_blocking_on(runtime, work);
    }
    let (sender, receiver) = tokio::sync::oneshot::channel();
    coroutines::spawn(
        runtime,
        "blocking",
        Box::new(move || {
            if rand::random_ratio(1, 8) {
                thread::sleep(Duration::from_millis(rand::random_range(1..=5)));
            }
            let _ = sender.send(work());
        }),
    );
    runtime.spawn(async { receiver.await.expect("a blocking job panicked") })
}
