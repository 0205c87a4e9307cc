//! The life cycle of every coordinator: wait for leadership, replay the log, serve, step down.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use timberline_base::backoff::Backoff;
use timberline_base::lifecycle::{Lifecycle, Phase};
use timberline_cluster::controller::Controller;
use timberline_proto::error::{ApiError, Reason};
use timberline_replication::partition::Partition;
use timberline_replication::replicas::LocalReplicas;
use timberline_state::machine::{Now, Runner, StateMachine};
use tokio::sync::mpsc;

use super::replay::{Replay, Unreadable, replay};
use super::{
    Coordinator, Driver, Envelope, Handle, POLL_INTERVAL, Running, StateMachineTopic,
    await_term_commit, leads,
};
use crate::coordinator::Host;

/// Maximum number of requests applied between two batch appends.
const BURST_MAX: usize = 1024;
/// Delay before a coordinator that could not append starts again.
const RESTART_DELAY: Duration = Duration::from_millis(100);
/// A wakeup this late means that the process was stalled, so clients get more time.
const STALL_MS: u64 = 1_000;
/// Interval of the check for damage that was found while the coordinator runs.
const DAMAGE_CHECK_MS: u64 = 30_000;
/// The delays before an unreadable log is read again.
const REPLAY_BACKOFF: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(60));
/// Timeout of one attempt to catch up with the metadata.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

/// The behavior that differs between the group, transaction and queue coordinators.
pub trait Service: Sized + Send + 'static {
    /// The state that all coordinators of this kind share on a broker.
    type Shared: Send + Sync + 'static;
    type Machine: Coordinator<Effect: Send> + Send;
    type Replay: Replay;
    const TOPIC: StateMachineTopic;

    fn host(shared: &Self::Shared) -> &Arc<Host>;

    fn running(shared: &Self::Shared) -> &Running<Self::Machine>;

    /// The state of an empty log.
    fn begin_replay(shared: &Self::Shared, partition: i32) -> Self::Replay;

    /// The metadata revision that the broker needs before it can serve the replayed state.
    fn required_revision(_: &Self::Replay) -> u64 {
        0
    }

    /// Turns the replayed state into a running coordinator.
    fn start(
        shared: &Arc<Self::Shared>,
        partition: i32,
        replay: Self::Replay,
        handle: Handle<Self::Machine>,
        now: Now,
    ) -> (Self, Runner<Self::Machine>);

    /// Whether any client has a timeout running.
    fn has_timeouts(machine: &Self::Machine) -> bool;

    /// Updates the state machine from the cluster metadata.
    fn refresh(&mut self, _: &mut Driver<Self::Machine>) {}

    /// Applies one request.
    fn handle(&mut self, driver: &mut Driver<Self::Machine>, request: Envelope<Self::Machine>);

    /// Carries out effects whose records are committed.
    fn perform(
        &mut self,
        driver: &mut Driver<Self::Machine>,
        effects: Vec<<Self::Machine as StateMachine>::Effect>,
    );
}

