//! Lets a task's thread block on async I/O and receive stop requests.

use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::error::{Error, Result};

/// A command from the worker to a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Run,
    /// Take a checkpoint and exit, keeping the local store for the next start.
    Stop,
    /// Take a checkpoint and exit, because the partition is moving to another worker.
    Release,
}

/// The runtime and the worker's command channel. Dropping the sender ends every wait with
/// [`Error::Stopped`].
#[derive(Clone)]
pub(crate) struct Io {
    pub(crate) runtime: Handle,
    pub(crate) orders: watch::Receiver<Order>,
}

impl Io {
    /// Blocks until the future is ready.
    pub(crate) fn wait<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        let mut orders = self.orders.clone();
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                _ = orders.wait_for(|_| false) => Err(Error::Stopped),
                output = future => Ok(output),
            }
        })
    }

    /// Like [`wait`](Self::wait), but also ends on a stop request.
    pub(crate) fn wait_running<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        let mut orders = self.orders.clone();
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                _ = orders.wait_for(|order| *order != Order::Run) => Err(Error::Stopped),
                output = future => Ok(output),
            }
        })
    }

    pub(crate) fn order(&self) -> Order {
        match self.orders.has_changed() {
            Ok(_) => *self.orders.borrow(),
            Err(_) => Order::Stop,
        }
    }
}
