//! Appends client batches (after sequence checks), commands and trims.

use timberline_consensus::{Proposal, ProposalRejection};
use timberline_record::{Batch, BatchHeader};
use timberline_storage::{Appended, Decision, Error, SequenceCheck};

use super::{BurstContext, Replica};
use crate::bugs::Bug;
use crate::host::{Fault, Host};
use crate::rejection::{Acked, Rejection};

/// How a client's batch is written.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteOptions {
    /// The producer's timestamps are replaced.
    pub log_append_time: bool,
    /// The producer pipelines batches and continues after its state expires, as Kafka clients do.
    pub pipelined: bool,
    /// The transaction number under which the coordinator registered this partition.
    pub registered: Option<i32>,
    /// The producer's sequences do not restart with each transaction.
    pub sequences_span_transactions: bool,
    /// The batch is a copy and must be written at its own base offset.
    pub preserve_offset: bool,
    /// The batch or marker comes from a restore point, so its producer's state is not checked.
    pub is_restored: bool,
    /// The batch is valid only in this term.
    pub term: Option<u64>,
    /// The batch's delivery times could not be checked, because the time was not agreed.
    pub has_unchecked_times: bool,
    /// Beyond this end offset, a delay topic may exceed its limit of waiting records.
    pub end_offset_max: Option<i64>,
}

impl<O: Host> Replica<O> {
    /// Writes or rejects a client batch.
    pub(crate) fn write(
        &mut self,
        batch: Batch,
        options: WriteOptions,
        mut waiter: O::Waiter,
        context: &mut BurstContext<'_, O>,
    ) {
        match self.admit(batch, options, context) {
            Ok(acked) if acked.duplicate && context.settings.has_bug(Bug::AckDuplicateEarly) => {
                context.host.respond(&self.partition, waiter, Ok(acked));
            }
            Ok(acked) => {
                context.host.appended(&mut waiter);
                self.respond_when_committed(acked, Some(waiter));
            }
            Err(error) => context.host.respond(&self.partition, waiter, Err(error)),
        }
    }

    /// Admits the batch and tracks retriable rejections.
    fn admit(
        &mut self,
        batch: Batch,
        options: WriteOptions,
        context: &mut BurstContext<'_, O>,
    ) -> Result<Acked, Rejection> {
        let header = *batch.header();
        let admitted = self.check_and_propose(batch, options, context);
        if options.pipelined && header.producer_id >= 0 {
            match &admitted {
                Ok(acked) if !acked.duplicate => self.missing.written(header.producer_id),
                Err(error) if error.is_retriable() => {
                    self.missing.record_rejection(&header, context.now.at)
                }
                _ => {}
            }
        }
        admitted
    }

    /// Whether the log's delay would count from a time that may be wrong.
    fn lacks_time(&self, context: &BurstContext<'_, O>) -> bool {
        !context.host.has_agreed_time() && self.log().config().is_delayed
    }

    /// The time for an entry without records. Append times never decrease, so a fast clock would also
    /// date the later records.
    pub(crate) fn entry_time_ms(&self, context: &BurstContext<'_, O>) -> i64 {
        match self.lacks_time(context) {
            true => self.log().last_append_time_ms(),
            false => context.now.ms,
        }
    }

    /// Checks the sequence and proposes the batch. A duplicate returns its original's position.
    fn check_and_propose(
        &mut self,
        batch: Batch,
        options: WriteOptions,
        context: &mut BurstContext<'_, O>,
    ) -> Result<Acked, Rejection> {
        // Only the leader's sequences are authoritative.
        self.group
            .check_leader()
            .map_err(|error| self.rejection(error))?;
        if options.term.is_some_and(|term| term != self.group.term()) {
            return Err(self.not_leader());
        }
        if !options.is_restored && context.host.is_loading(&self.partition) {
            return Err(Rejection::Loading);
        }
        if self.lacks_time(context) {
            return Err(Rejection::TimeUnknown);
        }
        let log_append_time = options.log_append_time;
        let header = *batch.header();
        let log = self.log();
        if options.preserve_offset && header.base_offset != log.segments().end_offset() {
            return Err(Rejection::OffsetMismatch {
                base_offset: header.base_offset,
                end_offset: log.segments().end_offset(),
            });
        }
        let last_ms = log.last_append_time_ms();
        let now_ms = context.host.append_time_ms(context.now.ms, last_ms);
        let mut acked = Acked {
            log_append_time_ms: log_append_time.then_some(now_ms),
            ..self.acked_at(0)
        };
        let check = match options.is_restored || context.settings.has_bug(Bug::SkipSequences) {
            true => SequenceCheck::Accept,
            false => log.check_producer(&header),
        };
        match check {
            SequenceCheck::Accept => {}
            SequenceCheck::OutOfOrder { .. } | SequenceCheck::Unknown
                if options.pipelined && self.may_be_early(&header, check, context) =>
            {
                let rejected_locally = self.missing.follows_rejected(&header);
                return Err(Rejection::Early { rejected_locally });
            }
            // The producer's state has expired. That cannot happen within a transaction.
            SequenceCheck::Unknown
                if options.pipelined
                    && (!header.is_transactional() || options.sequences_span_transactions) => {}
            SequenceCheck::Duplicate {
                index,
                base_offset,
                append_time_ms,
            } => {
                acked.index = index;
                acked.base_offset = base_offset;
                acked.duplicate = true;
                acked.log_append_time_ms = log_append_time.then_some(append_time_ms);
                return Ok(acked);
            }
            rejected => return Err(Rejection::Sequence(Box::new(header), rejected)),
        }
        if options.has_unchecked_times {
            return Err(Rejection::TimeUnknown);
        }
        let exceeds = |max| log.segments().end_offset() + i64::from(header.record_count) > max;
        if options.end_offset_max.is_some_and(exceeds) {
            return Err(Rejection::RoomUnknown);
        }
        if !options.is_restored {
            self.check_transaction(&header, options.registered)?;
        }
        self.check_space(context)?;
        let batch = if log_append_time {
            let stamped = batch.with_log_append_time(now_ms);
            batch.with_header(stamped).map_err(Rejection::Record)?
        } else {
            batch
        };
        let proposed = self.propose_at(&Proposal::Batch(batch), now_ms, context)?;
        acked.index = proposed.index;
        acked.base_offset = proposed.base_offset;
        Ok(acked)
    }

