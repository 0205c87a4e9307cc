//! Sends requests from any broker to the controller, which makes all metadata changes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use timberline_base::api_errors::prefer_storage_error;
use timberline_base::clock::Clock;
use timberline_base::lifecycle::Lifecycle;
use timberline_peer::calls::{self, Payload, PeerCall};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_proto::v1::{InitProducerRequest, InitProducerResponse};
use timberline_replication::leadership::Topology;
use timberline_replication::metadata::frontend::Frontend;
use timberline_replication::partition::METADATA;
use timberline_state::metadata::plan::{self, Registration};
use timberline_state::metadata::table::{Boot, FEATURE_LEVEL_MIN, settings_from};
use timberline_storage::Store;
use uuid::Uuid;

use crate::rollback::BootCheck;

fn registration(identity: &pb::PeerIdentity) -> Option<Registration> {
    let highest = identity.feature_level_max.max(FEATURE_LEVEL_MIN);
    Some(Registration {
        id: identity.broker_id,
        rack: identity.rack.clone(),
        directory: Uuid::from_slice(&identity.directory_id).ok()?,
        grpc: identity.grpc_address.clone(),
        peer: identity.peer_address.clone(),
        http: identity.http_address.clone(),
        version: identity.version.clone(),
        features: (
            identity.feature_level_min.clamp(FEATURE_LEVEL_MIN, highest),
            highest,
        ),
        boot: (identity.boot > 0).then_some(Boot {
            number: identity.boot,
            id: identity.boot_id,
        }),
        kafka: identity.kafka.clone().map(Into::into),
        settings: settings_from(&identity.settings),
    })
}

/// Whether the broker's registration in the local metadata is up to date.
pub fn is_registered(metadata: &Frontend, identity: &pb::PeerIdentity) -> bool {
    registration(identity).is_some_and(|entry| entry.is_known(&metadata.table()))
}

/// Registers a broker. Runs on the controller.
///
/// # Errors
/// Planning or committing the change failed.
pub async fn register(
    metadata: &Arc<Frontend>,
    topology: &Topology,
    identity: &pb::PeerIdentity,
) -> Result<(), ApiError> {
    let registration = registration(identity)
        .ok_or_else(|| ApiError::invalid("directory_id", "a directory ID must be 16 bytes long"))?;
    if registration.is_known(&metadata.table()) {
        return Ok(());
    }
    // A broker whose earlier data directory was restored may already be connected using that
    // directory.
    let peers = topology.peers();
    let runs_on = peers.and_then(|peers| peers.directory_of(registration.id));
    let lives = topology.live_brokers().contains(&registration.id)
        && runs_on != Some(registration.directory);
    let change = metadata.change("", |table| {
        plan::register_broker(table, &registration, lives)
    });
    change.await.map(drop)
}

/// How long the creation of a topic waits for the first leaders of its partitions.
const LEADERS_WAIT: Duration = Duration::from_secs(2);

/// How long a broker remains ready without a known controller.
const CONTROLLER_GRACE: Duration = Duration::from_secs(5);

/// This broker's access to the controller, which may be the broker itself.
pub struct Controller {
    pub metadata: Arc<Frontend>,
    pub topology: Arc<Topology>,
    pub store: Store,
    pub clock: Arc<Clock>,
    pub lifecycle: Arc<Lifecycle>,
    /// Runs whenever the metadata is confirmed to be current.
    pub boot: BootCheck,
    /// The time of the last attempt to raise the feature level for groups.
    pub level_attempted_at: tokio::sync::Mutex<Option<tokio::time::Instant>>,
}

impl Controller {
    /// Waits, up to a timeout, until this broker knows a leader for every partition of a topic.
    pub async fn wait_for_leaders(&self, topic: Uuid) {
        let mut changes = self.topology.changes();
        let all = changes.wait_for(|_| {
            let table = self.metadata.table();
            let known = table.topic(topic);
            known.is_none_or(|topic| {
                let mut numbers = topic.numbered();
                numbers.all(|(number, _)| self.topology.leader_of(topic.id, number).is_some())
            })
        });
        let _ = tokio::time::timeout(LEADERS_WAIT, all).await;
    }

    /// Returns a message if this broker has been without a controller for longer than an election
    /// takes.
    pub fn missing_controller(&self) -> Option<String> {
        let missed = self.topology.without_controller_for();
        let missed = missed.filter(|span| *span >= CONTROLLER_GRACE)?;
        Some(format!(
            "no controller is known for {} s: the metadata group has no majority, or this broker cannot reach it",
            missed.as_secs()
        ))
    }

    /// Runs `local` if this broker is the controller, and otherwise sends it the request.
    pub async fn call<Q: Message, R: Payload, F: Future<Output = Result<R, ApiError>>>(
        &self,
        call: &PeerCall<Q, R>,
        request: Q,
        local: impl FnOnce(Q) -> F,
    ) -> Result<R, ApiError> {
        match self.metadata.is_controller() {
            true => local(request).await,
            false => R::from_bytes(self.forward(call.request(&request)).await?),
        }
    }

    /// Allocates a producer ID for the broker's own use.
    ///
    /// # Errors
    /// See [`Controller::forward`].
    pub async fn allocate_producer_id(&self) -> Result<i64, ApiError> {
        let allocate = |_| async {
            Ok(InitProducerResponse {
                producer_id: self.metadata.next_producer_id().await?,
                ..InitProducerResponse::default()
            })
        };
        let response = self.call(
            &calls::INIT_PRODUCER,
            InitProducerRequest::default(),
            allocate,
        );
        Ok(response.await?.producer_id)
    }

    /// Sends a request to the controller and waits until the local metadata reflects it.
    ///
    /// # Errors
    /// `NO_LEADER` if no controller is known, `STORAGE_POISONED` if failed storage prevents an
    /// election, or the request's error.
    pub async fn forward(&self, request: pb::ForwardRequest) -> Result<Bytes, ApiError> {
        let (topic, number) = METADATA;
        let leadership = self.topology.metadata_leadership();
        let controller = self.topology.controller();
        let controller = controller.filter(|broker| *broker != self.topology.me());
        let peers = self.topology.peers();
        let controller =
            controller.filter(|id| peers.and_then(|p| p.state(*id)).is_some_and(|s| s.priority));
        let (Some(controller), Some(peers)) = (controller, peers) else {
            let error = self.topology.not_leader(topic, number, Some(leadership));
            return Err(prefer_storage_error(&self.store, error));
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
        let mut changes = self.topology.changes();
        let is_lost = |_: &u64| {
            let known = self.topology.controller();
            known.is_some_and(|known| known != controller)
                || !self.topology.connected_brokers().contains(&controller)
        };
        // The sender lives as long as the broker.
        let _ = changes.wait_for(is_lost).await;
    }

    /// Registers a broker, forwarding the request if another broker is the controller.
    ///
    /// # Errors
    /// Any registration error.
    pub async fn register_anywhere(&self, identity: &pb::PeerIdentity) -> Result<(), ApiError> {
        self.call(&calls::REGISTER, identity.clone(), |_| {
            register(&self.metadata, &self.topology, identity)
        })
        .await
    }
}
