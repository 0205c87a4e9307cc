//! Calls about the store, and about a partition's objects, which its leader handles.

use std::time::Duration;

use timberline_archive::tiering::{self, identity};
use timberline_base::api_errors::from_tier;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1;
use timberline_replication::tier::has_evicted;
use tokio::sync::oneshot;

use super::backup;
use crate::session::forward::leader_in;
use crate::session::{Call, Operation, Session};

/// Timeout for the leader's response. One call may download a whole segment.
const FORWARD_TIMEOUT: Duration = Duration::from_mins(2);

/// Forwards a call that failed because another broker leads its partition.
async fn forward<C: Call>(
    session: &Session,
    request: &C,
    error: ApiError,
) -> Result<C::Response, ApiError> {
    match leader_in(&error).filter(|_| !session.is_from_peer()) {
        Some(leader) => {
            (session.forward_to_leader((leader, &error), request, FORWARD_TIMEOUT)).await
        }
        None => Err(error),
    }
}

pub(super) async fn verify(
    session: &Session,
    request: v1::VerifyTierRequest,
) -> Result<v1::VerifyTierResponse, ApiError> {
    session.confirm_metadata().await?;
    let (replicas, topic) = (
        &session.node.replicas,
        session.topic(Operation::Read, request.topic.as_ref())?,
    );
    let partition = match replicas.readable(&topic, request.partition) {
        Ok(partition) => partition,
        Err(error) => return forward(session, &request, error).await,
    };
    partition.authoritative_ends()?;
    if !partition.log.tier().pointer.has_objects() {
        return Ok(v1::VerifyTierResponse::default());
    }
    let remote = replicas
        .tier
        .remote(&partition)
        .map_err(|error| from_tier(&error))?;
    let verified = remote.verify(request.offset, request.deep).await;
    let verified = verified.map_err(|error| from_tier(&error))?;
    // The leader may replace these objects, but the restore points still need them.
    let suspects = verified.damage.iter();
    let suspects = suspects
        .map(|at| backup::suspect((partition.objects_id, request.partition.unsigned_abs()), at));
    backup::report(session, suspects.collect()).await;
    let damage = verified.damage.into_iter().map(|damage| v1::TierDamage {
        from: damage.offsets.start,
        to: damage.offsets.end,
        what: damage.what,
        manifest: damage.is_manifest,
    });
    Ok(v1::VerifyTierResponse {
        segments: verified.segments as i64,
        bytes: verified.bytes as i64,
        damage: damage.collect(),
        next_offset: verified.next_offset,
    })
}

pub(super) async fn skip_lost(
    session: &Session,
    request: v1::SkipLostRecordsRequest,
) -> Result<v1::SkipLostRecordsResponse, ApiError> {
    session.confirm_metadata().await?;
    let replicas = &session.node.replicas;
    let topic = session.topic(Operation::Delete, request.topic.as_ref())?;
    replicas.check_store_level("skipping lost records")?;
    if request.from < 0 || request.to <= request.from {
        return Err(ApiError::invalid("to", "expected 0 <= from < to"));
    }
    let partition = match replicas.led_partition(&topic, request.partition) {
        Ok(partition) => partition,
        Err(error) => return forward(session, &request, error).await,
    };
    if !has_evicted(&partition) {
        return Ok(v1::SkipLostRecordsResponse::default());
    }
    replicas.tier.bucket().map_err(|error| from_tier(&error))?;
    let (reply, outcome) = oneshot::channel();
    (replicas.tier.skips.lock()).insert(partition.replica, (request.from..request.to, reply));
    replicas.tier.wake.notify_one();
    let Ok(Ok(skipped)) = tokio::time::timeout(FORWARD_TIMEOUT, outcome).await else {
        let message =
            "the leader has changed or is busy; whether it skipped the records is unknown";
        return Err(ApiError::new(Reason::TierUnavailable, message));
    };
    let skipped = skipped?.into_iter().map(|offsets| {
        tracing::warn!(topic = %topic.name, partition = request.partition, ?offsets, "skipped lost records");
        v1::TierDamage {
            from: offsets.start,
            to: offsets.end,
            ..v1::TierDamage::default()
        }
    });
    Ok(v1::SkipLostRecordsResponse {
        skipped: skipped.collect(),
    })
}

pub(super) async fn adopt_store(
    session: &Session,
    request: v1::AdoptStoreRequest,
) -> Result<v1::AdoptStoreResponse, ApiError> {
    Box::pin(identity::adopt(&session.node.backup, request)).await
}

pub(super) async fn verify_store(
    session: &Session,
    _: v1::VerifyStoreRequest,
) -> Result<v1::VerifyStoreResponse, ApiError> {
    session.confirm_metadata().await?;
    let node = &session.node;
    Ok(Box::pin(tiering::verify::verify(&node.replicas, &node.cluster_id)).await)
}
