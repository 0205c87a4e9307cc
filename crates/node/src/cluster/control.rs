//! Periodic reconciliation: the controller's duties and broker registration.
//!
//! Each pass starts from the current state, so the next pass completes the work of an interrupted
//! one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_storage::ReplicaId;
use tokio::task::JoinSet;
use uuid::Uuid;

use super::bootstrap::{self, REJECTION_GRACE};
use super::cleanup::Cleanup;
use super::confirm::{self, RegistrationStatus};
use super::controller;
use super::identity::Identity;
use super::links::Links;
use super::members;
use super::reach::ReachabilityCheck;
use super::reassign::{no_longer_needed, reassign_led, view};
use crate::core::Core;
use crate::partition::{METADATA, METADATA_REPLICA};
use crate::shard::Work;
use timberline_state::metadata::control::{self as rounds, Action, SoftState};
use timberline_state::metadata::leaders::LeaderMove;
use timberline_state::metadata::leadership::leaders;
use timberline_state::metadata::moves;
use timberline_state::metadata::table::{DEFAULTS, Table};

/// Maximum interval between reconciliation passes. A state change triggers an earlier pass.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
/// Delay that lets one reconciliation pass handle several changes made in quick succession.
const RECONCILE_DELAY: Duration = Duration::from_millis(100);
/// Interval between leadership transfers to preferred leaders.
const LEADER_BALANCE_INTERVAL: Duration = Duration::from_secs(3);
/// A replica on disk that is missing from the metadata for this long is logged once.
const UNKNOWN_REPLICA_GRACE: Duration = Duration::from_secs(10);
/// Timeout for registering this broker through another broker.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum concurrent leadership transfers.
const CONCURRENT_TRANSFERS: usize = 16;

/// Runs reconciliation passes until the broker drains.
pub(crate) async fn run(core: Arc<Core>, node: Arc<Identity>) {
    let seeds = core.config.cluster.seeds.0.clone();
    let mut changes = core.cluster.changes();
    let mut revisions = core.metadata.revisions();
    let mut state = Reconciler {
        was_known: node.was_registered(),
        ..Reconciler::default()
    };
    let draining = core.lifecycle.reached(crate::lifecycle::Phase::Draining);
    tokio::pin!(draining);
    loop {
        state.reconcile(&core, &node, &seeds).await;
        let sooner = async {
            tokio::select! {
                _ = changes.changed() => {}
                _ = revisions.changed() => {}
            }
            tokio::time::sleep(RECONCILE_DELAY).await;
        };
        tokio::select! {
            () = sooner => {}
            () = tokio::time::sleep(RECONCILE_INTERVAL) => {}
            () = &mut draining => return,
        }
    }
}

#[derive(Default)]
struct Reconciler {
    /// When each missing broker was first seen disconnected. Tracked only on the controller.
    missing_since: BTreeMap<i32, Instant>,
    leaders_at: Option<Instant>,
    /// The metadata has listed this broker at some point.
    was_known: bool,
    /// When the cluster started rejecting this data directory.
    rejected_since: Option<Instant>,
    /// Replicas on disk but not in the metadata: when each was first seen, and whether it was
    /// logged.
    unknown: BTreeMap<ReplicaId, (Instant, bool)>,
    reach: ReachabilityCheck,
    links: Links,
    cleanup: Cleanup,
    /// Leadership transfers in progress.
    transfers: JoinSet<()>,
}

impl Reconciler {
    async fn reconcile(&mut self, core: &Arc<Core>, node: &Arc<Identity>, seeds: &[String]) {
        self.links.follow(core, node, seeds);
        core.metadata.delete_obsolete(&core.store).await;
        self.log_unknown_replicas(core);
        self.reach.check(core);
        let judged = core.boot_verified.load(Ordering::Relaxed) || !node.reports_boot();
        if self.is_removed_or_replaced(core) {
            // A removed broker does not register again.
        } else if node.is_replaced() {
            self.stop_or_rejoin(core, node, seeds).await;
        } else if judged && !controller::is_registered(core, &node.identity()) {
            register_self(core, &node.identity()).await;
        }
        for (replica, node) in core.outgoing_snapshots.sweep() {
            core.shards
                .submit(replica, Work::SnapshotSendEnded { replica, node });
        }
        reassign_led(core).await;
        self.cleanup.run_pass(core).await;
        if !core.metadata.is_controller() {
            self.missing_since.clear();
            self.leaders_at = None;
            return;
        }
        if core.metadata.table().cluster().is_none() {
            if let Err(error) = bootstrap_cluster(core, node).await {
                tracing::debug!(%error, "the cluster is not bootstrapped yet");
            }
            return;
        }
        let voters = members::reconcile(core).await;
        if let Some(voters) = voters {
            self.control(core, &voters).await;
        }
    }

