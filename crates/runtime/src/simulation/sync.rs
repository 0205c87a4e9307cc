//! The locks of `parking_lot`, except that a simulated thread lets others run while it waits.
#![allow(missing_docs, reason = "see parking_lot")]

pub mod mpsc;

use std::fmt::{self, Debug};
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::lock_api::{self, RawMutex, RawMutexTimed};

use super::coroutines::{self, key_of};
use super::is_active;

pub type Mutex<T> = Lock<parking_lot::Mutex<T>>;
pub type FairMutex<T> = Lock<parking_lot::FairMutex<T>>;
pub type RwLock<T> = Lock<parking_lot::RwLock<T>>;
pub type MutexGuard<'a, T> = Guard<'a, parking_lot::MutexGuard<'a, T>>;
pub type RwLockReadGuard<'a, T> = Guard<'a, parking_lot::RwLockReadGuard<'a, T>>;
pub type RwLockWriteGuard<'a, T> = Guard<'a, parking_lot::RwLockWriteGuard<'a, T>>;

/// Whether simulated threads wait for a lock.
#[derive(Default)]
struct Waiters(AtomicBool);

impl Waiters {
    /// In a simulation, waits until the lock is free. No other thread runs before the caller takes it.
    fn wait(&self, timeout: Duration, is_locked: &dyn Fn() -> bool) {
        if is_active() && is_locked() {
            coroutines::wait(key_of(self), timeout, &mut || {
                self.0.store(true, Ordering::Relaxed);
                !is_locked()
            });
        }
    }

    fn wake(&self) {
        if self.0.load(Ordering::Relaxed) {
            self.0.store(false, Ordering::Relaxed);
            coroutines::unpark(key_of(self), usize::MAX);
        }
    }
}

#[derive(Default)]
pub struct Lock<L> {
    inner: L,
    waiters: Waiters,
}

impl<L> Lock<L> {
    const fn of(inner: L) -> Self {
        Lock {
            inner,
            waiters: Waiters(AtomicBool::new(false)),
        }
    }

    fn guard<G>(&self, inner: G) -> Guard<'_, G> {
        Guard {
            inner,
            release: Release(&self.waiters),
        }
    }
}

impl<L: Debug> Debug for Lock<L> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(formatter)
    }
}

impl<R: RawMutex, T> From<T> for Lock<lock_api::Mutex<R, T>> {
    fn from(value: T) -> Self {
        Lock::of(value.into())
    }
}

impl<R: RawMutexTimed<Duration = Duration>, T> Lock<lock_api::Mutex<R, T>> {
    pub const fn new(value: T) -> Self {
        Lock::of(lock_api::Mutex::new(value))
    }

    pub fn lock(&self) -> Guard<'_, lock_api::MutexGuard<'_, R, T>> {
        if let Some(inner) = self.inner.try_lock() {
            return self.guard(inner);
        }
        self.waiters.wait(Duration::MAX, &|| self.inner.is_locked());
        self.guard(self.inner.lock())
    }

    pub fn try_lock(&self) -> Option<Guard<'_, lock_api::MutexGuard<'_, R, T>>> {
        Some(self.guard(self.inner.try_lock()?))
    }

    pub fn try_lock_for(
        &self,
        timeout: Duration,
    ) -> Option<Guard<'_, lock_api::MutexGuard<'_, R, T>>> {
        self.waiters.wait(timeout, &|| self.inner.is_locked());
        match is_active() {
            true => self.try_lock(),
            false => Some(self.guard(self.inner.try_lock_for(timeout)?)),
        }
    }

    pub fn get_mut(&mut self) -> &mut T {
        self.inner.get_mut()
    }

    pub fn into_inner(self) -> T {
        self.inner.into_inner()
    }
}

impl<T> RwLock<T> {
    pub const fn new(value: T) -> Self {
        Lock::of(parking_lot::RwLock::new(value))
    }

    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        self.waiters
            .wait(Duration::MAX, &|| self.inner.is_locked_exclusive());
        self.guard(self.inner.read())
    }

    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.waiters.wait(Duration::MAX, &|| self.inner.is_locked());
        self.guard(self.inner.write())
    }
}

#[must_use]
pub struct Guard<'a, G> {
    inner: G,
    release: Release<'a>,
}

struct Release<'a>(&'a Waiters);

impl Drop for Release<'_> {
    fn drop(&mut self) {
        self.0.wake();
    }
}

impl<G: Deref> Deref for Guard<'_, G> {
    type Target = G::Target;

    fn deref(&self) -> &G::Target {
        &self.inner
    }
}

impl<G: DerefMut> DerefMut for Guard<'_, G> {
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.inner
    }
}

impl<G: Debug> Debug for Guard<'_, G> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(formatter)
    }
}

impl<T> MutexGuard<'_, T> {
    pub fn unlocked<U>(guard: &mut Self, work: impl FnOnce() -> U) -> U {
        let (mutex, waiters) = (
            parking_lot::MutexGuard::mutex(&guard.inner),
            guard.release.0,
        );
        parking_lot::MutexGuard::unlocked(&mut guard.inner, || {
            waiters.wake();
            let result = work();
            waiters.wait(Duration::MAX, &|| mutex.is_locked());
            result
        })
    }

    pub fn unlock_fair(guard: Self) {
        parking_lot::MutexGuard::unlock_fair(guard.inner);
    }
}

pub struct WaitTimeoutResult(bool);

impl WaitTimeoutResult {
    pub fn timed_out(self) -> bool {
        self.0
    }
}

#[derive(Debug, Default)]
pub struct Condvar(parking_lot::Condvar);

impl Condvar {
    pub const fn new() -> Condvar {
        Condvar(parking_lot::Condvar::new())
    }

    pub fn notify_one(&self) {
        match is_active() {
            true => coroutines::unpark(key_of(self), 1),
            false => drop(self.0.notify_one()),
        }
    }

    pub fn notify_all(&self) {
        match is_active() {
            true => coroutines::unpark(key_of(self), usize::MAX),
            false => drop(self.0.notify_all()),
        }
    }

    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.wait_for(guard, Duration::MAX);
    }

    pub fn wait_for<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        timeout: Duration,
    ) -> WaitTimeoutResult {
        WaitTimeoutResult(match is_active() {
            true => !MutexGuard::unlocked(guard, || coroutines::park(key_of(self), timeout)),
            false => self.0.wait_for(&mut guard.inner, timeout).timed_out(),
        })
    }

    pub fn wait_until<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        deadline: Instant,
    ) -> WaitTimeoutResult {
        self.wait_for(guard, deadline.saturating_duration_since(Instant::now()))
    }

    pub fn wait_while_until<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        mut holds: impl FnMut(&mut T) -> bool,
        deadline: Instant,
    ) -> WaitTimeoutResult {
        let mut timed_out = false;
        while !timed_out && holds(guard) {
            timed_out = self.wait_until(guard, deadline).timed_out();
        }
        WaitTimeoutResult(timed_out)
    }
}
