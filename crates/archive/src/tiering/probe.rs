//! Checks regularly that the store is the cluster's, and that it accepts reads and writes.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use timberline_base::tasks::Task;
use timberline_base::warnings::WarningSubject;
use timberline_cluster::controller::Controller;
use timberline_config::BrokerConfig;
use timberline_replication::replicas::LocalReplicas;
use timberline_replication::tier::{Availability, TierStore};
use timberline_state::metadata::plan::TIER_LEVEL;
use timberline_tier::{Bucket, Claim, Operation, Proof, Store as _};
use uuid::Uuid;

use super::identity;

/// Longest interval between probes.
const INTERVAL_MAX: Duration = Duration::from_secs(10);
/// A copy of the cluster must be detected before the first deletion, which takes three probes.
const PROBES_PER_DELAY: u32 = 8;
/// Writes are charged more than reads, so only one probe in this many writes unless a write fails.
const PROBES_PER_WRITE: u32 = 6;
/// While the store has another cluster's objects, one probe in this many looks for them again.
const PROBES_PER_LISTING: u32 = 3;
/// After a start or a change of the store's identity, a broker waits this long for the controller
/// and the other brokers, and checks in the given interval.
const STARTUP: Duration = Duration::from_secs(5);
const STARTUP_INTERVAL: Duration = Duration::from_millis(100);
/// There is a warning if the first probe takes this much longer.
const FIRST_PROBE: Duration = Duration::from_secs(2);

const SILENT: &str =
    "tiered storage is unavailable: the store has not responded since this broker started";
const ISOLATED: &str = "the other brokers do not see what this broker writes, so it uses a copy of their store. Give all brokers the same tier.url and mount";
const CONTESTED: &str = "a copy of this cluster uses the same tier.url, so no objects are deleted. Stop the copy, then restart this broker";

struct Probe<'a> {
    controller: &'a Controller,
    replicas: &'a LocalReplicas,
    store: &'a TierStore,
    claim: Claim,
    /// The ID that this broker gives the store if it is the controller.
    candidate: String,
    /// The number of failed writes at the last probe.
    failed_writes: u64,
    /// Whether other brokers read this broker's claim, as far as any could tell.
    is_shared: Option<bool>,
}

impl Probe<'_> {
    /// Whether this broker still uses a copy of the others' store. It writes nothing meanwhile.
    async fn remains_isolated(&mut self) -> bool {
        let (Some(false), Some((name, token))) = (self.is_shared, self.claim.written()) else {
            return false;
        };
        // After a remount, the claim is in the previous location.
        let is_remounted = matches!(
            self.store.identified.has_content(name, token).await,
            Ok(false)
        );
        self.is_shared = match is_remounted {
            true => None,
            false => identity::is_shared(self.replicas, &self.claim)
                .await
                .or(Some(false)),
        };
        self.is_shared == Some(false)
    }

    /// Returns `None` if the broker `is_starting` and the result is not known yet.
    async fn run(&mut self, is_thorough: bool, is_starting: bool) -> Option<Availability> {
        let (replicas, store) = (self.replicas, self.store);
        if self.remains_isolated().await {
            return Some(Availability::Unavailable(ISOLATED.to_owned()));
        }
        let proof = identity::proof(self.controller, replicas, store, &self.candidate).await;
        // A new cluster reaches its feature level shortly after it has started.
        let is_early = replicas.metadata.table().feature_level() < TIER_LEVEL;
        if is_starting && is_early {
            return None;
        }
        store.identified.expect(proof.clone());
        match proof {
            Proof::AnyOf(_) => {}
            _ if is_starting => return None,
            Proof::Unknown(reason) => return Some(Availability::Unavailable(reason)),
            Proof::Unmarked(reason) => return Some(Availability::ReadOnly(reason)),
        }
        if let Err(error) = store.identified.confirm().await {
            return Some(Availability::Unavailable(error.to_string()));
        }
        let (_, failed) = store.service.stats().requests(Operation::Put);
        let has_failed = std::mem::replace(&mut self.failed_writes, failed) < failed;
        let tests_writes = is_thorough || has_failed || !store.is_available() && store.is_probed();
        if let Err(error) = self.claim.renew(tests_writes).await {
            return Some(Availability::ReadOnly(error.to_string()));
        }
        if (is_thorough || self.is_shared.is_none()) && !self.claim.is_contested() {
            self.is_shared = identity::is_shared(replicas, &self.claim).await;
        }
        if self.is_shared == Some(false) {
            store.identified.expect(Proof::Unknown(ISOLATED.to_owned()));
            return Some(Availability::Unavailable(ISOLATED.to_owned()));
        }
        let is_alone = replicas.topology.brokers().len() < 2;
        (self.is_shared.is_some() || is_alone || !is_starting).then_some(Availability::Available)
    }
}

