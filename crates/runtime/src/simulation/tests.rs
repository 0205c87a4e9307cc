use std::sync::Arc;

use tokio::time::Instant;

use super::sync::{Condvar, Mutex, mpsc};
use super::*;
use crate::spawn_blocking;

const HOUR: Duration = Duration::from_hours(1);

struct Healthy;

impl Environment for Healthy {
    fn wall_time(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH
    }

    fn bug(&self) -> Option<PastBug> {
        None
    }

    fn fault_point(&self, _: FaultPoint) -> io::Result<()> {
        Ok(())
    }
}

/// A lock that a thread holds for an hour, and then sets.
async fn held_lock() -> Arc<Mutex<bool>> {
    start(&Healthy);
    let lock = Arc::new(Mutex::new(false));
    let shared = Arc::clone(&lock);
    thread::spawn("holder", move || {
        let mut guard = shared.lock();
        thread::sleep(HOUR);
        *guard = true;
    })
    .unwrap();
    tokio::task::yield_now().await;
    lock
}

#[tokio::test(start_paused = true)]
async fn a_thread_waits_for_a_lock_in_virtual_time() {
    let (began, lock) = (Instant::now(), held_lock().await);
    let waited = spawn_blocking(move || (lock.try_lock_for(HOUR / 2).is_none(), *lock.lock()));
    assert_eq!(waited.await.unwrap(), (true, true));
    assert_eq!(began.elapsed(), HOUR);
}

#[tokio::test(start_paused = true)]
async fn a_task_gets_a_lock_by_running_its_holder() {
    let (began, lock) = (Instant::now(), held_lock().await);
    assert!(*lock.lock());
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_notification_wakes_one_thread_and_the_other_times_out() {
    start(&Healthy);
    let (shared, (sender, results)) = (Arc::new((Mutex::new(()), Condvar::new())), mpsc::channel());
    for sender in [sender.clone(), sender] {
        let shared = Arc::clone(&shared);
        let wait = move || {
            sender
                .send(shared.1.wait_for(&mut shared.0.lock(), HOUR).timed_out())
                .unwrap()
        };
        thread::spawn("waiter", wait).unwrap();
    }
    tokio::task::yield_now().await;
    shared.1.notify_one();
    assert_eq!(
        spawn_blocking(move || Vec::from_iter(results.iter()))
            .await
            .unwrap(),
        [false, true]
    );
}
