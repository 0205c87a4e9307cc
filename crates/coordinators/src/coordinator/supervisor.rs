//! Supervises one task for each internal topic partition that this broker leads.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use timberline_base::tasks::Task;
use timberline_replication::partition::Directory;
use timberline_replication::partition::Partition;
use tokio::task::JoinHandle;

use super::task::{Service, run};

/// Delay before restarting a task that ended while this broker still leads its partition.
const RESTART_DELAY: Duration = Duration::from_millis(20);
/// Delay before restarting a task that panicked.
const PANIC_RESTART_DELAY: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Each partition's task and the term in which it started.
type Tasks = HashMap<i32, (u64, JoinHandle<()>)>;

/// Runs a coordinator for each partition of the service's topic that this broker leads.
pub(crate) async fn supervise<S: Service>(owner: Arc<S::Shared>, task: Task) {
    task.reports_every(REPORT_INTERVAL);
    let mut tasks = Tasks::new();
    let mut changes = S::host(&owner).controller.topology.changes();
    let mut revisions = S::host(&owner).controller.metadata.revisions();
    let weak = Arc::downgrade(&owner);
    drop(owner);
    loop {
        let Some(owner) = Weak::upgrade(&weak) else {
            return;
        };
        let begin = |partition, term| contained::<S>(Weak::clone(&weak), partition, term).boxed();
        task.report(
            S::running(&owner)
                .failure()
                .map(|(number, why)| format!("{}/{number}: {why}", S::TOPIC.name)),
        );
        let ended = start_missing(
            &S::host(&owner).replicas.directory,
            S::TOPIC.name,
            &begin,
            &mut tasks,
        );
        drop(owner);
        // Delay restarts to avoid a tight loop.
        let again = async {
            match ended {
                true => tokio::time::sleep(RESTART_DELAY).await,
                false => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            changed = revisions.changed() => if changed.is_err() { return },
            () = again => {}
            () = tokio::time::sleep(REPORT_INTERVAL) => {}
            () = first_ended(&mut tasks) => {}
        }
    }
}

/// Runs a coordinator. Its state is rebuilt from its log, so a panic only restarts it.
async fn contained<S: Service>(owner: Weak<S::Shared>, partition: Arc<Partition>, term: u64) {
    let number = partition.number;
    if let Err(defect) = tokio::spawn(run::<S>(Weak::clone(&owner), partition, term)).await {
        tracing::error!(partition = number, %defect, "a coordinator failed and will be restarted");
        if let Some(owner) = owner.upgrade() {
            S::running(&owner)
                .record_panic(number, format!("its coordinator was restarted: {defect}"));
        }
        tokio::time::sleep(PANIC_RESTART_DELAY).await;
    }
}

/// Waits for any task to end. That task must be removed before the next call.
async fn first_ended(tasks: &mut Tasks) {
    use std::future::poll_fn;
    use std::pin::Pin;
    use std::task::Poll;
    poll_fn(|context| {
        let mut running = tasks.values_mut();
        match running.any(|(_, task)| Pin::new(task).poll(context).is_ready()) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    })
    .await;
}

/// Removes finished tasks and starts missing ones. Returns whether any needs a delayed restart.
fn start_missing(
    directory: &Directory,
    topic: &str,
    begin: &dyn Fn(Arc<Partition>, u64) -> BoxFuture<'static, ()>,
    tasks: &mut Tasks,
) -> bool {
    let finished: Tasks = tasks
        .extract_if(|_, (_, task)| task.is_finished())
        .collect();
    let Some(topic) = directory.by_name(topic) else {
        return false;
    };
    let mut ended = false;
    for partition in topic.hosted() {
        let leadership = partition.leader_state();
        let number = partition.number;
        if !leadership.is_local || tasks.contains_key(&number) {
            continue;
        }
        if finished
            .get(&number)
            .is_some_and(|one| one.0 == leadership.term)
        {
            ended = true;
            continue;
        }
        let task = begin(partition, leadership.term);
        tasks.insert(number, (leadership.term, tokio::spawn(task)));
    }
    ended
}
