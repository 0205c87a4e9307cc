//! Bootstraps a new cluster or joins an existing one.
//!
//! The seeds bootstrap the cluster once, when all report that they have no cluster and agree on the
//! seed list. Each then independently writes the same first metadata entry, whose members follow
//! from the responses. Start order does not matter, and a cluster is never created by accident: a
//! seed that does not respond or already has a cluster prevents it. Later brokers register through
//! a seed and replicate the metadata as learners.
//!
//! If all seeds have lost their data, only the other brokers know that the cluster exists. They keep
//! calling the seeds, and such a call also prevents the bootstrap: the seed joins through the caller.
//! An only seed cannot tell a first start from a new disk while those brokers are down. It therefore also
//! needs another broker without a cluster, or `cluster.bootstrap_alone`.

mod entry;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_base::error::Error;
use timberline_base::tasks::Task;
use timberline_config::{BrokerConfig, TlsUse};
use timberline_consensus::ConfigEntry;
use timberline_peer::{PeerInfo, Peers, check_release};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_replication::partition::cluster_id;
use timberline_state::metadata::plan::directory_abandoned;
use uuid::Uuid;

pub use self::entry::voter_count;
use self::entry::{enter, initial_membership};
use super::identity::{DirectoryHistory, Identity, OwnCluster};
use super::seeds::ambiguity;

/// Interval between polls of the seeds.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long an only seed listens for calls from an existing cluster before it bootstraps. Brokers call
/// a missing member at least once a second.
const ONLY_SEED_WAIT: Duration = Duration::from_secs(2);
/// Interval for logging why the broker is waiting. It is a duration rather than a number of polls,
/// because each poll takes a second if a firewall drops packets.
const LOG_INTERVAL: Duration = Duration::from_secs(3);
/// Delay before reporting that the broker is waiting for seeds, so that starting brokers one after
/// another produces no reports.
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// Delay and interval for reporting a wait for metadata. Longer than an election.
const METADATA_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How long the broker keeps retrying after a seed rejects it with a permanent error. A broker with
/// a new disk may return before the keepalive has detected that it left.
pub(super) const REJECTION_GRACE: Duration = Duration::from_secs(5);
/// Timeout for the seeds to report their cluster ID at startup.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between polls of the seeds that have not confirmed the cluster since startup.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(5);
/// A duplicate of this broker counts as running if the seeds report it for this long. The seeds
/// stop reporting a stopped broker within three seconds.
const DUPLICATE_GRACE: Duration = Duration::from_secs(5);

/// A seed and its response. `None` on timeout or error.
type SeedResponse<'a> = Option<(&'a str, pb::StatusResponse)>;

/// The result of cluster discovery.
#[derive(Debug)]
pub enum Discovery {
    /// This broker is an initial broker and writes this entry.
    Bootstrap(ConfigEntry),
    /// The broker joined an existing cluster.
    Joined,
}

