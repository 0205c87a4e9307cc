//! Lets a task's thread block on async I/O and receive stop requests.

use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::error::{Error, Result};

/// A command from the worker to a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TaskCommand {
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
    pub(crate) commands: watch::Receiver<TaskCommand>,
}

impl Io {
    /// Blocks until the future is ready.
    pub(crate) fn wait<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        let mut commands = self.commands.clone();
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                _ = commands.wait_for(|_| false) => Err(Error::Stopped),
                output = future => Ok(output),
            }
        })
    }

    /// Like [`wait`](Self::wait), but also ends on a stop request.
    pub(crate) fn wait_running<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        let mut commands = self.commands.clone();
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                _ = commands.wait_for(|command| *command != TaskCommand::Run) => Err(Error::Stopped),
                output = future => Ok(output),
            }
        })
    }

    pub(crate) fn command(&self) -> TaskCommand {
        match self.commands.has_changed() {
            Ok(_) => *self.commands.borrow(),
            Err(_) => TaskCommand::Stop,
        }
    }
}
