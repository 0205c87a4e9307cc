//! Lists the cluster events that this broker has observed.

use timberline_base::events::{EVENTS_MAX, Election, Event, Kind, Reason};
use timberline_proto::error::ApiError;
use timberline_proto::v1::{self, event::Kind as PeerCertificate};
use timberline_state::metadata::table::id_bytes;

use super::operations;
use crate::session::Session;

pub(super) async fn list(
    session: &Session,
    request: v1::ListEventsRequest,
) -> Result<v1::ListEventsResponse, ApiError> {
    let node = &session.node;
    let max = match usize::try_from(request.max) {
        Ok(0) => EVENTS_MAX,
        Ok(max) => max.min(EVENTS_MAX),
        Err(_) => return Err(ApiError::invalid("max", "max is negative")),
    };
    let start_id = format!(
        "{}-{}",
        node.replicas.store.directory_id(),
        node.replicas.store.boot()
    );
    let after = match request.start_id == start_id {
        true => request.after_seq,
        false => 0,
    };
    let since = node.topology.events().since(after);
    Ok(v1::ListEventsResponse {
        broker_id: node.topology.me(),
        start_id,
        events: since.events.into_iter().take(max).map(event).collect(),
        oldest_seq: since.oldest,
    })
}

fn event(event: Event) -> v1::Event {
    v1::Event {
        seq: event.seq,
        at_ms: event.at_ms,
        kind: Some(kind(event.kind)),
    }
}

fn kind(kind: Kind) -> PeerCertificate {
    use v1::BrokerEventKind as Broker;
    let of_broker = |broker_id: i32, kind: Broker| {
        let kind = kind.into();
        PeerCertificate::Broker(v1::BrokerEvent { broker_id, kind })
    };
    match kind {
        Kind::LeaderElected {
            topic,
            partition,
            election,
        } => elected(topic, partition, &election),
        Kind::MetadataLeaderElected { election } => elected(String::new(), 0, &election),
        Kind::BrokerDown { broker } => of_broker(broker, Broker::Down),
        Kind::BrokerUp { broker } => of_broker(broker, Broker::Up),
        Kind::Draining { broker } => of_broker(broker, Broker::Draining),
        Kind::Decommissioning { broker } => of_broker(broker, Broker::Decommissioning),
        Kind::Active { broker } => of_broker(broker, Broker::Active),
        Kind::Removed { broker } => of_broker(broker, Broker::Removed),
        Kind::Operation {
            id,
            operation_kind: detail,
            broker,
            partition,
            ended,
        } => PeerCertificate::Operation(v1::OperationEvent {
            operation_id: id.to_string(),
            kind: operations::kind(detail).into(),
            state: operations::state(ended).into(),
            broker_id: broker,
            partition: partition.map(|(topic, partition)| v1::TopicPartition {
                topic_id: id_bytes(topic),
                partition,
            }),
        }),
    }
}

fn elected(topic: String, partition: i32, election: &Election) -> PeerCertificate {
    let reason = match election.reason {
        Reason::Startup => v1::ElectionReason::Startup,
        Reason::Timeout => v1::ElectionReason::Timeout,
        Reason::ConnectionLost => v1::ElectionReason::ConnectionLost,
        Reason::Transfer => v1::ElectionReason::Transfer,
    };
    PeerCertificate::LeaderElected(v1::LeaderElectedEvent {
        topic,
        partition,
        leader_id: election.leader,
        previous_id: election.previous,
        term: election.term,
        reason: reason.into(),
        unavailable_ms: election.unavailable.map(|span| span.as_secs_f64() * 1e3),
    })
}
