//! What is looked after all the time: the controller's rounds, registration.
//!
//! Everything here starts from what is, not from what was begun: a round that was cut short is made good by the next.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_storage::ReplicaId;
use tokio::task::JoinSet;
use uuid::Uuid;

use super::confirm::{self, Standing};
use super::controller;
use super::found::{self, REFUSED_FOR};
use super::identity::Identity;
use super::links::Links;
use super::members;
use super::reach::Reach;
use super::reassign::{idle, reassign_led, view};
use super::tidy::Tidy;
use crate::core::Core;
use crate::partition::{METADATA, METADATA_REPLICA};
use crate::shard::Work;
use timberline_state::metadata::control::{self as rounds, Action, Soft};
use timberline_state::metadata::leaders::LeaderMove;
use timberline_state::metadata::leadership::leaders;
use timberline_state::metadata::moves;
use timberline_state::metadata::table::{DEFAULTS, Table};

/// Between two rounds at most; a change of what is known brings the next one sooner.
const ROUND_EVERY: Duration = Duration::from_millis(500);
/// Changes that come together are looked at together.
const ROUND_PAUSE: Duration = Duration::from_millis(100);
/// Between two rounds of handing leaderships to preferred leaders.
const LEADERS_EVERY: Duration = Duration::from_secs(3);
/// A replica on disk that the metadata do not know for so long is told in the log, once.
const UNKNOWN_FOR: Duration = Duration::from_secs(10);
/// How long another broker may take to register this one.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a leadership may take to be handed over.
const TRANSFER_WAIT: Duration = Duration::from_secs(3);
/// Leaderships handed over at a time.
const TRANSFERS_AT_ONCE: usize = 16;

/// Runs until the broker drains.
pub(crate) async fn run(core: Arc<Core>, node: Arc<Identity>) {
    let seeds = core.config.cluster.seeds.0.clone();
    let mut changes = core.cluster.changes();
    let mut revisions = core.metadata.revisions();
    let mut state = Rounds {
        was_known: node.was_registered(),
        ..Rounds::default()
    };
    let draining = core.lifecycle.reached(crate::lifecycle::Phase::Draining);
    tokio::pin!(draining);
    loop {
        state.round(&core, &node, &seeds).await;
        let sooner = async {
            tokio::select! {
                _ = changes.changed() => {}
                _ = revisions.changed() => {}
            }
            tokio::time::sleep(ROUND_PAUSE).await;
        };
        tokio::select! {
            () = sooner => {}
            () = tokio::time::sleep(ROUND_EVERY) => {}
            () = &mut draining => return,
        }
    }
}

#[derive(Default)]
struct Rounds {
    /// Since when brokers have not been connected, while this broker controls.
    missing_since: BTreeMap<i32, Instant>,
    leaders_at: Option<Instant>,
    /// The metadata had this broker.
    was_known: bool,
    /// Since when the cluster has refused this data directory.
    refused_since: Option<Instant>,
    /// Replicas on disk that the metadata do not know: since when, and whether the log tells.
    unknown: BTreeMap<ReplicaId, (Instant, bool)>,
    reach: Reach,
    links: Links,
    tidy: Tidy,
    /// Leaderships that are being handed over.
    transfers: JoinSet<()>,
}

impl Rounds {
    async fn round(&mut self, core: &Arc<Core>, node: &Arc<Identity>, seeds: &[String]) {
        self.links.follow(core, node, seeds);
        core.metadata.carry_out(&core.store).await;
        self.tell_unknown(core);
        self.reach.look(core);
        let judged = core.judged.load(Ordering::Relaxed) || !node.tells_boot();
        if self.is_out(core) {
            // It does not put itself in again.
        } else if node.is_replaced() {
            self.end_or_come_back(core, node, seeds).await;
        } else if judged && !controller::is_registered(core, &node.identity()) {
            register_self(core, &node.identity()).await;
        }
        for (replica, node) in core.sends.sweep() {
            core.shards
                .submit(replica, Work::SendEnded { replica, node });
        }
        reassign_led(core).await;
        self.tidy.round(core).await;
        if !core.metadata.is_controller() {
            self.missing_since.clear();
            self.leaders_at = None;
            return;
        }
        if core.metadata.table().cluster().is_none() {
            if let Err(error) = found_cluster(core, node).await {
                tracing::debug!(%error, "the cluster is not bootstrapped yet");
            }
            return;
        }
        let voters = members::look_after(core).await;
        if let Some(voters) = voters {
            self.control(core, &voters).await;
        }
    }

