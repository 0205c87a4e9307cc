//! Runs blocking code as coroutines, each driven by a task of its host's runtime.
//!
//! A coroutine runs until it waits for a lock, a notification or a timer. When its host crashes, it is
//! leaked, because a killed thread runs no destructors either.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::task::{Poll, Waker};
use std::time::Duration;

use generator::{Generator, Gn};
use tokio::runtime::{Handle, Id};
use tokio::time::{Instant, sleep_until};

/// 2 MiB, as for a thread.
const STACK_WORDS: usize = (2 << 20) / size_of::<usize>();
/// A task that is still blocked after this many turns of its host's coroutines is deadlocked.
const BLOCKED_TURNS_MAX: usize = 100_000;

/// The address of the object that a coroutine waits for.
pub(super) type Key = usize;
type Stack = Generator<'static, (), ()>;

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Ready,
    Sleeping(Instant),
    Parked(Option<Instant>),
}

struct Coroutine {
    name: String,
    host: Id,
    state: State,
    /// `None` while it runs.
    stack: Option<Stack>,
    task: Option<Waker>,
}

impl Coroutine {
    fn wake(&mut self) {
        self.task.take().into_iter().for_each(Waker::wake);
    }
}

#[derive(Default)]
struct Scheduler {
    spawned: u64,
    coroutines: BTreeMap<u64, Coroutine>,
    parked: BTreeMap<Key, VecDeque<u64>>,
    unused_stacks: Vec<Stack>,
}

thread_local! {
    static SCHEDULER: &'static RefCell<Scheduler> = Box::leak(Box::default());
    static CURRENT: Cell<Option<u64>> = const { Cell::new(None) };
}

fn with_scheduler<T>(access: impl FnOnce(&mut Scheduler) -> T) -> T {
    SCHEDULER.with(|scheduler| access(&mut scheduler.borrow_mut()))
}

fn with_coroutine<T>(id: u64, access: impl FnOnce(&mut Coroutine) -> T) -> Option<T> {
    with_scheduler(|scheduler| scheduler.coroutines.get_mut(&id).map(access))
}

pub(super) fn key_of<T>(object: &T) -> Key {
    std::ptr::from_ref(object).addr()
}

/// The running coroutine, or `None` in asynchronous code.
pub(super) fn current() -> Option<u64> {
    CURRENT.get()
}

pub(super) fn current_name() -> Option<String> {
    with_coroutine(current()?, |coroutine| coroutine.name.clone())
}

pub(super) fn spawn(runtime: &Handle, name: &str, work: Box<dyn FnOnce() + Send>) {
    let id = with_scheduler(|scheduler| {
        let stack = match scheduler.unused_stacks.pop() {
            Some(mut stack) => {
                stack.init_code(work);
                stack
            }
            None => Gn::new_opt(STACK_WORDS, work),
        };
        let coroutine = Coroutine {
            name: name.to_owned(),
            host: runtime.id(),
            state: State::Ready,
            stack: Some(stack),
            task: None,
        };
        scheduler.spawned += 1;
        scheduler.coroutines.insert(scheduler.spawned, coroutine);
        scheduler.spawned
    });
    runtime.spawn(drive(id));
}

async fn drive(id: u64) {
    let mut timer = pin!(sleep_until(Instant::now()));
    std::future::poll_fn(|context| {
        loop {
            let state = with_coroutine(id, |coroutine| {
                coroutine
                    .task
                    .get_or_insert_with(|| context.waker().clone());
                coroutine.state
            });
            match state {
                None => return Poll::Ready(()),
                Some(State::Ready) => {}
                Some(State::Parked(None)) => return Poll::Pending,
                Some(State::Sleeping(deadline) | State::Parked(Some(deadline))) => {
                    if timer.deadline() != deadline {
                        timer.as_mut().reset(deadline);
                    }
                    std::task::ready!(timer.as_mut().poll(context));
                }
            }
            resume(id);
        }
    })
    .await;
}

