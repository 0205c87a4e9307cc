//! Appends client batches (after sequence checks), commands and trims.

use timberline_consensus::{Proposal, ProposalRejection, SHARED_WRITE_BYTES_MAX};
use timberline_record::{Batch, BatchHeader};
use timberline_runtime::RarePath;
use timberline_storage::{Appended, Decision, Error, SequenceCheck};

use super::{BurstContext, Replica};
use crate::bugs::Bug;
use crate::host::{Fault, Host};
use crate::rejection::{Acked, Acknowledgement, Rejection};

/// Where a batch comes from, which determines how its sequence numbers and offsets are checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteOrigin {
    /// The broker itself, or a producer that resends rejected batches before any others. Sequence gaps
    /// and unknown producers are reported as errors.
    #[default]
    Sequential,
    /// A producer that pipelines batches, as Kafka clients do. Batches after a rejected one are
    /// rejected too. The producer may continue if its state has expired or the topic is new.
    Pipelined,
    /// Like [`WriteOrigin::Pipelined`], in the transaction under whose number the coordinator has
    /// registered this partition.
    InTransaction(i32),
    /// Like [`WriteOrigin::InTransaction`], in version 1 of Kafka's transaction protocol, where
    /// sequences continue from one transaction to the next.
    InTransactionV1(i32),
    /// Another log. The batch is written only at its own base offset, and may contain offset gaps.
    Copy,
    /// A restore point. Like [`WriteOrigin::Copy`], but the batch or marker was checked when it was
    /// first written, so its producer's state is not.
    Restore,
}

impl WriteOrigin {
    /// The number of the batch's transaction, if any.
    pub fn transaction(self) -> Option<i32> {
        match self {
            Self::InTransaction(number) | Self::InTransactionV1(number) => Some(number),
            Self::Sequential | Self::Pipelined | Self::Copy | Self::Restore => None,
        }
    }

    fn is_pipelined(self) -> bool {
        self == Self::Pipelined || self.transaction().is_some()
    }

    fn keeps_offsets(self) -> bool {
        matches!(self, Self::Copy | Self::Restore)
    }

    /// Whether the producer may continue after the partition has forgotten it. Its state cannot expire
    /// within a transaction, so only sequences that span transactions can be affected.
    fn outlasts_producer_state(self, header: &BatchHeader) -> bool {
        match self {
            Self::InTransactionV1(_) => true,
            Self::Pipelined | Self::InTransaction(_) => !header.is_transactional(),
            Self::Sequential | Self::Copy | Self::Restore => false,
        }
    }
}

/// What the shard must still check of a new batch for a delay topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DelayCheck {
    /// Its delivery times could not be checked, because the time was not agreed.
    UncheckedTimes,
    /// Beyond this end offset, the topic may exceed its limit of waiting records.
    EndOffsetMax(i64),
}

/// How a batch is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// Where the batch comes from.
    pub origin: WriteOrigin,
    /// The producer's timestamps are replaced.
    pub log_append_time: bool,
    /// The batch is valid only in this term.
    pub term: Option<u64>,
    /// `None` for other topics, and for copies.
    pub delay_check: Option<DelayCheck>,
    /// The earliest point for the response.
    pub acknowledgement: Acknowledgement,
}

/// Limits the search for a producer's previous batch in a shared write.
const SHARED_WRITE_BATCHES_MAX: usize = 64;

/// A client's batch, and the recipient of its response.
pub struct Write<W> {
    /// The validated batch.
    pub batch: Batch,
    /// How it is written.
    pub options: WriteOptions,
    /// The recipient of the response.
    pub waiter: W,
}

/// A batch that has passed the checks.
enum Admitted {
    /// The response has the original's position.
    Duplicate(Acked),
    /// The batch is to be appended at this time.
    New { now_ms: i64 },
}

impl<O: Host> Replica<O> {
    /// Writes or rejects client batches. Small ones share a write and a Raft step.
    pub(crate) fn write_all(
        &mut self,
        writes: &mut dyn Iterator<Item = Write<O::Waiter>>,
        context: &mut BurstContext<'_, O>,
    ) {
        let mut writes = writes.peekable();
        while let Some(first) = writes.next() {
            let now_ms = match self.admit(first.batch.header(), first.options, context) {
                Ok(Admitted::New { now_ms }) => now_ms,
                Ok(Admitted::Duplicate(acked)) => {
                    self.acknowledge(first, acked, context);
                    continue;
                }
                Err(error) => {
                    self.reject(first, error, context);
                    continue;
                }
            };
            let (mut bytes, mut shared) = (first.batch.bytes().len(), vec![first]);
            while let Some(next) = writes.next_if(|next| {
                bytes += next.batch.bytes().len();
                bytes <= SHARED_WRITE_BYTES_MAX && self.may_share(&shared, next)
            }) {
                RarePath::SharedWrite.reach();
                shared.push(next);
            }
            self.append_admitted(shared, now_ms, context);
        }
    }

