//! Combines the wake-ups of a thread that queues several items for other threads.
//!
//! A thread that is woken for the first item processes it alone, and the other items then need a
//! wake-up, a message or a sync of their own. Code inside [`combine`] must not block on the work
//! that it queues.

use std::pin::pin;
use std::task::Waker;

use timberline_runtime::thread::Local;

thread_local! {
    /// The deferred wake-ups, or `None` outside [`combine`].
    static DEFERRED: Local<Vec<Waker>> = const { Local::new() };
}

fn with_deferred<T>(access: impl FnOnce(&mut Option<Vec<Waker>>) -> T) -> T {
    DEFERRED.with(|local| local.with(access))
}

fn replace_deferred(new: Option<Vec<Waker>>) -> Option<Vec<Waker>> {
    with_deferred(|deferred| std::mem::replace(deferred, new))
}

/// Wakes at the end of the enclosing [`combine`], or immediately if there is none.
pub fn wake(waker: Waker) {
    let immediate = with_deferred(|deferred| {
        let Some(deferred) = deferred else {
            return Some(waker);
        };
        if !deferred.iter().any(|other| other.will_wake(&waker)) {
            deferred.push(waker);
        }
        None
    });
    immediate.into_iter().for_each(Waker::wake);
}

/// Runs `work` and then delivers its wake-ups, even if it panics.
pub fn combine<T>(work: impl FnOnce() -> T) -> T {
    struct Scope {
        outer: Option<Vec<Waker>>,
    }
    impl Drop for Scope {
        fn drop(&mut self) {
            let deferred = replace_deferred(self.outer.take());
            deferred.into_iter().flatten().for_each(Waker::wake);
        }
    }
    let _scope = Scope {
        outer: replace_deferred(Some(Vec::new())),
    };
    work()
}

/// Runs `task` and delivers its wake-ups whenever it has to wait.
pub async fn combine_per_poll<F: Future>(task: F) -> F::Output {
    let mut task = pin!(task);
    std::future::poll_fn(|context| combine(|| task.as_mut().poll(context))).await
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Wake};

    use super::*;

    #[derive(Default)]
    struct Counter(AtomicUsize);

    impl Wake for Counter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn wakeups_are_combined_and_never_lost() {
        let counter = Arc::new(Counter::default());
        let waker = Waker::from(Arc::clone(&counter));
        let take = || counter.0.swap(0, Ordering::Relaxed);
        combine(|| {
            (0..3).for_each(|_| wake(waker.clone()));
            assert_eq!(take(), 0);
        });
        assert_eq!(take(), 1);

        let task = pin!(combine_per_poll(async {
            wake(waker.clone());
            std::future::pending::<()>().await;
        }));
        assert!(
            task.poll(&mut Context::from_waker(Waker::noop()))
                .is_pending()
        );
        assert_eq!(take(), 1);

        let panics = || {
            combine(|| {
                wake(waker.clone());
                panic!("injected");
            })
        };
        assert!(std::panic::catch_unwind(panics).is_err());
        assert_eq!(take(), 1);

        wake(waker.clone());
        assert_eq!(take(), 1);
    }
}
