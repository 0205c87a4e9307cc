//! Sends requests from any broker to the controller, which makes all metadata changes.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_state::metadata::plan::{self, PERSISTED_GENERATIONS_LEVEL, Registration};
use timberline_state::metadata::table::{Boot, FEATURE_LEVEL_MAX, FEATURE_LEVEL_MIN};
use uuid::Uuid;

use crate::core::Core;
use crate::partition::METADATA;
use crate::peer::{KAFKA_VERSION, internal_request};

/// The feature levels that this version supports.
const FEATURES: (u32, u32) = (FEATURE_LEVEL_MIN, FEATURE_LEVEL_MAX);
/// The feature levels assumed for a broker that is newer than the first release but does not report
/// its levels.
const FEATURES_UNREPORTED: (u32, u32) = (FEATURE_LEVEL_MIN, PERSISTED_GENERATIONS_LEVEL);

/// Internal RPC that registers a broker in the metadata.
pub(crate) const REGISTER: &str = "internal.Register";

/// The feature levels that a broker supports. Older brokers do not report them; the first release
/// is recognized by its protocol version.
fn features_of(core: &Core, identity: &pb::PeerIdentity) -> (u32, u32) {
    if identity.feature_level_max > 0 {
        let high = identity.feature_level_max;
        return (identity.feature_level_min.clamp(1, high), high);
    }
    let id = identity.broker_id;
    let spoken = core.cluster.peers().and_then(|peers| peers.version_of(id));
    let is_of_first_release = match spoken {
        Some(version) => version < KAFKA_VERSION,
        // The first release does not report a boot number either.
        None => identity.boot == 0,
    };
    match is_of_first_release {
        true => (FEATURE_LEVEL_MIN, FEATURE_LEVEL_MIN),
        false => FEATURES_UNREPORTED,
    }
}

fn registration(identity: &pb::PeerIdentity, features: (u32, u32)) -> Option<Registration> {
    Some(Registration {
        id: identity.broker_id,
        rack: identity.rack.clone(),
        directory: Uuid::from_slice(&identity.directory_id).ok()?,
        grpc: identity.grpc_address.clone(),
        peer: identity.peer_address.clone(),
        http: identity.http_address.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        features,
        boot: (identity.boot > 0).then_some(Boot {
            number: identity.boot,
            id: identity.boot_id,
        }),
        kafka: identity.kafka.clone().map(Into::into),
    })
}

/// Whether the broker's registration in the local metadata is up to date.
pub(crate) fn is_registered(core: &Core, identity: &pb::PeerIdentity) -> bool {
    registration(identity, FEATURES).is_some_and(|entry| entry.is_known(&core.metadata.table()))
}

/// Registers a broker. Runs on the controller.
///
/// # Errors
/// Planning or committing the change failed.
pub(crate) async fn register(
    core: &Arc<Core>,
    identity: &pb::PeerIdentity,
) -> Result<(), ApiError> {
    let registration = registration(identity, features_of(core, identity))
        .ok_or_else(|| ApiError::invalid("directory_id", "a directory ID must be 16 bytes long"))?;
    if registration.is_known(&core.metadata.table()) {
        return Ok(());
    }
    // A broker whose earlier data directory was restored may already be connected using that
    // directory.
    let peers = core.cluster.peers();
    let runs_on = peers.and_then(|peers| peers.directory_of(registration.id));
    let lives = core.cluster.live_brokers().contains(&registration.id)
        && runs_on != Some(registration.directory);
    let change = core.metadata.change("", |table| {
        plan::register_broker(table, &registration, lives)
    });
    change.await.map(drop)
}

impl Core {
    /// Sends a request to the controller and waits until the local metadata reflects it.
    ///
    /// # Errors
    /// `NO_LEADER` if no controller is known, `STORAGE_POISONED` if failed storage prevents an
    /// election, or the request's error.
    pub(crate) async fn to_controller(
        &self,
        method: &str,
        payload: Bytes,
    ) -> Result<Bytes, ApiError> {
        self.forward_to_controller(internal_request(method, payload))
            .await
    }

    /// Like [`Core::to_controller`], for a forwarded request.
    ///
    /// # Errors
    /// See [`Core::to_controller`].
    pub(crate) async fn forward_to_controller(
        &self,
        request: pb::ForwardRequest,
    ) -> Result<Bytes, ApiError> {
        let (topic, number) = METADATA;
        let leadership = self.cluster.metadata_leadership();
        let controller = self.cluster.controller();
        let controller = controller.filter(|broker| *broker != self.cluster.me());
        let peers = self.cluster.peers();
        let controller =
            controller.filter(|id| peers.and_then(|p| p.state(*id)).is_some_and(|s| s.priority));
        let (Some(controller), Some(peers)) = (controller, peers) else {
            let error = self.cluster.not_leader(topic, number, Some(leadership));
            return Err(self.prefer_storage_error(error));
        };
        let (payload, revision) = tokio::select! {
            response = peers.request(controller, request) => response?,
            () = self.controller_lost(controller) => {
                let message = format!("broker {controller} is no longer the controller; whether it made the change is unknown");
                return Err(ApiError::new(Reason::PeerUnreachable, message));
            }
        };
        self.metadata.wait_for_revision(revision).await;
        Ok(payload)
    }

    /// Completes when the controller changes or disconnects. A hung controller would never respond.
    async fn controller_lost(&self, controller: i32) {
        let mut changes = self.cluster.changes();
        let is_lost = |_: &u64| {
            let known = self.cluster.controller();
            known.is_some_and(|known| known != controller)
                || !self.cluster.connected_brokers().contains(&controller)
        };
        // The sender lives as long as the broker.
        let _ = changes.wait_for(is_lost).await;
    }

    /// Registers a broker, forwarding the request if another broker is the controller.
    ///
    /// # Errors
    /// Any registration error.
    pub(crate) async fn register_anywhere(
        self: &Arc<Self>,
        identity: &pb::PeerIdentity,
    ) -> Result<(), ApiError> {
        if self.metadata.is_controller() {
            return register(self, identity).await;
        }
        self.to_controller(REGISTER, identity.encode_to_vec().into())
            .await
            .map(drop)
    }
}
