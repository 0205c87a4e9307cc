//! Periodic reconciliation: the controller's duties and broker registration.
//!
//! Each pass starts from the current state, so the next pass completes the work of an interrupted
//! one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_base::addresses::Addresses;
use timberline_base::tasks::Task;
use timberline_base::warnings::WarningSubject;
use timberline_config::BrokerConfig;
use timberline_proto::error::ApiError;
use timberline_proto::internal::metadata_command::Command;
use timberline_proto::internal::{self as pb};
use timberline_proto::levels::INCREMENTAL_CHECKPOINTS_LEVEL;
use timberline_replication::partition::{METADATA, METADATA_REPLICA};
use timberline_replication::replicas::LocalReplicas;
use timberline_replication::shard::Work;
use timberline_state::metadata::control::{self as rounds, Action, SoftState};
use timberline_state::metadata::leader_racks::Ranking;
use timberline_state::metadata::leaders::LeaderMove;
use timberline_state::metadata::leadership::leaders;
use timberline_state::metadata::moves;
use timberline_state::metadata::table::{BrokerState, DEFAULTS, Table};
use timberline_storage::ReplicaId;
use tokio::task::JoinSet;
use uuid::Uuid;

use super::identity::Identity;
use super::links::Links;
use super::membership::Membership;
use super::reach::ReachabilityCheck;
use super::reassign::{CommitSamples, no_longer_needed, reassign_led, view};
use super::{controller, members};
use crate::controller::Controller;

/// Maximum interval between reconciliation passes. A state change triggers an earlier pass.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
/// Delay that lets one reconciliation pass handle several changes made in quick succession.
const RECONCILE_DELAY: Duration = Duration::from_millis(100);
/// Interval between leadership transfers to preferred leaders.
const LEADER_BALANCE_INTERVAL: Duration = Duration::from_secs(3);
/// How long continuous balancing waits after maintenance or a failure, and after an empty plan. A
/// shorter `cluster.replacement_after` shortens it.
const BALANCE_DELAY: Duration = Duration::from_mins(5);
/// A replica on disk that is missing from the metadata for this long is logged once.
const UNKNOWN_REPLICA_GRACE: Duration = Duration::from_secs(10);
/// Timeout for a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum concurrent leadership transfers.
const CONCURRENT_TRANSFERS: usize = 16;

impl Reconciler {
    pub fn new(
        controller: &Arc<Controller>,
        replicas: &Arc<LocalReplicas>,
        identity: &Arc<Identity>,
        config: &Arc<BrokerConfig>,
        addresses: &Addresses,
    ) -> Reconciler {
        Reconciler {
            membership: Membership::new(identity),
            has_new_formats: false,
            controller: Arc::clone(controller),
            replicas: Arc::clone(replicas),
            identity: Arc::clone(identity),
            config: Arc::clone(config),
            commit_samples: CommitSamples::new(),
            addresses: addresses.clone(),
            missing_since: BTreeMap::new(),
            leaders_at: None,
            balance_delayed_at: Instant::now(),
            unknown: BTreeMap::new(),
            reach: ReachabilityCheck::default(),
            links: Links::default(),
            transfers: JoinSet::new(),
        }
    }