    /// Whether `next` would be admitted after the `earlier` batches, which are not in the log yet.
    /// Only the plainest cases qualify; any other batch is checked once the log has those.
    fn may_share(&self, earlier: &[Write<O::Waiter>], next: &Write<O::Waiter>) -> bool {
        let (header, options) = (next.batch.header(), next.options);
        if earlier.len() == SHARED_WRITE_BATCHES_MAX
            || earlier[0].options != options
            || options.origin.keeps_offsets()
            || options.delay_check.is_some()
        {
            return false;
        }
        let (id, epoch) = (header.producer_id, header.producer_epoch);
        if id < 0 {
            return true;
        }
        let mut headers = earlier.iter().map(|write| write.batch.header());
        match headers.rfind(|earlier| earlier.producer_id == id) {
            Some(previous) => {
                let sequence = previous.base_sequence.checked_add(previous.record_count);
                (
                    previous.producer_epoch,
                    sequence,
                    previous.is_transactional(),
                ) == (epoch, Some(header.base_sequence), header.is_transactional())
            }
            // New producers and transactions count against limits.
            None => {
                let log = self.log();
                log.last_of_producer(id, epoch).is_some()
                    && log.check_producer(header) == SequenceCheck::Accept
                    && log.transaction_of(id).open_epoch
                        == header.is_transactional().then_some(epoch)
            }
        }
    }

    /// Proposes batches that have the same options.
    fn append_admitted(
        &mut self,
        writes: Vec<Write<O::Waiter>>,
        now_ms: i64,
        context: &mut BurstContext<'_, O>,
    ) {
        let options = writes[0].options;
        let stamp = |write: &Write<O::Waiter>| match options.log_append_time {
            true => (write.batch.clone()).with_header(write.batch.with_log_append_time(now_ms)),
            false => Ok(write.batch.clone()),
        };
        let batches = writes.iter().map(stamp).collect::<Result<_, _>>();
        let proposed = (batches.map_err(Rejection::Record))
            .and_then(|batches| self.propose_at(&Proposal::Batches(batches), now_ms, context));
        let last = match proposed {
            Ok(last) => last,
            Err(error) => {
                let mut writes = writes.into_iter();
                if let Some(first) = writes.next() {
                    self.reject(first, error, context);
                }
                // The others were admitted only as successors of the first.
                return writes
                    .for_each(|write| self.write_all(&mut std::iter::once(write), context));
            }
        };
        let span = |write: &Write<O::Waiter>| i64::from(write.batch.header().last_offset_delta) + 1;
        let earlier = &writes[..writes.len() - 1];
        let mut acked = Acked {
            base_offset: last.base_offset - earlier.iter().map(span).sum::<i64>(),
            log_append_time_ms: options.log_append_time.then_some(now_ms),
            acknowledgement: options.acknowledgement,
            ..self.acked_at(last.index - earlier.len() as u64)
        };
        for write in writes {
            let (header, offsets) = (write.batch.header(), span(&write));
            debug_assert!(
                !options.origin.keeps_offsets() || acked.base_offset == header.base_offset,
                "a copy keeps its offsets"
            );
            if options.origin.is_pipelined() && header.producer_id >= 0 {
                self.missing.written(header.producer_id);
            }
            self.acknowledge(write, acked, context);
            acked.index += 1;
            acked.base_offset += offsets;
        }
    }

    fn acknowledge(
        &mut self,
        mut write: Write<O::Waiter>,
        acked: Acked,
        context: &mut BurstContext<'_, O>,
    ) {
        if acked.duplicate && context.settings.has_bug(Bug::AckDuplicateEarly) {
            return context
                .host
                .respond(&self.partition, write.waiter, Ok(acked));
        }
        context.host.appended(&mut write.waiter);
        self.respond_when_committed(acked, Some(write.waiter));
    }

