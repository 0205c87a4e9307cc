//! Loads a share partition from its coordinator, and chooses where a new one starts.

use std::sync::Arc;
use std::time::Duration;

use timberline_base::api_errors::{end_unknown, from_tier};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, queue_command::Kind};
use timberline_state::metadata::table::id_bytes;
use timberline_state::queues::delivery::Delivery;
use timberline_state::queues::settings::{QueueSettings, StartAt};

use super::partition::SharePartition;
use super::read::with_log;
use crate::coordinator::now;
use crate::queues::coordinators::{QueueCoordinators, command};

/// How long a load waits for current settings. Existing state is served without them.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) fn settings_of(share: &SharePartition) -> Arc<QueueSettings> {
    let table = share.host.controller.metadata.table();
    Arc::clone(&table.group_config(&share.group).settings)
}

/// Makes one attempt, and returns the state with its lease. Each attempt must have a new lease: a
/// delayed request would otherwise restart the sequence of a lease that has already written.
///
/// # Errors
/// `UNKNOWN_GROUP` if there is no state and no worker to start it. Other errors are temporary.
pub(super) async fn load(
    share: &SharePartition,
    coordinators: &QueueCoordinators,
) -> Result<(Delivery, u64), ApiError> {
    if !share.partition.leader_state().committed_in_term {
        return Err(end_unknown());
    }
    let mut request = pb::LoadDelivery {
        topic_id: id_bytes(share.topic.id),
        partition: share.partition.number,
        topic: share.topic.name.clone(),
        term: share.term,
        lease: rand::random::<u64>().max(1),
        ..pb::LoadDelivery::default()
    };
    let has_native_worker = share.inner.lock().has_native_worker();
    let call = |request: &pb::LoadDelivery| {
        coordinators.try_call(pb::QueueCommand {
            // A gRPC worker is no member, so its queue may have been deleted since it connected.
            create: has_native_worker == Some(true),
            ..command(&share.group, Kind::Load(request.clone()))
        })
    };
    let confirm = share.host.controller.confirm(CONFIRM_TIMEOUT);
    let (confirmed, reply) = tokio::join!(confirm, call(&request));
    let mut reply = reply?;
    if reply.header.is_none() && !reply.is_fenced {
        let Some(is_native) = has_native_worker else {
            return Err(ApiError::new(
                Reason::UnknownGroup,
                "the queue does not read this partition",
            ));
        };
        confirmed?;
        request.initial = Some(initial_offset(share, is_native).await?);
        reply = call(&request).await?;
    }
    let fenced = || {
        ApiError::new(
            Reason::NoLeader,
            "a newer leader has loaded the queue's state",
        )
    };
    let header = reply.header.take().ok_or_else(fenced)?;
    let mut pages = vec![reply.ranges];
    while reply.next_offset.is_some() {
        request.from_offset = reply.next_offset;
        reply = call(&request).await?;
        reply.header.ok_or_else(fenced)?;
        pages.push(reply.ranges);
    }
    let valid_end = valid_end(share, header.written_term).await?;
    let (settings, ranges) = (settings_of(share), pages.into_iter().flatten());
    let mut delivery = Delivery::load(settings, now(&share.host), &header, ranges, valid_end);
    // The queue has followed its topic's name to a restored topic, which never had the earlier offsets.
    if let Some(restored) = (share.partition.restored.as_ref()).filter(|_| header.written_term == 0)
    {
        delivery.skip(0..restored.log_start);
    }
    Ok((delivery, request.lease))
}

async fn initial_offset(
    share: &SharePartition,
    is_native: bool,
) -> Result<pb::InitialOffset, ApiError> {
    let (settings, ends) = (settings_of(share), share.partition.ends());
    let latest = if settings.read_committed {
        ends.stable
    } else {
        ends.high_watermark
    };
    let default = if is_native {
        StartAt::Earliest
    } else {
        StartAt::Latest
    };
    let offset = match settings.start.unwrap_or(default) {
        StartAt::Earliest => ends.log_start,
        StartAt::Latest => latest,
        StartAt::AgeMs(age_ms) => {
            let time_ms = now(&share.host).wall_ms.saturating_sub(age_ms).max(0);
            let found = with_log(share, move |log| {
                log.history()
                    .offset_for_time(time_ms)
                    .map_err(|error| from_tier(&error))
            });
            found
                .await?
                .map_or(latest, |(offset, _)| offset.min(latest))
        }
    };
    Ok(pb::InitialOffset {
        offset,
        log_start_offset: ends.log_start,
        topic_partitions: share.topic.partition_count() as i32,
    })
}

/// The offset up to which this log is the one that the leader of `term` saw. Stored state can reach
/// beyond it only after an unclean recovery, which reuses offsets.
async fn valid_end(share: &SharePartition, term: u64) -> Result<i64, ApiError> {
    if term == 0 || term >= share.term {
        return Ok(i64::MAX);
    }
    let end = end_of_term(share, term).await?;
    let restored = share.partition.restored.as_ref();
    let Some((restored, next_term)) = restored.and_then(|at| Some((at, at.restore_after(term)?)))
    else {
        return Ok(end);
    };
    // A restore appends the newest records again, in later terms. Only an earlier end of the term is
    // the source's own.
    match end < end_of_term(share, next_term - 1).await? {
        true => Ok(end.min(restored.end)),
        false => Ok(restored.end),
    }
}

async fn end_of_term(share: &SharePartition, term: u64) -> Result<i64, ApiError> {
    let end = with_log(share, move |log| {
        log.history()
            .end_of_term(term)
            .map_err(|error| from_tier(&error))
    });
    Ok(end.await?.map_or(i64::MAX, |(_, offset)| offset))
}