    fn log_unknown_replicas(&mut self, core: &Core) {
        let unknown = core.metadata.quarantined();
        self.unknown.retain(|replica, _| unknown.contains(replica));
        for replica in unknown {
            let new = (Instant::now(), false);
            let (since, logged) = self.unknown.entry(replica).or_insert(new);
            if since.elapsed() < UNKNOWN_REPLICA_GRACE || std::mem::replace(logged, true) {
                continue;
            }
            if let Some(log) = core.store.log(replica) {
                let spec = log.spec();
                tracing::warn!(%replica, topic = %spec.topic, partition = spec.partition,
                    "a replica on disk is not in the metadata; it is left alone");
            }
        }
    }

    /// Whether this broker was removed, or replaced by another data directory while running but
    /// disconnected.
    fn is_removed_or_replaced(&mut self, core: &Core) -> bool {
        let known = core.cluster.brokers().contains_key(&core.cluster.me());
        let was_removed = self.was_known && !known;
        self.was_known |= known;
        if was_removed {
            core.lifecycle
                .fail("this broker was removed from the cluster");
        }
        let is_replaced = known && core.metadata.is_admitted() && !core.is_registered_directory();
        if is_replaced {
            core.lifecycle
                .fail("another data directory has taken this broker's place in the cluster");
        }
        was_removed || is_replaced
    }

    /// Handles a peer that does not recognize this broker or its data directory. Either side's
    /// metadata may be stale, so the decision uses only metadata verified to be current.
    async fn stop_or_rejoin(&mut self, core: &Arc<Core>, node: &Arc<Identity>, seeds: &[String]) {
        // If this data directory was already accepted since startup, the broker was hung or
        // disconnected. Otherwise the broker was stopped.
        let was_admitted = core.metadata.is_admitted();
        match confirm::registration_status(core, &node.identity()).await {
            RegistrationStatus::Registered => node.set_replaced(false),
            RegistrationStatus::Removed(reason) => core.lifecycle.fail(&reason),
            RegistrationStatus::Replaced(reason) if was_admitted => core.lifecycle.fail(&reason),
            RegistrationStatus::Unavailable if was_admitted => {}
            // The next pass retries.
            RegistrationStatus::Unconfirmed => {}
            RegistrationStatus::Replaced(_) | RegistrationStatus::Unavailable => {
                self.rejoin(core, node, seeds).await
            }
        }
    }

    /// Rejoins after this broker ID was used with another data directory that is no longer in use.
    /// The other directory's data is lost, and the local directory joins as if it were new. Peers
    /// ignore this broker until it has rejoined.
    async fn rejoin(&mut self, core: &Arc<Core>, node: &Arc<Identity>, seeds: &[String]) {
        let me = node.without_boot();
        // The local metadata may list no brokers yet.
        let brokers = core.cluster.brokers();
        let known = brokers.values().map(|broker| &broker.peer);
        let others: BTreeSet<&String> = known.chain(seeds).collect();
        let others = others.into_iter().filter(|peer| **peer != me.peer_address);
        let error = match join_anywhere(core, &me, others).await {
            Some(Err(error)) => error,
            Some(Ok(())) => return node.set_replaced(false),
            None => return,
        };
        tracing::debug!(%error, "this data directory has not been admitted yet");
        if !bootstrap::is_permanent(&error) {
            self.rejected_since = None;
        } else if self
            .rejected_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            >= REJECTION_GRACE
        {
            core.lifecycle.fail(&error.to_string());
        }
    }

    async fn control(&mut self, core: &Arc<Core>, voters: &BTreeSet<i32>) {
        let live = core.cluster.live_brokers();
        let lost = self.lost_brokers(core, &live);
        let now_ms = core.clock.now_ms();
        while self.transfers.try_join_next().is_some() {}
        let is_free = self.transfers.is_empty();
        let (actions, mut transfers) = {
            let table = core.metadata.table();
            let leaders = leaders(&table, &*core.cluster);
            // A damaged replica must not lead, whatever it has acknowledged.
            let in_sync = |topic: Uuid, number: i32| {
                let mut brokers = core.cluster.in_sync(topic, number);
                brokers.retain(|broker| !core.damage.is_reported(topic, number, *broker));
                brokers
            };
            let soft = SoftState {
                view: moves::View {
                    live: &live,
                    gone: &lost,
                },
                leaders: &leaders,
                in_sync: &in_sync,
                voters,
            };
            let due = self
                .leaders_at
                .is_none_or(|at| at.elapsed() >= LEADER_BALANCE_INTERVAL);
            let draining = table.brokers().values().any(|broker| !broker.is_active());
            let transfers = match is_free && (due || draining) {
                true => rounds::transfers(&table, &soft),
                false => Vec::new(),
            };
            if is_free && due {
                self.leaders_at = Some(Instant::now());
            }
            (rounds::actions(&table, &soft, now_ms), transfers)
        };
        for action in actions {
            self.execute_action(core, &action, now_ms).await;
        }
        core.raise_level_for_topics().await;
        let better = core.cluster.better_controller().filter(|_| is_free);
        transfers.extend(better.map(|to| LeaderMove {
            topic: METADATA.0,
            partition: METADATA.1,
            from: core.cluster.me(),
            to,
        }));
        if !transfers.is_empty() {
            self.transfers
                .spawn(transfer_leaderships(Arc::clone(core), transfers));
        }
    }

