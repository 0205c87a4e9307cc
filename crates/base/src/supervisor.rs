//! Starts the background tasks and threads. One that ends unexpectedly stops the broker, because a
//! restart repairs its state and a broker without it would only appear to work.
//!
//! Tasks are not restarted, because a panic may leave their shared state inconsistent. Coordinators
//! are the exception: each is rebuilt from its log, and one bad request must not stop every broker
//! in turn.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::task::{JoinError, JoinHandle};

use super::lifecycle::{Lifecycle, Phase};
use super::tasks::Task;

impl Lifecycle {
    /// Starts a task that must run until the broker drains, or until it is aborted.
    pub fn spawn<F>(
        self: &Arc<Self>,
        name: &'static str,
        run: impl FnOnce(Task) -> F,
    ) -> JoinHandle<()>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let task = self.tasks.add(name);
        self.supervise(name, run(task.clone()).boxed(), Some(task))
    }

    /// Starts a task that ends when its work is done. Only a panic stops the broker.
    pub fn spawn_once<F>(
        self: &Arc<Self>,
        name: &'static str,
        run: impl FnOnce(Task) -> F,
    ) -> JoinHandle<()>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.supervise(name, run(self.tasks.add(name)).boxed(), None)
    }

    /// Starts a thread whose panic stops the broker.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn spawn_thread(
        self: &Arc<Self>,
        name: String,
        run: impl FnOnce() + Send + 'static,
    ) -> std::io::Result<timberline_runtime::thread::JoinHandle<()>> {
        let lifecycle = Arc::clone(self);
        // A process with several brokers tells their logs apart by span.
        let span = tracing::Span::current();
        timberline_runtime::thread::spawn(&name.clone(), move || {
            let _span = span.entered();
            if let Err(panic) = catch_unwind(AssertUnwindSafe(run)) {
                lifecycle
                    .fail_internally(&format!("the thread {name} panicked: {}", message(&*panic)));
            }
        })
    }

    /// Adds a task to the report that runs on a supervised thread.
    pub fn thread_task(&self, name: &'static str) -> Task {
        self.tasks.add(name)
    }

    fn supervise(
        self: &Arc<Self>,
        name: &'static str,
        work: BoxFuture<'static, ()>,
        lasting: Option<Task>,
    ) -> JoinHandle<()> {
        let lifecycle = Arc::clone(self);
        #[cfg(feature = "task-faults")]
        let work = self.with_injected_panic(name, work);
        tokio::spawn(async move {
            let end = match (AssertUnwindSafe(work).catch_unwind().await, lasting) {
                (Err(panic), _) => format!("panicked: {}", message(&*panic)),
                (Ok(()), Some(task)) if lifecycle.phase() < Phase::Draining => {
                    let why = task.last_failure().map(|why| format!(": {why}"));
                    format!("ended unexpectedly{}", why.unwrap_or_default())
                }
                (Ok(()), _) => return,
            };
            lifecycle.fail_internally(&format!("the task {name} {end}"));
        })
    }

    #[cfg(feature = "task-faults")]
    fn with_injected_panic(
        &self,
        name: &'static str,
        work: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        let mut selected = self.injected_panic.subscribe();
        Box::pin(async move {
            let is_selected = async { selected.wait_for(|task| task == name).await.is_ok() };
            tokio::select! {
                () = work => {}
                true = is_selected => resume_unwind(Box::new("injected")),
            }
        })
    }
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let owned = panic.downcast_ref::<String>().map(String::as_str);
    let literal = || panic.downcast_ref::<&str>().copied();
    owned.or_else(literal).unwrap_or("no message")
}

/// The result of a subtask, or `None` if it was aborted. Its panic continues in the caller, and so
/// reaches the supervisor.
pub fn propagate_panic<T>(joined: Result<T, JoinError>) -> Option<T> {
    match joined.map_err(JoinError::try_into_panic) {
        Ok(result) => Some(result),
        Err(Ok(panic)) => resume_unwind(panic),
        Err(Err(_aborted)) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn error_after(start: impl FnOnce(&Arc<Lifecycle>) -> JoinHandle<()>) -> Option<String> {
        let lifecycle = Lifecycle::new();
        let _ = start(&lifecycle).await;
        assert_eq!(lifecycle.fatal_error(), lifecycle.internal_error());
        lifecycle.internal_error()
    }

    #[tokio::test]
    async fn an_unexpected_end_stops_the_broker() {
        let ends = |task: Task| async move { task.fails("no socket") };
        let error = error_after(|broker| broker.spawn("t", ends)).await;
        assert_eq!(error.unwrap(), "the task t ended unexpectedly: no socket");

        let subtask = |_| async {
            propagate_panic(tokio::spawn(async { panic!("{}", 1 + 1) }).await).unwrap()
        };
        let error = error_after(|broker| broker.spawn_once("t", subtask)).await;
        assert_eq!(error.unwrap(), "the task t panicked: 2");

        let lifecycle = Lifecycle::new();
        let thread = lifecycle.spawn_thread("t".into(), || panic!("broken"));
        thread.unwrap().join().unwrap();
        assert_eq!(
            lifecycle.fatal_error().unwrap(),
            "the thread t panicked: broken"
        );
    }

    #[tokio::test]
    async fn an_expected_end_does_not() {
        assert_eq!(
            error_after(|broker| broker.spawn_once("t", |_| async {})).await,
            None
        );
        let drains = |broker: &Arc<Lifecycle>| {
            let task = broker.spawn("t", |_| broker.reached(Phase::Draining));
            broker.enter(Phase::Draining);
            task
        };
        assert_eq!(error_after(drains).await, None);
        let is_aborted = |broker: &Arc<Lifecycle>| {
            let task = broker.spawn("t", |_| std::future::pending());
            task.abort();
            task
        };
        assert_eq!(error_after(is_aborted).await, None);
    }
}
