//! Maps a replica's rejections to client errors.

use timberline_base::api_errors;
use timberline_consensus::ProposalRejection;
use timberline_proto::detail;
use timberline_proto::error::{ApiError, Reason};
use timberline_record::BatchHeader;
use timberline_replica::{Rejection, TransactionFault};
use timberline_state::metadata::role;
use timberline_storage::{Error as StorageError, SequenceCheck};

use crate::leadership::Topology;
use crate::partition::Partition;

pub(super) fn rejection_error(
    topology: &Topology,
    partition: &Partition,
    cause: Rejection,
) -> ApiError {
    let not_leader =
        |leadership| topology.not_leader(partition.topic, partition.number, leadership);
    match cause {
        Rejection::NotLeader(leadership) => not_leader(Some(leadership)),
        Rejection::Sequence(header, check) => sequence_error(&header, check),
        Rejection::Transaction(header, fault) => transaction_error(&header, fault),
        Rejection::Early {
            rejected_locally,
            remaining_wait,
        } => api_errors::earlier_batch_missing(rejected_locally, remaining_wait)
            .with_detail(detail::LEADER_ID, topology.me())
            .with_detail(detail::LEADER_EPOCH, partition.leader_state().term),
        Rejection::TooManyProducers => api_errors::too_many_producers(),
        Rejection::DiskFull(brokers) => api_errors::disks_full(&brokers),
        Rejection::ReadOnly => role::read_only(&topology.role.load()),
        Rejection::Loading => api_errors::loading(),
        Rejection::TimeUnknown => api_errors::time_unknown(),
        Rejection::RoomUnknown => api_errors::room_unknown(),
        Rejection::Record(error) => api_errors::from_record(&error),
        Rejection::Group(ProposalRejection::NotLeader { .. }) => {
            not_leader(Some(partition.leader_state()))
        }
        Rejection::Group(ProposalRejection::TransferringLeadership) => {
            api_errors::transferring_leadership()
        }
        // The disk is at fault, and the next leader will accept the batch. After a fatal error the
        // producer would resend later batches under a new epoch, duplicating them.
        Rejection::Group(ProposalRejection::Storage(error @ StorageError::Io { .. }))
            if !error.is_shortage() =>
        {
            api_errors::disk_failed(&error)
        }
        Rejection::Group(ProposalRejection::Storage(error)) => api_errors::from_storage(&error),
        Rejection::Group(ProposalRejection::Membership(cause)) => {
            ApiError::new(Reason::Overloaded, cause)
        }
        Rejection::Group(ProposalRejection::Stopped(cause)) | Rejection::Poisoned(cause) => {
            ApiError::new(Reason::StoragePoisoned, cause)
        }
        Rejection::OutOfRange {
            target,
            log_start,
            high_watermark,
        } => ApiError::new(
            Reason::OffsetOutOfRange,
            format!("cannot trim to {target}: the records are {log_start}..{high_watermark}"),
        )
        .with("log_start", log_start)
        .with("high_watermark", high_watermark),
        Rejection::OffsetMismatch {
            base_offset,
            end_offset,
        } => ApiError::new(
            Reason::OffsetMismatch,
            format!("the batch begins at offset {base_offset}, the log ends at {end_offset}"),
        )
        .with("end_offset", end_offset),
        Rejection::NoSuccessor => ApiError::new(
            Reason::NotInSync,
            "no other replica can currently take over leadership",
        ),
        Rejection::Released => match partition.check_open() {
            Ok(()) => not_leader(Some(partition.leader_state())),
            Err(error) => error,
        },
        Rejection::Stopping => api_errors::draining(),
    }
}

fn transaction_error(header: &BatchHeader, fault: TransactionFault) -> ApiError {
    let id = header.producer_id;
    let (reason, cause) = match fault {
        TransactionFault::NotRegistered => (
            Reason::NotInTransaction,
            "the partition is not part of a transaction of the producer",
        ),
        TransactionFault::Outside => (
            Reason::InvalidTransactionState,
            "the producer has an open transaction in this partition, but the batch is not transactional",
        ),
        TransactionFault::TooMany => (
            Reason::Overloaded,
            "too many producers are in transactions in this partition",
        ),
    };
    ApiError::new(reason, cause).with("producer_id", id)
}

fn sequence_error(header: &BatchHeader, check: SequenceCheck) -> ApiError {
    let (id, epoch, sequence) = (
        header.producer_id,
        header.producer_epoch,
        header.base_sequence,
    );
    let error = match check {
        SequenceCheck::OutOfOrder { expected } => ApiError::new(
            Reason::OutOfOrderSequence,
            format!("producer {id} sent sequence {sequence}, expected {expected}"),
        )
        .with("expected_sequence", expected),
        SequenceCheck::Skipped => ApiError::new(
            Reason::OutOfOrderSequence,
            format!(
                "producer {id} wrote batches after sequence {sequence}, and this batch may never have been written"
            ),
        ),
        SequenceCheck::Fenced { current_epoch } => ApiError::new(
            Reason::ProducerFenced,
            format!("producer {id} has epoch {current_epoch}, but the batch has epoch {epoch}"),
        )
        .with("current_epoch", current_epoch),
        SequenceCheck::TooOld => ApiError::new(
            Reason::DuplicateSequence,
            format!("producer {id} wrote sequence {sequence} more than five batches ago"),
        ),
        _ => ApiError::new(
            Reason::UnknownProducer,
            format!(
                "producer {id} is unknown to this partition and sequence {sequence} is not its first"
            ),
        ),
    };
    error.with("producer_id", id)
}