/// Runs the coordinator of a partition while this broker leads it in `term`.
pub(super) async fn run<S: Service>(shared: Weak<S::Shared>, partition: Arc<Partition>, term: u64) {
    let started = Instant::now();
    if !await_term_commit(&shared, S::host, &partition, term).await {
        return;
    }
    let Some(shared) = shared.upgrade() else {
        return;
    };
    let (host, running) = (S::host(&shared), S::running(&shared));
    let (topic, number) = (S::TOPIC.name, partition.number);
    let replayed = load::<S>(&shared, &partition, term).await;
    running.set_unreadable(number, None);
    let Some(replayed) = replayed else {
        return;
    };
    if !await_metadata(
        &host.controller,
        &partition,
        term,
        S::required_revision(&replayed),
    )
    .await
    {
        return;
    }
    let (handle, requests) = Handle::new(term);
    let now = super::now_in(host, &partition);
    let (service, runner) = S::start(&shared, number, replayed, handle.clone(), now);
    let entered = running.register(number, &handle);
    let took = started.elapsed();
    tracing::info!(
        topic,
        partition = number,
        term,
        ?took,
        "coordinator started"
    );
    let driver = Driver::new(host, Arc::clone(&partition), term, runner);
    let reason = serve(service, driver, requests).await;
    drop(entered);
    tracing::info!(
        topic,
        partition = number,
        term,
        reason,
        "coordinator stopped"
    );
    if leads(&partition, term) {
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

fn should_run(lifecycle: &Lifecycle, partition: &Partition, term: u64) -> bool {
    leads(partition, term) && lifecycle.phase() < Phase::Stopped
}

/// Replays the log, retrying until it can be read. Returns `None` if leadership ends first.
async fn load<S: Service>(
    shared: &S::Shared,
    partition: &Arc<Partition>,
    term: u64,
) -> Option<S::Replay> {
    let (host, number) = (S::host(shared), partition.number);
    let (mut is_logged, mut backoff) = (false, REPLAY_BACKOFF);
    let (mut lost_until, mut last_damage) = (None, None);
    while partition.is_loading() {
        if !should_run(&host.controller.lifecycle, partition, term) {
            return None;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    loop {
        let (read, state) = (Arc::clone(partition), S::begin_replay(shared, number));
        let now_ms = host.replicas.clock.now_ms();
        let replayed =
            timberline_runtime::spawn_blocking(move || replay(&read, state, lost_until, now_ms));
        let Unreadable {
            message,
            damaged_at,
        } = match replayed.await {
            Ok(Ok(state)) => return Some(state),
            Ok(Err(unreadable)) => unreadable,
            Err(panic) => Unreadable {
                message: format!("internal error while reading the coordinator's log: {panic}"),
                damaged_at: None,
            },
        };
        // Each range is given up only after its own repair has failed.
        if damaged_at > last_damage {
            (last_damage, backoff) = (damaged_at, REPLAY_BACKOFF);
            host.replicas.damage.record_new(partition.replica);
        }
        if damaged_at > lost_until && is_lost(&host.replicas, partition) {
            lost_until = damaged_at;
            continue;
        }
        if !std::mem::replace(&mut is_logged, true) {
            tracing::error!(topic = S::TOPIC.name, partition = number, "{message}");
        }
        S::running(shared).set_unreadable(number, Some(message));
        let retry_at = Instant::now() + backoff.next_delay();
        while Instant::now() < retry_at {
            if !should_run(&host.controller.lifecycle, partition, term) {
                return None;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Whether no replica will ever supply the damaged records, or an operator has given them up.
fn is_lost(replicas: &LocalReplicas, partition: &Partition) -> bool {
    is_irreparable(replicas, partition)
        && (replicas.replica_count(partition.topic, partition.number) <= 1
            || replicas.damage.is_final(partition.replica)
            || partition.log.segments().is_loss_accepted())
}

/// Whether no other replica can repair damage in the partition soon.
fn is_irreparable(replicas: &LocalReplicas, partition: &Partition) -> bool {
    let damage = ApiError::new(Reason::DataDamaged, "");
    replicas.retriable_if_repairable(partition, damage).reason == Some(Reason::DataDamaged)
}

/// Writes a snapshot to a new segment if the log has irreparable damage. The trim that follows a
/// snapshot then deletes the damaged segments.
async fn replace_damaged_segments<M: StateMachine>(driver: &mut Driver<M>) {
    let log = Arc::clone(&driver.partition.log);
    if log.segments().quarantined().is_empty()
        || !is_irreparable(&driver.host.replicas, &driver.partition)
    {
        return;
    }
    // A failure is retried at the next check.
    if let Ok(Ok(())) = timberline_runtime::spawn_blocking(move || log.roll()).await {
        driver.runner.force_snapshot();
    }
}

/// Waits until the local metadata reaches `revision`. Returns false if leadership ends first.
async fn await_metadata(
    controller: &Controller,
    partition: &Partition,
    term: u64,
    revision: u64,
) -> bool {
    while *controller.metadata.revisions().borrow() < revision {
        if !should_run(&controller.lifecycle, partition, term) {
            return false;
        }
        // After a forced recovery, the metadata may never reach that revision.
        if controller.confirm(CONFIRM_TIMEOUT).await.is_ok() {
            break;
        }
    }
    true
}

/// The event loop. Returns why it ended; callers notice because their reply channels are dropped.
async fn serve<S: Service>(
    mut service: S,
    mut driver: Driver<S::Machine>,
    mut requests: mpsc::Receiver<Envelope<S::Machine>>,
) -> &'static str {
    const STOPPING: &str = "the broker is stopping";
    let mut leaders = driver.host.controller.topology.changes();
    let mut revisions = driver.host.controller.metadata.revisions();
    let stopped = driver.host.controller.lifecycle.reached(Phase::Stopped);
    tokio::pin!(stopped);
    let mut burst = Vec::new();
    let mut wake_ms = u64::MAX;
    let mut damage_check_ms = 0;
    loop {
        if driver.mono_ms() >= damage_check_ms {
            replace_damaged_segments(&mut driver).await;
            damage_check_ms = driver.mono_ms() + DAMAGE_CHECK_MS;
        }
        service.refresh(&mut driver);
        for request in burst.drain(..) {
            service.handle(&mut driver, request);
        }
        if driver.mono_ms().saturating_sub(wake_ms) > STALL_MS {
            driver.runner.reset_timeouts(driver.now());
        }
        match driver.advance() {
            Ok(effects) => service.perform(&mut driver, effects),
            Err(reason) => return reason,
        }
        let now_ms = driver.mono_ms();
        let timer_ms = match driver.fires_timers() {
            true => driver.runner.deadline_ms(),
            false => u64::MAX,
        };
        let mut deadline_ms = timer_ms.min(damage_check_ms).max(now_ms + 1);
        if S::has_timeouts(driver.runner.machine()) {
            // Regular wakeups detect a stall, however far off the next deadline is.
            deadline_ms = deadline_ms.min(now_ms + STALL_MS);
        }
        let is_full = driver.runner.is_full();
        wake_ms = if is_full { u64::MAX } else { deadline_ms };
        tokio::select! {
            outcome = driver.committed() => {
                if let Err(reason) = driver.batch_ended(outcome) {
                    return reason;
                }
            }
            changed = leaders.changed() => if changed.is_err() { return STOPPING },
            changed = revisions.changed() => if changed.is_err() { return STOPPING },
            () = &mut stopped => return STOPPING,
            count = requests.recv_many(&mut burst, BURST_MAX), if !is_full => {
                if count == 0 {
                    return STOPPING;
                }
            }
            () = tokio::time::sleep(Duration::from_millis(deadline_ms - now_ms)), if !is_full => {}
        }
    }
}