fn resume(id: u64) {
    let Some(mut stack) = with_coroutine(id, |coroutine| coroutine.stack.take()).flatten() else {
        return;
    };
    CURRENT.set(Some(id));
    stack.resume();
    CURRENT.set(None);
    match stack.is_done() {
        true => with_scheduler(|scheduler| {
            scheduler.coroutines.remove(&id);
            scheduler.unused_stacks.push(stack);
        }),
        false => drop(with_coroutine(id, |coroutine| {
            coroutine.stack = Some(stack)
        })),
    }
}

/// Returns whether the coroutine was unparked.
fn suspend(id: u64, state: State) -> bool {
    with_coroutine(id, |coroutine| coroutine.state = state);
    #[allow(
        deprecated,
        reason = "its replacement needs a parameter in every blocking function"
    )]
    generator::yield_with(());
    with_coroutine(id, |coroutine| coroutine.state) == Some(State::Ready)
}

pub(super) fn sleep(time: Duration) {
    if !time.is_zero() {
        let id = current().expect("a task must not block its thread with a sleep");
        suspend(id, State::Sleeping(Instant::now() + time));
    }
}

/// Waits for [`unpark`], and returns false after the timeout. Asynchronous code gets a spurious wake-up
/// or the timeout at once.
pub(super) fn park(key: Key, timeout: Duration) -> bool {
    let deadline = Instant::now().checked_add(timeout);
    let Some(id) = current() else {
        run_host();
        return deadline.is_none();
    };
    with_scheduler(|scheduler| scheduler.parked.entry(key).or_default().push_back(id));
    let is_unparked = suspend(id, State::Parked(deadline));
    if !is_unparked {
        with_scheduler(|scheduler| {
            scheduler
                .parked
                .entry(key)
                .or_default()
                .retain(|other| *other != id)
        });
    }
    is_unparked
}

/// Wakes up to `count` coroutines, in the order in which they parked.
pub(super) fn unpark(key: Key, count: usize) {
    with_scheduler(
        |Scheduler {
             coroutines, parked, ..
         }| {
            let Some(queue) = parked.get_mut(&key) else {
                return;
            };
            for id in queue.drain(..count.min(queue.len())) {
                if let Some(coroutine) = coroutines.get_mut(&id) {
                    coroutine.state = State::Ready;
                    coroutine.wake();
                }
            }
            if queue.is_empty() {
                parked.remove(&key);
            }
        },
    );
}

/// Parks until `is_done` holds, or for the timeout.
///
/// # Panics
/// If asynchronous code would wait forever.
pub(super) fn wait(key: Key, timeout: Duration, is_done: &mut dyn FnMut() -> bool) {
    let deadline = Instant::now().checked_add(timeout);
    let mut turns = 0;
    while !is_done() {
        if current().is_none() {
            turns += 1;
            if turns == BLOCKED_TURNS_MAX || !run_host() {
                assert!(
                    deadline.is_some(),
                    "a task waits for a thread that cannot proceed"
                );
                return;
            }
        } else if !park(
            key,
            deadline.map_or(Duration::MAX, |deadline| deadline - Instant::now()),
        ) {
            is_done();
            return;
        }
    }
}

/// Gives each coroutine of this host a turn on behalf of a blocked task, which cannot be suspended.
/// Their sleeps end early. Returns whether any could run.
fn run_host() -> bool {
    let host = Handle::try_current().ok().map(|runtime| runtime.id());
    let runnable: Vec<u64> = with_scheduler(|scheduler| {
        let coroutines = scheduler.coroutines.iter();
        coroutines
            .filter(|(_, coroutine)| {
                Some(coroutine.host) == host && !matches!(coroutine.state, State::Parked(_))
            })
            .map(|(id, _)| *id)
            .collect()
    });
    for id in &runnable {
        // Its task must see the new state.
        with_coroutine(*id, Coroutine::wake);
        resume(*id);
    }
    !runnable.is_empty()
}