    fn tell_unknown(&mut self, core: &Core) {
        let unknown = core.metadata.quarantined();
        self.unknown.retain(|replica, _| unknown.contains(replica));
        for replica in unknown {
            let new = (Instant::now(), false);
            let (since, told) = self.unknown.entry(replica).or_insert(new);
            if since.elapsed() < UNKNOWN_FOR || std::mem::replace(told, true) {
                continue;
            }
            if let Some(log) = core.store.log(replica) {
                let spec = log.spec();
                tracing::warn!(%replica, topic = %spec.topic, partition = spec.partition,
                    "a replica on disk is not in the metadata; it is left alone");
            }
        }
    }

    /// Whether this broker was taken out of the cluster, or its place by another data directory while this one was away and running.
    fn is_out(&mut self, core: &Core) -> bool {
        let known = core.cluster.brokers().contains_key(&core.cluster.me());
        let was_removed = self.was_known && !known;
        self.was_known |= known;
        if was_removed {
            core.lifecycle
                .give_up("this broker was removed from the cluster");
        }
        let is_replaced = known && core.metadata.is_admitted() && !core.is_registered_directory();
        if is_replaced {
            core.lifecycle
                .give_up("another data directory has taken this broker's place in the cluster");
        }
        was_removed || is_replaced
    }

    /// Another broker does not know this one or its data directory, although the metadata here do. That one may be behind, and these may be old;
    /// what a majority has confirmed counts.
    async fn end_or_come_back(&mut self, core: &Arc<Core>, node: &Arc<Identity>, seeds: &[String]) {
        // Then it hung, or was cut off; otherwise it was away.
        let was_here = core.metadata.is_admitted();
        match confirm::standing(core, &node.identity()).await {
            Standing::Registered => node.set_replaced(false),
            Standing::Removed(why) => core.lifecycle.give_up(&why),
            Standing::Replaced(why) if was_here => core.lifecycle.give_up(&why),
            Standing::Untold if was_here => {}
            // It is asked again.
            Standing::Unsure => {}
            Standing::Replaced(_) | Standing::Untold => self.come_back(core, node, seeds).await,
        }
    }

    /// The broker was there with another data directory since this one was in the cluster. That one does not live: what it had is lost, and
    /// this one comes in as a new one would. No other broker listens to it before.
    async fn come_back(&mut self, core: &Arc<Core>, node: &Arc<Identity>, seeds: &[String]) {
        let me = node.without_start();
        // The metadata here may name nobody yet.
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
        if !found::is_hopeless(&error) {
            self.refused_since = None;
        } else if self
            .refused_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            >= REFUSED_FOR
        {
            core.lifecycle.give_up(&error.to_string());
        }
    }

    async fn control(&mut self, core: &Arc<Core>, voters: &BTreeSet<i32>) {
        let live = core.cluster.live_brokers();
        let gone = self.gone(core, &live);
        let now_ms = core.clock.now_ms();
        while self.transfers.try_join_next().is_some() {}
        let is_free = self.transfers.is_empty();
        let (actions, mut transfers) = {
            let table = core.metadata.table();
            let leaders = leaders(&table, &*core.cluster);
            // Who lacks something is not to lead, whatever it has acknowledged.
            let in_sync = |topic: Uuid, number: i32| {
                let mut brokers = core.cluster.in_sync(topic, number);
                brokers.retain(|broker| !core.damage.is_told(topic, number, *broker));
                brokers
            };
            let soft = Soft {
                view: moves::View {
                    live: &live,
                    gone: &gone,
                },
                leaders: &leaders,
                in_sync: &in_sync,
                voters,
            };
            let due = self
                .leaders_at
                .is_none_or(|at| at.elapsed() >= LEADERS_EVERY);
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
            self.act(core, &action, now_ms).await;
        }
        core.keep_topics().await;
        let better = core.cluster.better_controller().filter(|_| is_free);
        transfers.extend(better.map(|to| LeaderMove {
            topic: METADATA.0,
            partition: METADATA.1,
            from: core.cluster.me(),
            to,
        }));
        if !transfers.is_empty() {
            self.transfers.spawn(hand_over(Arc::clone(core), transfers));
        }
    }

