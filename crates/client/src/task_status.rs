//! The state of a broker's background tasks.

use std::time::Duration;

use timberline_proto::v1;

/// A broker's background task.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TaskStatus {
    /// The task's name, such as `retention`.
    pub name: String,
    /// Its latest result.
    pub state: TaskState,
}

/// The latest result of a background task.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TaskState {
    /// There is none yet.
    NotRun,
    /// It has succeeded.
    Working,
    /// It fails.
    #[non_exhaustive]
    Failing {
        /// The latest error.
        cause: String,
        /// For how long the task has been failing.
        duration: Duration,
    },
    /// A state that this version does not know.
    Unknown,
}

pub(crate) fn task_status(task: v1::TaskStatus) -> TaskStatus {
    let state = match task.state() {
        v1::TaskState::NotRun => TaskState::NotRun,
        v1::TaskState::Working => TaskState::Working,
        v1::TaskState::Failing => TaskState::Failing {
            cause: task.cause,
            duration: Duration::from_millis(task.failing_ms.max(0).unsigned_abs()),
        },
        v1::TaskState::Unspecified => TaskState::Unknown,
    };
    TaskStatus {
        name: task.name,
        state,
    }
}
