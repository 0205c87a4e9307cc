//! Keeps this broker registered, and stops it once it was removed or replaced. `state` decides, and
//! this module performs the requests.

mod state;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use timberline_peer::calls::{self, Text};
use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_replication::leadership::Topology;
use timberline_replication::terms::RESPONSE_TIMEOUT;

use self::state::{Action, Event, Observation, REMOVED, REPLACED, RegistrationStatus, State};
use super::controller::{Controller, is_registered};
use super::identity::Identity;

/// Timeout for registering this broker through another broker.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for peers to report this broker's registration status.
const REGISTRATION_STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// This broker's membership in the cluster.
pub(super) struct Membership(State);

impl Membership {
    pub(super) fn new(identity: &Identity) -> Membership {
        Membership(State::new(identity.was_registered()))
    }

    /// Advances the state machine until it has nothing more to do. The next pass retries failures.
    pub(super) async fn advance(&mut self, controller: &Controller, identity: &Identity) {
        let me = identity.identity();
        let may_register = controller.boot.is_verified() || !identity.reports_boot();
        let should_register = may_register && !is_registered(&controller.metadata, &me);
        let feature_level = controller.metadata.table().feature_level();
        let mut event = Event::Observed(Observation {
            feature_level,
            is_listed: controller.topology.brokers().contains_key(&me.broker_id),
            is_admitted: controller.metadata.is_admitted(),
            has_own_directory: controller
                .metadata
                .table()
                .has_directory(me.broker_id, controller.store.directory_id()),
            is_disputed: identity.is_replaced(),
            should_register,
        });
        while let Some(action) = self.0.step(event, Instant::now()) {
            event = match action {
                Action::Register => return register_self(controller, &me).await,
                Action::EndDispute => return identity.set_replaced(false),
                Action::Stop(reason) => return controller.lifecycle.fail(&reason),
                Action::QueryStatus => {
                    Event::Status(registration_status(&controller.topology, &me).await)
                }
                Action::Rejoin => {
                    match rejoin(&controller.topology, &identity.without_boot()).await {
                        Some(result) => Event::Rejoined(result),
                        None => return,
                    }
                }
            };
        }
    }
}

/// Whether this broker, which was registered, has been removed. If it was absent, only its peers know.
pub async fn is_removed(controller: &Controller, identity: &Identity) -> bool {
    let me = identity.identity();
    let is_listed = controller
        .metadata
        .table()
        .brokers()
        .contains_key(&me.broker_id);
    !is_listed
        || identity.is_replaced()
            && matches!(
                registration_status(&controller.topology, &me).await,
                RegistrationStatus::Removed(_)
            )
}

/// Registers through any known broker or seed. The local metadata may list no brokers yet.
async fn rejoin(topology: &Topology, me: &pb::PeerIdentity) -> Option<Result<(), ApiError>> {
    let brokers = topology.brokers();
    let known = brokers.values().map(|broker| &broker.peer);
    let others: BTreeSet<&String> = known.chain(&me.seeds).collect();
    let others = others.into_iter().filter(|peer| **peer != me.peer_address);
    let result = join_anywhere(topology, me, others).await;
    tracing::debug!(?result, "tried to rejoin the cluster");
    result
}

/// Updates this broker's registration. The next pass retries after a failure.
async fn register_self(controller: &Controller, me: &pb::PeerIdentity) {
    if let Err(error) = controller.register_anywhere(me).await {
        tracing::debug!(%error, "this broker's registration is not up to date yet");
    }
}

/// Tries to register through each broker until one succeeds. Otherwise returns the last error, or
/// `None` if no broker responded.
async fn join_anywhere(
    topology: &Topology,
    me: &pb::PeerIdentity,
    others: impl Iterator<Item = &String>,
) -> Option<Result<(), ApiError>> {
    let peers = topology.peers()?;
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

/// Requests this data directory's status from all peers. Uses the first response that is based on
/// metadata known to be current.
async fn registration_status(topology: &Topology, me: &pb::PeerIdentity) -> RegistrationStatus {
    let Some(peers) = topology.peers() else {
        return RegistrationStatus::Registered;
    };
    let brokers = topology.brokers();
    let others = brokers.keys().filter(|broker| **broker != me.broker_id);

    let requests: Vec<_> = others
        .map(|broker| {
            Box::pin(peers.call(*broker, &calls::REGISTERED, me, REGISTRATION_STATUS_TIMEOUT))
        })
        .collect();
    let result = match requests.is_empty() {
        true => return RegistrationStatus::Unavailable,
        false => futures::future::select_ok(requests).await,
    };
    let rejection = match result {
        Ok((Text(rejection), _)) => rejection,
        Err(_) => return RegistrationStatus::Unconfirmed,
    };
    match rejection.as_str() {
        "" => RegistrationStatus::Registered,
        REMOVED => RegistrationStatus::Removed(rejection),
        _ => RegistrationStatus::Replaced(rejection),
    }
}

/// Handles [`calls::REGISTERED`] after verifying that the local metadata is current. Returns the reason
/// for rejection, or an empty string.
///
/// # Errors
/// `NO_LEADER`: the metadata cannot be verified now.
pub async fn handle_registered(
    controller: &Controller,
    requester: &pb::PeerIdentity,
) -> Result<Text, ApiError> {
    controller.confirm(RESPONSE_TIMEOUT).await?;
    let table = controller.metadata.table();
    let rejection = match table.brokers().get(&requester.broker_id) {
        Some(known) if known.directory.as_bytes()[..] == requester.directory_id[..] => "",
        Some(_) => REPLACED,
        None => REMOVED,
    };
    Ok(Text(rejection.to_owned()))
}