    /// Brokers that were not connected for so long that their replicas are rebuilt elsewhere.
    fn gone(&mut self, core: &Core, live: &BTreeSet<i32>) -> BTreeSet<i32> {
        let brokers = core.cluster.brokers();
        self.missing_since
            .retain(|id, _| brokers.contains_key(id) && !live.contains(id));
        for id in brokers.keys().filter(|id| !live.contains(id)) {
            self.missing_since.entry(*id).or_insert_with(Instant::now);
        }
        let after = core.config.cluster.replacement_after.duration();
        let missing = self.missing_since.iter();
        let gone = missing.filter(|(_, since)| since.elapsed() >= after);
        gone.map(|(id, _)| *id).collect()
    }

    async fn act(&self, core: &Arc<Core>, action: &Action, now_ms: i64) {
        // Planned anew on the table it is proposed on, which may have moved on.
        let plan = |table: &Table| action.plan(table, now_ms).ok_or_else(idle);
        match core.metadata.change("", plan).await {
            Ok(_) => tracing::info!(?action, "controller"),
            Err(error) => tracing::debug!(?action, %error, "controller"),
        }
    }
}

/// Hands leaderships over, beside the rounds: a broker that hangs with some of them holds up nothing else.
async fn hand_over(core: Arc<Core>, transfers: Vec<LeaderMove>) {
    let core = &core;
    for some in transfers.chunks(TRANSFERS_AT_ONCE) {
        let all = some.iter().map(|one| async move {
            let moved = core.transfer(one.topic, one.partition, one.to);
            match tokio::time::timeout(TRANSFER_WAIT, moved).await {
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

/// Has this broker's own entry in the metadata made what it is; a round that fails is made good by the next.
async fn register_self(core: &Arc<Core>, me: &pb::PeerIdentity) {
    let Err(error) = core.register_anywhere(me).await else {
        return;
    };
    tracing::debug!(%error, "this broker's registration is not up to date yet");
    if error.reason != Some(Reason::NoLeader) {
        return;
    }
    // Older brokers do not learn a new address from a hello. None of them reaches this one then, and so it does not
    // hear who controls; but they know.
    let live = core.cluster.connected_brokers();
    let brokers = core.cluster.brokers();
    let others = brokers.iter().filter(|(id, _)| **id != me.broker_id);
    let others = others.filter(|(id, _)| live.contains(id));
    join_anywhere(core, me, others.map(|(_, other)| &other.peer)).await;
}

/// Asks brokers to register this one, until one has done so. The last refusal, if none has; `None`: nobody answered.
async fn join_anywhere(
    core: &Core,
    me: &pb::PeerIdentity,
    others: impl Iterator<Item = &String>,
) -> Option<Result<(), ApiError>> {
    let peers = core.cluster.peers()?;
    let mut refused = None;
    for other in others {
        let broker = Some(me.clone());
        let join = peers.join(other, pb::JoinRequest { broker });
        match tokio::time::timeout(REGISTER_TIMEOUT, join).await {
            Ok(Ok(_)) => return Some(Ok(())),
            Ok(Err(error)) => refused = Some(Err(error)),
            Err(_) => {}
        }
    }
    refused
}

/// The founding command, once every founder is registered: from then on, who is not in the metadata is no broker.
async fn found_cluster(core: &Arc<Core>, node: &Identity) -> Result<(), ApiError> {
    for founder in node.trusted() {
        controller::register(core, &founder).await?;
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
        // It registers itself when it is there.
        tracing::debug!(
            broker = member.broker,
            "an initial broker is not registered yet"
        );
        return Ok(());
    }
    let found = Command::FoundCluster(pb::FoundCluster {
        cluster_id: core.cluster_id.clone(),
        founded_at_ms: core.clock.now_ms(),
        feature_level: super::level::at_founding(
            &core.metadata.table(),
            core.config.cluster.founding_level,
        ),
        defaults: DEFAULTS,
    });
    core.metadata.change("", |_| Ok(found)).await.map(drop)
}
