//! How a task's thread waits for the network, and how it is told to stop.

use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::error::{Error, Result};

/// What the worker wants of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Run,
    /// Take a checkpoint and end; the local store stays for the next start.
    Stop,
    /// Take a checkpoint and end; the partition goes to another worker.
    Release,
}

/// The runtime and the worker's orders. When the sender of the orders is dropped, every wait ends with [`Error::Stopped`].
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

    /// As [`wait`](Self::wait), but any order to stop ends the wait.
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