    /// Whether earlier batches may still arrive after being rejected by this or another broker.
    fn may_be_early(
        &self,
        header: &BatchHeader,
        check: SequenceCheck,
        context: &BurstContext<'_, O>,
    ) -> bool {
        let is_unknown = check == SequenceCheck::Unknown;
        if context.settings.has_bug(Bug::BeginAnywhere) && is_unknown
            || context.settings.has_bug(Bug::JudgeEarly) && !is_unknown
        {
            return false;
        }
        if let Some(may_arrive) = self.missing.earlier_may_arrive(header, context.now.at) {
            return may_arrive;
        }
        let log = self.log();
        let last = log.last_of_producer(header.producer_id, header.producer_epoch);
        let has_written = last.is_some_and(|index| index > self.last_index_at_election);
        // If the partition never had another replica, no other broker can have rejected a batch.
        let is_alone = log.membership().0 <= 1 && self.group.membership().members().len() == 1;
        !has_written && !is_alone
    }

    pub(super) fn propose(
        &mut self,
        proposal: &Proposal,
        context: &BurstContext<'_, O>,
    ) -> Result<Appended, Rejection> {
        self.propose_at(proposal, self.entry_time_ms(context), context)
    }

    fn propose_at(
        &mut self,
        proposal: &Proposal,
        now_ms: i64,
        context: &BurstContext<'_, O>,
    ) -> Result<Appended, Rejection> {
        let proposed = self.group.propose(proposal, now_ms);
        if let Err(ProposalRejection::Storage(error)) = &proposed
            && matches!(error, Error::StorageFull { .. } | Error::Io { .. })
        {
            self.transfer_after_disk_error(error, context);
        }
        proposed.map_err(|why| self.rejection(why))
    }

    pub(super) fn not_leader(&self) -> Rejection {
        Rejection::NotLeader(self.current_leadership())
    }

    pub(super) fn rejection(&self, error: ProposalRejection) -> Rejection {
        match error {
            ProposalRejection::NotLeader { .. } => self.not_leader(),
            error => Rejection::Group(error),
        }
    }

    /// Appends an entry, provided that the replica still leads in `term`.
    pub(crate) fn propose_in_term(
        &mut self,
        term: u64,
        proposal: &Proposal,
        waiter: O::Waiter,
        context: &mut BurstContext<'_, O>,
    ) {
        let proposed = match self.group.term() == term {
            true => self.propose(proposal, context),
            false => Err(self.not_leader()),
        };
        self.respond_proposed(proposed, waiter, context.host);
    }

    /// Proposes a compaction decision, only in the term it was planned in. A rejected one is
    /// planned again.
    pub(crate) fn compact(
        &mut self,
        term: u64,
        decision: Decision,
        context: &mut BurstContext<'_, O>,
    ) {
        if self.group.term() != term || self.group.check_leader().is_err() {
            return;
        }
        if let Err(error) = self.propose(&Proposal::Decision(decision), context) {
            self.failed(Fault::Compact(error), context.host);
        }
    }

    fn respond_proposed(
        &mut self,
        proposed: Result<Appended, Rejection>,
        waiter: O::Waiter,
        host: &mut O,
    ) {
        match proposed {
            Ok(appended) => {
                let acked = self.acked_at(appended.index);
                self.respond_when_committed(acked, Some(waiter));
            }
            Err(error) => host.respond(&self.partition, waiter, Err(error)),
        }
    }

    /// Moves the log start up to `before`, or to the high watermark.
    pub(crate) fn trim(
        &mut self,
        before: Option<i64>,
        waiter: O::Waiter,
        context: &mut BurstContext<'_, O>,
    ) {
        let log = self.log();
        let (log_start, high_watermark) =
            (log.segments().log_start(), log.records().high_watermark());
        let target = before.unwrap_or(high_watermark);
        let response = if !self.group.is_leader() {
            Err(self.not_leader())
        } else if target > high_watermark || target < 0 {
            Err(Rejection::OutOfRange {
                target,
                log_start,
                high_watermark,
            })
        } else if target <= log.committed_start() {
            Ok(self.acked_at(0))
        } else {
            let proposed = self.propose(&Proposal::LogStart(target), context);
            return self.respond_proposed(proposed, waiter, context.host);
        };
        context.host.respond(&self.partition, waiter, response);
    }
}