/// Polls the seeds until a cluster exists. The callback receives the current reason for waiting.
///
/// # Errors
/// [`Error::Start`] if the seeds can never agree (duplicate broker IDs, different seed lists). Also
/// fails if a seed keeps rejecting this broker with a permanent error.
pub async fn discover(
    node: &Arc<Identity>,
    peers: &Peers,
    config: &BrokerConfig,
    directory: Uuid,
    report: impl Fn(Option<String>),
) -> Result<Discovery, Error> {
    let (me, seeds) = (node.identity(), &config.cluster.seeds.0[..]);
    let started = Instant::now();
    let mut refused_since = None;
    let mut logged = started;
    loop {
        // Read before the callers, so that the last poll includes all calls of the wait.
        let is_listening = seeds.len() == 1 && started.elapsed() < ONLY_SEED_WAIT;
        let mut responses = poll_seeds(node, peers, seeds, &me).await;
        let old_seed = discard_too_old(&mut responses);
        let known: Vec<&pb::StatusResponse> = responses.iter().flatten().collect();
        let is_seeded = known.iter().any(|peer| !peer.founded.is_empty());
        let mut callers = node.callers();
        callers.retain(|caller| !is_seeded && !seeds.contains(caller));
        let mut of_callers = poll_seeds(node, peers, &callers, &me).await;
        let old_caller = discard_too_old(&mut of_callers);
        let (contacts, of_contacts) = match is_seeded {
            true => (seeds, &responses),
            false => (&callers[..], &of_callers),
        };
        let mut in_cluster = of_contacts.iter().flatten();
        let waits_for = if let Some(bootstrapped) = in_cluster.find(|peer| !peer.founded.is_empty())
        {
            match enter(node, peers, of_contacts, contacts, bootstrapped, directory).await {
                Ok(Some(begin)) => {
                    report(None);
                    return Ok(begin);
                }
                Ok(None) => {
                    refused_since = None;
                    "the seeds' cluster has not admitted this broker yet".to_owned()
                }
                Err(error) => {
                    let since: &mut Instant = refused_since.get_or_insert_with(|| {
                        tracing::warn!(%error, "rejected by the cluster; retrying for {REJECTION_GRACE:?}");
                        Instant::now()
                    });
                    if since.elapsed() >= REJECTION_GRACE {
                        return Err(Error::NotLetIn(Box::new(error)));
                    }
                    format!("the cluster rejects this broker: {error}")
                }
            }
        } else if let Some(refusal) = old_seed.or(old_caller) {
            refusal.message
        } else if of_callers.iter().any(Option::is_none) {
            format!(
                "a new cluster is not bootstrapped because brokers of an existing one have called this seed, and do not respond now: {}. Start them, or stop them all and restart this broker to create a new cluster",
                callers.join(", ")
            )
        } else if let Some(reason) = bootstrap_blocker(&responses, seeds) {
            reason
        } else if let Some(reason) = shared_address(&known) {
            reason
        } else if let Some(reason) = ambiguity(&responses, seeds, &me).await {
            reason
        } else if let Some(reason) = lone_seed(node, peers, config, &known).await? {
            reason
        } else if let Some(entry) = initial_membership(&known, &me)? {
            if is_listening {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            for response in &known {
                trust_responder(node, response);
            }
            announce(config, &entry);
            node.set_own_cluster(OwnCluster {
                cluster_id: cluster_id(&entry).to_string(),
                bootstrap_entry: entry.encode(),
            });
            connect(peers, &known);
            report(None);
            return Ok(Discovery::Bootstrap(entry));
        } else {
            "the seeds have no cluster yet, and this broker is not one of them".to_owned()
        };
        if logged.elapsed() >= LOG_INTERVAL {
            let answering = known.len();
            let silent = seed_errors(node, peers, seeds, &me).await;
            tracing::warn!(
                ?seeds,
                answering,
                ?silent,
                "waiting for a cluster: {waits_for}"
            );
            logged = Instant::now();
        }
        if started.elapsed() >= REPORT_DELAY {
            report(Some(waits_for));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Says that a cluster is about to be created, so that a wrong data directory does not pass for a restart.
pub fn announce(config: &BrokerConfig, entry: &ConfigEntry) {
    let dir = &config.storage.data_dir;
    tracing::info!(
        cluster = %cluster_id(entry),
        "creating a new cluster without topics, because {} has none",
        std::path::absolute(dir).as_ref().unwrap_or(dir).display()
    );
}

/// Why this broker cannot bootstrap a cluster, if it is the only seed.
async fn lone_seed(
    node: &Identity,
    peers: &Peers,
    config: &BrokerConfig,
    seeds: &[&pb::StatusResponse],
) -> Result<Option<String>, Error> {
    let (me, entry) = (
        node.identity(),
        initial_membership(seeds, &node.identity())?,
    );
    if config.cluster.bootstrap_alone || entry.is_none_or(|entry| entry.result.voters.len() > 1) {
        return Ok(None);
    }
    let is_new = |response: &pb::StatusResponse| {
        let is_other = |other: &pb::PeerIdentity| other.broker_id != me.broker_id;
        response.founded.is_empty()
            && !response.has_lost_cluster
            && response.answerer.as_ref().is_some_and(is_other)
    };
    let responses = poll_seeds(node, peers, &node.newcomers(), &me).await;
    if responses.iter().flatten().any(is_new) {
        return Ok(None);
    }
    let admitted = match config.tls.peer {
        TlsUse::Required => {
            ", and a certificate that has this broker's name or is in tls.peer_names"
        }
        _ => "",
    };
    Ok(Some(format!(
        "cluster.seeds names only this broker, which cannot tell whether its cluster exists. Start another broker with the same seeds{admitted}. To create a new cluster without one, start this broker once with --bootstrap-alone"
    )))
}

/// Periodically reports that the broker is waiting for its cluster's metadata, and which seeds are
/// unreachable.
pub async fn report_waiting(
    node: &Identity,
    peers: &Peers,
    seeds: &[String],
    report: impl Fn(Option<String>),
) -> Infallible {
    tokio::time::sleep(METADATA_REPORT_INTERVAL).await;
    loop {
        let me = node.identity();
        let mut waits_for = format!(
            "the data directory belongs to cluster {}; the broker gets its metadata once a majority of the brokers is running and can reach it at {}",
            me.cluster_id, me.peer_address
        );
        let silent = seed_errors(node, peers, seeds, &me).await;
        if !silent.is_empty() {
            waits_for += &format!("; unreachable cluster.seeds: {}", silent.join("; "));
        }
        tracing::warn!("waiting for a cluster: {waits_for}");
        report(Some(waits_for));
        tokio::time::sleep(METADATA_REPORT_INTERVAL).await;
    }
}

/// Discards the responses of brokers whose release cannot be a peer, and returns one refusal.
fn discard_too_old(responses: &mut [Option<pb::StatusResponse>]) -> Option<ApiError> {
    let mut refusal = None;
    for response in responses {
        let identity = response.as_ref().and_then(|at| at.answerer.as_ref());
        if let Some(Err(error)) = identity.map(check_release) {
            (*response, refusal) = (None, Some(error));
        }
    }
    refusal
}

/// The reason why seeds without a cluster cannot bootstrap one yet, if any.
fn bootstrap_blocker(responses: &[Option<pb::StatusResponse>], seeds: &[String]) -> Option<String> {
    let requests = responses.iter().zip(seeds);
    let silent = requests.clone().filter(|(response, _)| response.is_none());
    let silent: Vec<&str> = silent.map(|(_, seed)| seed.as_str()).collect();
    if !silent.is_empty() {
        let silent = silent.join(", ");
        return Some(format!(
            "all seeds must respond to bootstrap a cluster, and these do not: {silent}"
        ));
    }
    // The original data directories together recreate the same cluster. If one directory were new,
    // they would create a different cluster.
    let had_cluster =
        requests.filter(|(response, _)| response.as_ref().is_some_and(|a| a.has_lost_cluster));
    let had_cluster: Vec<&str> = had_cluster.map(|(_, seed)| seed.as_str()).collect();
    (!had_cluster.is_empty() && had_cluster.len() < seeds.len()).then(|| {
        let had_cluster = had_cluster.join(", ");
        format!(
            "a new cluster is not bootstrapped because damage hides the cluster ID in the data directories of these seeds: {had_cluster}"
        )
    })
}

/// Detects two seeds that advertise the same address and so could not reach each other.
fn shared_address(responses: &[&pb::StatusResponse]) -> Option<String> {
    let mut brokers = BTreeMap::new();
    let mut identities = responses
        .iter()
        .filter_map(|response| response.answerer.as_ref());
    identities.find_map(|peer| {
        let (id, address) = (peer.broker_id, &peer.peer_address);
        let other = brokers.insert(address, id).filter(|other| *other != id)?;
        Some(format!(
            "brokers {other} and {id} both advertise the address {address}; give each its own listen.peer_advertise"
        ))
    })
}

fn status_request(me: &pb::PeerIdentity, seed: &str) -> pb::StatusRequest {
    pb::StatusRequest {
        asker: Some(me.clone()),
        seed: seed.to_owned(),
        damaged_broker_id: None,
    }
}

/// Polls all seeds concurrently and returns the responses in order. A seed known to be this broker
/// is handled locally, because NAT may keep a broker from reaching its own address.
async fn poll_seeds(
    node: &Identity,
    peers: &Peers,
    seeds: &[String],
    me: &pb::PeerIdentity,
) -> Vec<Option<pb::StatusResponse>> {
    let requests = seeds.iter().map(|seed| async move {
        if !node.is_own_seed(seed) {
            return peers.status(seed, status_request(me, seed)).await.ok();
        }
        Some(pb::StatusResponse {
            answerer: Some(node.identity()),
            has_lost_cluster: node.history().await == DirectoryHistory::Hidden,
            ..pb::StatusResponse::default()
        })
    });
    futures::future::join_all(requests).await
}

/// Diagnoses why seeds are not responding, or cannot be peers.
async fn seed_errors(
    node: &Identity,
    peers: &Peers,
    seeds: &[String],
    me: &pb::PeerIdentity,
) -> Vec<String> {
    let others = seeds.iter().filter(|seed| !node.is_own_seed(seed));
    let requests = others.map(|seed| peers.status(seed, status_request(me, seed)));
    let responses = futures::future::join_all(requests).await;
    let errors = responses.into_iter().filter_map(|response| match response {
        Ok(response) => check_release(&response.answerer?).err(),
        Err(error) => Some(error),
    });
    errors.map(|error| error.message).collect()
}

fn directory_of(identity: &pb::PeerIdentity) -> Option<Uuid> {
    Uuid::from_slice(&identity.directory_id).ok()
}

/// Trusts a broker that is not in the metadata yet.
fn trust_responder(node: &Identity, response: &pb::StatusResponse) {
    if let Some(identity) = &response.answerer {
        node.trust(identity);
    }
}

fn connect(peers: &Peers, responses: &[&pb::StatusResponse]) {
    peers.set_known(addresses(responses.iter().copied()));
}

/// The addresses of the brokers that responded.
pub fn addresses<'a>(
    responses: impl IntoIterator<Item = &'a pb::StatusResponse>,
) -> BTreeMap<i32, PeerInfo> {
    let responses = responses.into_iter();
    let identities = responses.filter_map(|response| response.answerer.as_ref());
    identities
        .map(|identity| {
            let info = PeerInfo {
                address: identity.peer_address.clone(),
                rack: identity.rack.clone(),
            };
            (identity.broker_id, info)
        })
        .collect()
}

/// Whether a rejection is permanent.
pub fn is_permanent(error: &ApiError) -> bool {
    matches!(
        error.reason,
        Some(
            Reason::BrokerIdInUse
                | Reason::UnsupportedVersion
                | Reason::InvalidArgument
                | Reason::DirectoryGivenUp
                | Reason::DuplicateBroker
        )
    )
}

/// Checks with the seeds that respond in time that this directory belongs to their cluster and that
/// no broker runs from a copy of it.
///
/// # Errors
/// All responding seeds belong to another cluster, or they keep reporting another broker with this
/// directory.
pub async fn check_seeds(node: &Identity, peers: &Peers, seeds: &[String]) -> Result<(), Error> {
    let me = node.identity();
    let until = Instant::now() + DUPLICATE_GRACE;
    loop {
        let responses = poll_seeds_briefly(&me, peers, seeds).await;
        check_responses(&me, &responses)?;
        let mut known = responses.iter().flatten();
        if !known.any(|(_, response)| response.asker_runs) {
            return Ok(());
        }
        if Instant::now() > until {
            let reason = format!(
                "broker {} is already running from this data directory or a copy of it",
                me.broker_id
            );
            let error = ApiError::new(Reason::DuplicateBroker, reason);
            return Err(Error::NotLetIn(Box::new(error)));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Polls each seed until it reports this broker's cluster, and fails while one reports another. Brokers
/// that could not reach each other at startup would otherwise stay separate clusters unnoticed.
pub async fn confirm_seeds(node: Arc<Identity>, peers: Peers, mut seeds: Vec<String>, task: Task) {
    seeds.retain(|seed| !node.is_own_seed(seed));
    loop {
        let me = node.identity();
        let responses = poll_seeds_briefly(&me, &peers, &seeds).await;
        let responses = responses.into_iter().flatten();
        let (ours, theirs): (Vec<_>, Vec<_>) = responses
            .map(|(seed, response)| (seed.to_owned(), response.founded))
            .filter(|(_, cluster)| !cluster.is_empty())
            .partition(|(_, cluster)| *cluster == me.cluster_id);
        task.report(theirs.first().map(|(seed, cluster)| {
            format!(
                "the seed {seed} belongs to cluster {cluster}, but this broker to cluster {}; clusters cannot be merged, so correct cluster.seeds, or copy the records with `timberline mirror` and give one broker an empty data directory",
                me.cluster_id
            )
        }));
        seeds.retain(|seed| ours.iter().all(|(confirmed, _)| confirmed != seed));
        if seeds.is_empty() {
            return;
        }
        tokio::time::sleep(CONFIRM_INTERVAL).await;
    }
}

/// Polls the seeds with a short timeout.
async fn poll_seeds_briefly<'a>(
    me: &pb::PeerIdentity,
    peers: &Peers,
    seeds: &'a [String],
) -> Vec<SeedResponse<'a>> {
    let requests = seeds.iter().map(|seed| {
        let request = status_request(me, seed);
        async move {
            let response = tokio::time::timeout(CHECK_TIMEOUT, peers.status(seed, request)).await;
            Some((seed.as_str(), response.ok()?.ok()?))
        }
    });
    futures::future::join_all(requests).await
}

fn check_responses(me: &pb::PeerIdentity, responses: &[SeedResponse<'_>]) -> Result<(), Error> {
    let ours = |response: &pb::StatusResponse| response.founded == me.cluster_id;
    let mut known = responses.iter().flatten();
    if known.any(|(_, response)| response.given_up && ours(response)) {
        return Err(Error::NotLetIn(Box::new(directory_abandoned(me.broker_id))));
    }
    let others = responses.iter().flatten().filter(|(_, response)| {
        let responder = response.answerer.as_ref();
        !response.founded.is_empty()
            && responder.is_some_and(|other| other.directory_id != me.directory_id)
    });
    let (ours, theirs): (Vec<_>, Vec<_>) =
        others.partition(|(_, response)| response.founded == me.cluster_id);
    match theirs.first() {
        Some((seed, response)) if ours.is_empty() => {
            let reason = format!(
                "the data directory belongs to cluster {}, the seed {seed} to cluster {}",
                me.cluster_id, response.founded
            );
            let error = ApiError::new(Reason::WrongCluster, reason);
            Err(Error::NotLetIn(Box::new(error)))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status_response(id: i32, rack: &str, seeds: &[&str]) -> pb::StatusResponse {
        pb::StatusResponse {
            answerer: Some(pb::PeerIdentity {
                broker_id: id,
                rack: rack.to_owned(),
                directory_id: Uuid::from_u128(id as u128).as_bytes().to_vec().into(),
                seeds: seeds.iter().map(|seed| (*seed).to_owned()).collect(),
                ..pb::PeerIdentity::default()
            }),
            ..pb::StatusResponse::default()
        }
    }

    fn agreed(responses: &[pb::StatusResponse], me: usize) -> Result<Option<ConfigEntry>, Error> {
        let me = responses[me].answerer.clone().unwrap();
        initial_membership(&responses.iter().collect::<Vec<_>>(), &me)
    }

    #[test]
    fn initial_brokers_write_the_same_entry() {
        let seeds = ["a:1", "b:1", "c:1"];
        let responses = [3, 1, 2].map(|id| status_response(id, &format!("r{id}"), &seeds));
        let entries: Vec<_> = (0..3).map(|me| agreed(&responses, me).unwrap()).collect();
        assert!(entries[0].is_some());
        assert_eq!(entries[0], entries[1]);
        assert_eq!(entries[0], entries[2]);
        let entry = entries[0].as_ref().unwrap();
        assert_eq!(entry.result.voters.len(), 3);
        assert_eq!(cluster_id(entry), cluster_id(entries[1].as_ref().unwrap()));
    }

    #[test]
    fn seeds_that_disagree_do_not_bootstrap() {
        let peer = status_response(1, "a", &["a:1", "b:1"]);
        let two = status_response(2, "b", &["a:1"]);
        assert!(agreed(&[peer, two], 0).is_err());
        let mut twin = status_response(1, "b", &["a:1"]);
        if let Some(identity) = &mut twin.answerer {
            identity.directory_id = Uuid::from_u128(77).as_bytes().to_vec().into();
        }
        assert!(agreed(&[status_response(1, "a", &["a:1"]), twin], 0).is_err());
    }

    #[test]
    fn a_directory_that_had_a_cluster_blocks_bootstrap() {
        let seeds = ["a:1", "b:1", "c:1"].map(str::to_owned);
        let mut responses =
            [1, 2, 3].map(|id| Some(status_response(id, "a", &["a:1", "b:1", "c:1"])));
        assert_eq!(bootstrap_blocker(&responses, &seeds), None);
        let had_cluster = |response: &mut Option<pb::StatusResponse>| {
            response.as_mut().unwrap().has_lost_cluster = true;
        };
        had_cluster(&mut responses[1]);
        let reason = bootstrap_blocker(&responses, &seeds).unwrap();
        assert!(reason.ends_with(": b:1"), "{reason}");
        // Together, these seeds are the brokers that originally bootstrapped the cluster.
        responses.iter_mut().for_each(had_cluster);
        assert_eq!(bootstrap_blocker(&responses, &seeds), None);
        responses[0] = None;
        let reason = bootstrap_blocker(&responses, &seeds).unwrap();
        assert!(reason.ends_with(": a:1"), "{reason}");
    }

    #[test]
    fn seeds_with_the_same_address_do_not_bootstrap() {
        let at = |id, address: &str| {
            let mut response = status_response(id, "a", &[]);
            address.clone_into(&mut response.answerer.as_mut().unwrap().peer_address);
            response
        };
        let (peer, two, three) = (at(1, "a:1"), at(2, "b:1"), at(3, "a:1"));
        // Several seed addresses may refer to the same broker.
        assert_eq!(shared_address(&[&peer, &two, &peer]), None);
        let reason = shared_address(&[&peer, &two, &three]).unwrap();
        assert!(
            reason.starts_with("brokers 1 and 3 both advertise the address a:1"),
            "{reason}"
        );
    }

    #[test]
    fn no_rack_has_a_voter_majority_given_enough_racks() {
        let racks = ["a", "a", "a", "b", "c"];
        let seeds = ["x:1"];
        let responses: Vec<_> = (0..5)
            .map(|n| status_response(n + 1, racks[n as usize], &seeds))
            .collect();
        let entry = agreed(&responses[..4], 0).unwrap().unwrap();
        let in_a = entry.result.voters.iter().filter(|m| m.broker <= 3);
        assert_eq!(in_a.count(), 2, "two racks: one has two of three");
        let three = [&responses[0], &responses[1], &responses[3], &responses[4]].map(Clone::clone);
        let entry = agreed(&three, 0).unwrap().unwrap();
        let mut brokers: Vec<_> = entry.result.voters.iter().map(|m| m.broker).collect();
        brokers.sort_unstable();
        assert_eq!(brokers, [1, 4, 5]);
    }
}
