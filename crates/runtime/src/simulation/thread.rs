//! Threads.

use std::cell::RefCell;
use std::time::Duration;

use super::sync::mpsc::{Receiver, channel};
use super::{coroutines, is_active};
use crate::real::thread as real;

/// Like [`std::thread::JoinHandle`].
#[derive(Debug)]
pub struct JoinHandle<T>(Thread<T>);

#[derive(Debug)]
enum Thread<T> {
    Real(real::JoinHandle<T>),
    /// The lock makes the handle `Sync`, like the real one.
    Simulated(parking_lot::Mutex<Receiver<T>>),
}

impl<T> JoinHandle<T> {
    /// Waits for the thread to end. A task that drops a crashed broker cannot wait for ever, and gives up.
    ///
    /// # Errors
    /// The thread has panicked, or has not ended.
    pub fn join(self) -> std::thread::Result<T> {
        match self.0 {
            Thread::Real(thread) => thread.join(),
            Thread::Simulated(result) => {
                let timeout = coroutines::current().map_or(Duration::ZERO, |_| Duration::MAX);
                result
                    .into_inner()
                    .recv_timeout(timeout)
                    .map_err(|error| Box::new(error) as _)
            }
        }
    }
}

/// Starts a thread.
///
/// # Errors
/// The thread cannot be created.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> std::io::Result<JoinHandle<()>> {
    if !is_active() {
        return Ok(JoinHandle(Thread::Real(real::spawn(name, work)?)));
    }
    let (ended, result) = channel();
    coroutines::spawn(
        &tokio::runtime::Handle::current(),
        name,
        Box::new(move || {
            work();
            let _ = ended.send(());
        }),
    );
    Ok(JoinHandle(Thread::Simulated(result.into())))
}

/// Like [`std::thread::sleep`].
pub fn sleep(time: Duration) {
    match is_active() {
        true => coroutines::sleep(time),
        false => real::sleep(time),
    }
}

/// The name of the real or simulated thread, for tests.
pub fn current_name() -> Option<String> {
    coroutines::current_name().or_else(|| std::thread::current().name().map(str::to_owned))
}

/// Processes each item on a thread of its own, or in a simulation one after the other.
pub fn map_parallel<I: Send, T: Send>(
    items: impl Iterator<Item = I>,
    work: impl Fn(I) -> T + Sync,
) -> Vec<T> {
    match is_active() {
        true => items.map(work).collect(),
        false => real::map_parallel(items, work),
    }
}

/// The content of a `thread_local!` that must be separate for simulated threads too.
#[derive(Debug, Default)]
pub struct Local<T>(RefCell<Vec<(Option<u64>, T)>>);

impl<T> Local<T> {
    /// Has no value on any thread.
    pub const fn new() -> Local<T> {
        Local(RefCell::new(Vec::new()))
    }

    /// Accesses this thread's value. `access` must not block.
    pub fn with<R>(&self, access: impl FnOnce(&mut Option<T>) -> R) -> R {
        let (mut values, thread) = (self.0.borrow_mut(), coroutines::current());
        let position = values.iter().position(|(owner, _)| *owner == thread);
        let mut value = position.map(|position| values.swap_remove(position).1);
        let result = access(&mut value);
        if let Some(value) = value {
            values.push((thread, value));
        }
        result
    }
}