/// Runs until the broker stops.
pub(super) async fn run(
    controller: &Controller,
    replicas: &LocalReplicas,
    config: &BrokerConfig,
    task: &Task,
) {
    let Some(store) = &replicas.tier.store else {
        return;
    };
    // The first probe of a hung store lasts until `tier.timeout`.
    let first_response = async {
        tokio::time::sleep(STARTUP + FIRST_PROBE).await;
        if !store.is_probed() {
            task.fails(SILENT);
        }
    };
    tokio::join!(
        first_response,
        repeat(controller, replicas, store, config, task)
    );
}

async fn repeat(
    controller: &Controller,
    replicas: &LocalReplicas,
    store: &TierStore,
    config: &BrokerConfig,
    task: &Task,
) {
    let interval = INTERVAL_MAX.min(config.tier.delete_delay.duration() / PROBES_PER_DELAY);
    task.reports_every(interval + config.tier.timeout.duration());
    let mut probe = Probe {
        controller,
        replicas,
        store,
        claim: Claim::new(&store.bucket, config.broker.id),
        candidate: Uuid::new_v4().simple().to_string(),
        failed_writes: 0,
        is_shared: None,
    };
    let (mut identity, mut started, mut is_listed) = (identity_of(replicas), Instant::now(), false);
    for count in (0..PROBES_PER_WRITE).cycle() {
        let before = std::mem::replace(&mut identity, identity_of(replicas));
        if before != identity {
            (started, probe.is_shared) = (Instant::now(), None);
        }
        let is_starting = started.elapsed() < STARTUP;
        let Some(availability) = probe.run(count == 0 && !is_starting, is_starting).await else {
            tokio::time::sleep(STARTUP_INTERVAL).await;
            continue;
        };
        let warnings = &controller.lifecycle.warnings;
        let warning = availability.problem();
        let warning = warning.map(|cause| format!("tiered storage is unavailable: {cause}"));
        task.report(warning);
        *store.availability.lock() = availability;
        if probe.claim.is_contested() {
            store.is_contested.store(true, Ordering::Relaxed);
            warnings.set(WarningSubject::TierCopy, Some(CONTESTED.to_owned()));
        }
        if store.is_available() && !is_listed {
            replicas.tier.wake.notify_one();
            is_listed = warn_of_other_clusters(controller, &store.bucket).await;
        } else if count % PROBES_PER_LISTING == 0
            && store.is_available()
            && warnings.has(WarningSubject::TierShared)
        {
            warn_of_other_clusters(controller, &store.bucket).await;
        }
        let mut revisions = replicas.metadata.revisions();
        let changed = async {
            while identity_of(replicas) == identity {
                if revisions.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let _ = tokio::time::timeout(interval, changed).await;
    }
}

/// The part of the metadata that decides how the store is recognized.
fn identity_of(replicas: &LocalReplicas) -> (Option<String>, u32) {
    let table = replicas.metadata.table();
    (table.store_id().map(str::to_owned), table.feature_level())
}

/// Returns whether the store could be listed.
pub(super) async fn warn_of_other_clusters(controller: &Controller, bucket: &Bucket) -> bool {
    let Ok(others) = bucket.other_clusters().await else {
        return false;
    };
    // A restored cluster may use the URL of its source.
    let is_restored = controller
        .metadata
        .table()
        .backup()
        .restored_from()
        .is_some();
    let warning = others.iter().filter(|_| !is_restored).min().map(|other| {
        format!("tier.url also has the objects of another cluster, {other}. They are left alone, but each cluster should have its own prefix")
    });
    (controller.lifecycle.warnings).set(WarningSubject::TierShared, warning);
    true
}