    /// Responds with an error, and tracks a batch whose retry is expected.
    fn reject(
        &mut self,
        write: Write<O::Waiter>,
        error: Rejection,
        context: &mut BurstContext<'_, O>,
    ) {
        let header = write.batch.header();
        if write.options.origin.is_pipelined() && header.producer_id >= 0 && error.is_retriable() {
            self.missing.record_rejection(header, context.now.at);
        }
        context
            .host
            .respond(&self.partition, write.waiter, Err(error));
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

    /// Checks the leadership, the batch's sequence and transaction, and the limits.
    fn admit(
        &mut self,
        header: &BatchHeader,
        options: WriteOptions,
        context: &mut BurstContext<'_, O>,
    ) -> Result<Admitted, Rejection> {
        // Only the leader's sequences are authoritative.
        self.group
            .check_leader()
            .map_err(|error| self.rejection(error))?;
        if options.term.is_some_and(|term| term != self.group.term()) {
            return Err(self.not_leader());
        }
        let origin = options.origin;
        let is_restored = origin == WriteOrigin::Restore;
        if !is_restored && context.host.is_loading(&self.partition) {
            return Err(Rejection::Loading);
        }
        if self.lacks_time(context) {
            return Err(Rejection::TimeUnknown);
        }
        let header = *header;
        let log = self.log();
        if origin.keeps_offsets() && header.base_offset != log.segments().end_offset() {
            return Err(Rejection::OffsetMismatch {
                base_offset: header.base_offset,
                end_offset: log.segments().end_offset(),
            });
        }
        let last_ms = log.last_append_time_ms();
        let now_ms = context.host.append_time_ms(context.now.ms, last_ms);
        let check = match is_restored || context.settings.has_bug(Bug::SkipSequences) {
            true => SequenceCheck::Accept,
            false => log.check_producer(&header),
        };
        match check {
            SequenceCheck::Accept => {}
            // librdkafka stops after a sequence error. A gap is accepted once the producer has insisted on it.
            SequenceCheck::OutOfOrder { .. }
                if self.may_have_lost_batches(&header, origin, context.now.ms) =>
            {
                if self.missing.earlier_may_arrive(&header, context.now.at) != Some(false) {
                    return Err(self.early(&header, context));
                }
            }
            SequenceCheck::OutOfOrder { .. } | SequenceCheck::Unknown
                if origin.is_pipelined() && self.may_be_early(&header, check, context) =>
            {
                return Err(self.early(&header, context));
            }
            SequenceCheck::Unknown if origin.outlasts_producer_state(&header) => {}
            SequenceCheck::Duplicate {
                index,
                base_offset,
                append_time_ms,
            } => {
                RarePath::DuplicateBatch.reach();
                return Ok(Admitted::Duplicate(Acked {
                    base_offset,
                    duplicate: true,
                    log_append_time_ms: options.log_append_time.then_some(append_time_ms),
                    acknowledgement: options.acknowledgement,
                    ..self.acked_at(index)
                }));
            }
            rejected => return Err(Rejection::Sequence(Box::new(header), rejected)),
        }
        let end_offset = || log.segments().end_offset() + i64::from(header.record_count);
        match options.delay_check {
            Some(DelayCheck::UncheckedTimes) => return Err(Rejection::TimeUnknown),
            Some(DelayCheck::EndOffsetMax(max)) if end_offset() > max => {
                return Err(Rejection::RoomUnknown);
            }
            Some(DelayCheck::EndOffsetMax(_)) | None => {}
        }
        if !is_restored {
            if context.host.is_read_only(&self.partition) {
                return Err(Rejection::ReadOnly);
            }
            if !log.has_room_for_producer(header.producer_id, now_ms) {
                return Err(Rejection::TooManyProducers);
            }
            self.check_transaction(&header, origin.transaction())?;
        }
        self.check_space(context)?;
        Ok(Admitted::New { now_ms })
    }

    fn early(&self, header: &BatchHeader, context: &BurstContext<'_, O>) -> Rejection {
        RarePath::EarlyBatch.reach();
        Rejection::Early {
            rejected_locally: self.missing.follows_rejected(header),
            remaining_wait: self.missing.remaining_wait(header, context.now.at),
        }
    }

    fn has_written_in_term(&self, header: &BatchHeader) -> bool {
        let last = self
            .log()
            .last_of_producer(header.producer_id, header.producer_epoch);
        last.is_some_and(|index| index > self.last_index_at_election)
    }

    /// Whether a power loss may have taken the last batches of a Kafka producer after they were acknowledged.
    fn may_have_lost_batches(
        &self,
        header: &BatchHeader,
        origin: WriteOrigin,
        now_ms: i64,
    ) -> bool {
        origin == WriteOrigin::Pipelined
            && !header.is_transactional()
            && self.log().possible_loss(now_ms).is_some()
            && !self.has_written_in_term(header)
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
        if is_unknown && !self.missing.is_new_leader(context.now.at) {
            return false;
        }
        let log = self.log();
        // If the partition never had another replica, no other broker can have rejected a batch.
        let is_alone = log.membership().0 <= 1 && self.group.membership().members().len() == 1;
        !self.has_written_in_term(header) && !is_alone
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