    /// Brokers that have been disconnected long enough for their replicas to be rebuilt elsewhere.
    fn lost_brokers(&mut self, core: &Core, live: &BTreeSet<i32>) -> BTreeSet<i32> {
        let brokers = core.cluster.brokers();
        self.missing_since
            .retain(|id, _| brokers.contains_key(id) && !live.contains(id));
        for id in brokers.keys().filter(|id| !live.contains(id)) {
            self.missing_since.entry(*id).or_insert_with(Instant::now);
        }
        let after = core.config.cluster.replacement_after.duration();
        let missing = self.missing_since.iter();
        let lost = missing.filter(|(_, since)| since.elapsed() >= after);
        lost.map(|(id, _)| *id).collect()
    }

    async fn execute_action(&self, core: &Arc<Core>, action: &Action, now_ms: i64) {
        // Plan again on the current cluster metadata, which may have changed.
        let plan = |table: &Table| action.plan(table, now_ms).ok_or_else(no_longer_needed);
        match core.metadata.change("", plan).await {
            Ok(_) => tracing::info!(?action, "controller"),
            Err(error) => tracing::debug!(?action, %error, "controller"),
        }
    }
}

/// Transfers leadership in the background, so that a hung broker does not delay reconciliation.
async fn transfer_leaderships(core: Arc<Core>, transfers: Vec<LeaderMove>) {
    let core = &core;
    for chunk in transfers.chunks(CONCURRENT_TRANSFERS) {
        let all = chunk.iter().map(|one| async move {
            let moved = core.transfer(one.topic, one.partition, one.to);
            match tokio::time::timeout(TRANSFER_TIMEOUT, moved).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    tracing::debug!(?one, %error, "leadership transfer failed");
                }
                Err(_) => tracing::debug!(?one, "leadership transfer timed out"),
            }
        });
        futures::future::join_all(all).await;
    }
}

/// Updates this broker's registration. The next pass retries after a failure.
async fn register_self(core: &Arc<Core>, me: &pb::PeerIdentity) {
    let Err(error) = core.register_anywhere(me).await else {
        return;
    };
    tracing::debug!(%error, "this broker's registration is not up to date yet");
    if error.reason != Some(Reason::NoLeader) {
        return;
    }
    // Older brokers do not learn a new address from the peer handshake, so they cannot notify this
    // broker of the controller. Register through them instead.
    let live = core.cluster.connected_brokers();
    let brokers = core.cluster.brokers();
    let others = brokers.iter().filter(|(id, _)| **id != me.broker_id);
    let others = others.filter(|(id, _)| live.contains(id));
    join_anywhere(core, me, others.map(|(_, other)| &other.peer)).await;
}

/// Tries to register through each broker until one succeeds. Otherwise returns the last error, or
/// `None` if no broker responded.
async fn join_anywhere(
    core: &Core,
    me: &pb::PeerIdentity,
    others: impl Iterator<Item = &String>,
) -> Option<Result<(), ApiError>> {
    let peers = core.cluster.peers()?;
    let mut rejected = None;
    for other in others {
        let broker = Some(me.clone());
        let join = peers.join(other, pb::JoinRequest { broker });
        match tokio::time::timeout(REGISTER_TIMEOUT, join).await {
            Ok(Ok(_)) => return Some(Ok(())),
            Ok(Err(error)) => rejected = Some(Err(error)),
            Err(_) => {}
        }
    }
    rejected
}

/// Proposes the bootstrap command once all initial brokers are registered. From then on, only
/// brokers in the metadata are members.
async fn bootstrap_cluster(core: &Arc<Core>, node: &Identity) -> Result<(), ApiError> {
    for initial_broker in node.trusted() {
        controller::register(core, &initial_broker).await?;
    }
    let Some(view) = view(core, METADATA_REPLICA).await else {
        return Ok(());
    };
    let missing = {
        let table = core.metadata.table();
        let members = view.membership.members().into_iter();
        let mut missing = members.filter(|member| !table.brokers().contains_key(&member.broker));
        missing.next()
    };
    if let Some(member) = missing {
        // That broker registers itself when it starts.
        tracing::debug!(
            broker = member.broker,
            "an initial broker is not registered yet"
        );
        return Ok(());
    }
    let found = Command::FoundCluster(pb::FoundCluster {
        cluster_id: core.cluster_id.clone(),
        founded_at_ms: core.clock.now_ms(),
        feature_level: super::level::at_bootstrap(
            &core.metadata.table(),
            core.config.cluster.founding_level,
        ),
        defaults: DEFAULTS,
    });
    core.metadata.change("", |_| Ok(found)).await.map(drop)
}