    /// Reconciles until the broker starts draining.
    pub async fn run(mut self, task: Task) {
        let mut changes = self.controller.topology.changes();
        let mut revisions = self.controller.metadata.revisions();
        let draining =
            (self.controller.lifecycle).reached(timberline_base::lifecycle::Phase::Draining);
        tokio::pin!(draining);
        task.reports_every(RECONCILE_INTERVAL);
        loop {
            self.reconcile().await;
            task.works();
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
}

pub struct Reconciler {
    controller: Arc<Controller>,
    replicas: Arc<LocalReplicas>,
    identity: Arc<Identity>,
    config: Arc<BrokerConfig>,
    commit_samples: CommitSamples,
    addresses: Addresses,
    /// When each missing broker was first seen unusable. Tracked only on the controller.
    missing_since: BTreeMap<i32, Instant>,
    leaders_at: Option<Instant>,
    balance_delayed_at: Instant,
    membership: Membership,
    has_new_formats: bool,
    /// Replicas on disk but not in the metadata: when each was first seen, and whether it was
    /// logged.
    unknown: BTreeMap<ReplicaId, (Instant, bool)>,
    reach: ReachabilityCheck,
    links: Links,
    /// Leadership transfers in progress.
    transfers: JoinSet<()>,
}

impl Reconciler {
    /// Enables the storage formats of the feature level, once.
    async fn enable_storage_formats(&mut self) {
        let level = self.controller.metadata.table().feature_level();
        if self.has_new_formats || level < INCREMENTAL_CHECKPOINTS_LEVEL {
            return;
        }
        self.has_new_formats = true;
        let store = self.replicas.store.clone();
        store.allow_incremental_tables();
        // Version 0.1.0 ignores a level that it does not support, but not a newer identity file.
        let exclusion = timberline_runtime::spawn_blocking(move || store.allow_grouped_syncs());
        if let Ok(Err(error)) = exclusion.await {
            tracing::warn!(%error, "older releases can still open the data directory");
        }
    }

    async fn reconcile(&mut self) {
        self.links.follow(
            &self.controller.metadata,
            &self.controller.topology,
            &self.identity,
            &self.config.cluster.seeds.0,
        );
        self.controller
            .metadata
            .delete_obsolete(&self.replicas.store)
            .await;
        self.log_unknown_replicas();
        self.reach.check(
            &self.controller.lifecycle,
            &self.controller.topology,
            &self.addresses,
        );
        self.membership
            .advance(&self.controller, &self.identity)
            .await;
        for (replica, node) in self.replicas.outgoing_snapshots.sweep() {
            self.replicas
                .shards
                .submit(replica, Work::SnapshotSendEnded { replica, node });
        }
        self.enable_storage_formats().await;
        reassign_led(&self.controller, &self.replicas, &mut self.commit_samples).await;
        super::cleanup::run_pass(&self.controller).await;
        if !self.controller.metadata.is_controller() {
            self.missing_since.clear();
            self.leaders_at = None;
            self.balance_delayed_at = Instant::now();
            self.warn_of_drained(&BTreeSet::new());
            return;
        }
        if self.controller.metadata.table().cluster().is_none() {
            if let Err(error) =
                bootstrap_cluster(&self.replicas, &self.config, &self.identity).await
            {
                tracing::debug!(%error, "the cluster is not bootstrapped yet");
            }
            return;
        }
        let live = self.controller.topology.usable_brokers();
        let lost = self.lost_brokers(&live);
        self.warn_of_drained(&lost);
        if let Some(voters) = members::reconcile(&self.replicas, &lost).await {
            self.control(&voters).await;
        }
    }

    fn warn_of_drained(&self, lost: &BTreeSet<i32>) {
        let brokers = self.controller.topology.brokers();
        let is_drained = |id: &&i32| {
            brokers
                .get(id)
                .is_some_and(|at| at.state == BrokerState::Draining)
        };
        let ids = Vec::from_iter(lost.iter().filter(is_drained).map(i32::to_string)).join(", ");
        let text = (!ids.is_empty()).then(|| format!(
            "the replicas of drained broker(s) {ids} are offline, and are not rebuilt elsewhere; to rebuild them, run `timberline broker undrain` or `timberline broker decommission`"
        ));
        self.controller
            .lifecycle
            .warnings
            .set(WarningSubject::DrainedOffline, text);
    }

    fn log_unknown_replicas(&mut self) {
        let unknown = self.controller.metadata.quarantined();
        self.unknown.retain(|replica, _| unknown.contains(replica));
        for replica in unknown {
            let new = (Instant::now(), false);
            let (since, logged) = self.unknown.entry(replica).or_insert(new);
            if since.elapsed() < UNKNOWN_REPLICA_GRACE || std::mem::replace(logged, true) {
                continue;
            }
            if let Some(log) = self.replicas.store.log(replica) {
                let spec = log.spec();
                tracing::warn!(%replica, topic = %spec.topic, partition = spec.partition,
                    "a replica on disk is not in the metadata; it is left alone");
            }
        }
    }

    async fn control(&mut self, voters: &BTreeSet<i32>) {
        let live = self.controller.topology.usable_brokers();
        let lost = self.lost_brokers(&live);
        let now_ms = self.replicas.clock.now_ms();
        while self.transfers.try_join_next().is_some() {}
        let is_free = self.transfers.is_empty();
        let (actions, mut transfers) = {
            let table = self.controller.metadata.table();
            let leaders = leaders(&table, &*self.controller.topology);
            let topology = &self.controller.topology;
            let (usage, survey) = (topology.usage(), topology.space.survey.load_full());
            if rounds::is_in_maintenance(&table, &live) || !survey.unstable.is_empty() {
                self.balance_delayed_at = Instant::now();
            }
            let delay = BALANCE_DELAY.min(self.config.cluster.replacement_after.duration());
            // A damaged replica must not lead, whatever it has acknowledged.
            let in_sync = |topic: Uuid, number: i32| {
                let mut brokers = self.controller.topology.in_sync(topic, number);
                brokers.retain(|broker| !self.replicas.damage.is_reported(topic, number, *broker));
                // A stalling or full broker takes over only from one that is being drained.
                let leader = leaders
                    .get(&(topic, number))
                    .and_then(|id| table.brokers().get(id));
                if leader.is_some_and(|leader| leader.is_active()) {
                    brokers
                        .retain(|id| !survey.unstable.contains(id) && !topology.is_disk_full(*id));
                }
                brokers
            };
            let soft = SoftState {
                view: moves::View {
                    live: &live,
                    gone: &lost,
                    usage: &usage,
                },
                leaders: &leaders,
                in_sync: &in_sync,
                voters,
                may_balance: self.balance_delayed_at.elapsed() >= delay,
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
            let actions = rounds::actions(&table, &soft, now_ms);
            let has_planned = soft.may_balance && table.balances_continuously();
            if has_planned
                && actions.is_empty()
                && table.partitions().all(|(.., at)| at.reassign.is_none())
            {
                self.balance_delayed_at = Instant::now();
            }
            (actions, transfers)
        };
        for action in actions {
            self.execute_action(&action, now_ms).await;
        }
        self.controller.raise_level_for_topics().await;
        let better = self
            .controller
            .topology
            .better_controller()
            .or_else(|| self.controller_in_better_rack(voters, &live))
            .filter(|_| is_free);
        transfers.extend(better.map(|to| LeaderMove {
            topic: METADATA.0,
            partition: METADATA.1,
            from: self.controller.topology.me(),
            to,
        }));
        if !transfers.is_empty() {
            self.transfers
                .spawn(transfer_leaderships(Arc::clone(&self.replicas), transfers));
        }
    }

    /// The controller follows the leader racks, so that a restore point pauses only nearby brokers.
    fn controller_in_better_rack(
        &self,
        voters: &BTreeSet<i32>,
        live: &BTreeSet<i32>,
    ) -> Option<i32> {
        let (topology, table) = (&self.controller.topology, self.controller.metadata.table());
        // A controller that lacks connections would hand the role back.
        if table.leader_racks().is_empty() || !topology.disconnected_pairs().is_empty() {
            return None;
        }
        let survey = topology.space.survey.load();
        let may_lead = |id: &i32| {
            voters.contains(id)
                && live.contains(id)
                && table.brokers().get(id).is_some_and(|at| at.is_active())
                && !survey.unstable.contains(id)
                && !topology.is_disk_full(*id)
        };
        let in_sync = topology.in_sync(METADATA.0, METADATA.1).into_iter();
        Ranking::of_cluster(&table).better_than(topology.me(), in_sync.filter(may_lead))
    }

    /// Brokers that have been unusable long enough for their replicas to be rebuilt elsewhere.
    fn lost_brokers(&mut self, live: &BTreeSet<i32>) -> BTreeSet<i32> {
        let brokers = self.controller.topology.brokers();
        self.missing_since
            .retain(|id, _| brokers.contains_key(id) && !live.contains(id));
        for id in brokers.keys().filter(|id| !live.contains(id)) {
            self.missing_since.entry(*id).or_insert_with(Instant::now);
        }
        let after = self.config.cluster.replacement_after.duration();
        let missing = self.missing_since.iter();
        let lost = missing.filter(|(_, since)| since.elapsed() >= after);
        lost.map(|(id, _)| *id).collect()
    }

    async fn execute_action(&self, action: &Action, now_ms: i64) {
        // Plan again on the current cluster metadata, which may have changed.
        let plan = |table: &Table| action.plan(table, now_ms).ok_or_else(no_longer_needed);
        match self.controller.metadata.change("", plan).await {
            Ok(_) => tracing::info!(?action, "controller"),
            Err(error) => tracing::debug!(?action, %error, "controller"),
        }
    }
}

/// Transfers leadership in the background, so that a hung broker does not delay reconciliation.
async fn transfer_leaderships(replicas: Arc<LocalReplicas>, transfers: Vec<LeaderMove>) {
    let replicas = &replicas;
    for chunk in transfers.chunks(CONCURRENT_TRANSFERS) {
        let all = chunk.iter().map(|one| async move {
            let moved = replicas.transfer(one.topic, one.partition, one.to);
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

/// Proposes the bootstrap command once all initial brokers are registered. From then on, only
/// brokers in the metadata are members.
async fn bootstrap_cluster(
    replicas: &LocalReplicas,
    config: &BrokerConfig,
    node: &Identity,
) -> Result<(), ApiError> {
    for initial_broker in node.trusted() {
        controller::register(&replicas.metadata, &replicas.topology, &initial_broker).await?;
    }
    let Some(view) = view(&replicas.shards, METADATA_REPLICA).await else {
        return Ok(());
    };
    let missing = {
        let table = replicas.metadata.table();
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
        cluster_id: node.identity().cluster_id,
        founded_at_ms: replicas.clock.now_ms(),
        feature_level: super::level::at_bootstrap(
            &replicas.metadata.table(),
            config.cluster.bootstrap_level,
        ),
        defaults: DEFAULTS,
    });
    replicas.metadata.change("", |_| Ok(found)).await.map(drop)
}
