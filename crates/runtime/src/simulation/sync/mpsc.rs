//! The channels of the standard library, except that a simulated thread lets others run while it waits.

pub use std::sync::mpsc::{RecvError, RecvTimeoutError, SendError, TryRecvError, TrySendError};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use crate::simulation::coroutines::{self, key_of};
use crate::simulation::is_active;

pub type Sender<T> = Notifying<mpsc::Sender<T>>;
pub type SyncSender<T> = Notifying<mpsc::SyncSender<T>>;

pub fn channel<T>() -> (Sender<T>, Receiver<T>) {
    wrap(mpsc::channel())
}

pub fn sync_channel<T>(bound: usize) -> (SyncSender<T>, Receiver<T>) {
    wrap(mpsc::sync_channel(bound))
}

fn wrap<S, T>((sender, receiver): (S, mpsc::Receiver<T>)) -> (Notifying<S>, Receiver<T>) {
    let key = Arc::new(0);
    (
        Notifying {
            sender,
            key: Arc::clone(&key),
        },
        Receiver { receiver, key },
    )
}

/// A sender that wakes a simulated receiver.
#[derive(Clone, Debug)]
pub struct Notifying<S> {
    sender: S,
    /// Its address identifies the channel.
    key: Arc<u8>,
}

impl<S> Notifying<S> {
    /// The receiver runs only when the caller next waits.
    fn notify(&self) {
        if is_active() {
            coroutines::unpark(key_of(&*self.key), 1);
        }
    }
}

impl<S> Drop for Notifying<S> {
    fn drop(&mut self) {
        self.notify();
    }
}

impl<T> Sender<T> {
    pub fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.notify();
        self.sender.send(value)
    }
}

impl<T> SyncSender<T> {
    pub fn try_send(&self, value: T) -> Result<(), TrySendError<T>> {
        self.notify();
        self.sender.try_send(value)
    }
}

#[derive(Debug)]
pub struct Receiver<T> {
    receiver: mpsc::Receiver<T>,
    key: Arc<u8>,
}

impl<T> Receiver<T> {
    pub fn recv(&self) -> Result<T, RecvError> {
        self.recv_timeout(Duration::MAX).map_err(|_| RecvError)
    }

    pub fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvTimeoutError> {
        if !is_active() {
            return self.receiver.recv_timeout(timeout);
        }
        let mut received = Err(TryRecvError::Empty);
        coroutines::wait(key_of(&*self.key), timeout, &mut || {
            received = self.receiver.try_recv();
            !matches!(received, Err(TryRecvError::Empty))
        });
        received.map_err(|error| match error {
            TryRecvError::Empty => RecvTimeoutError::Timeout,
            TryRecvError::Disconnected => RecvTimeoutError::Disconnected,
        })
    }

    pub fn try_recv(&self) -> Result<T, TryRecvError> {
        self.receiver.try_recv()
    }

    pub fn try_iter(&self) -> mpsc::TryIter<'_, T> {
        self.receiver.try_iter()
    }

    pub fn iter(&self) -> impl Iterator<Item = T> {
        std::iter::from_fn(|| self.recv().ok())
    }
}
