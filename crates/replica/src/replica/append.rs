//! Appends client batches (after sequence checks), commands and trims.

use bytes::Bytes;
use timberline_consensus::{Proposal, Refused};
use timberline_record::{Batch, BatchHeader};
use timberline_storage::{Appended, Decision, Error, SequenceCheck};

use super::{Around, Replica};
use crate::bugs::Bug;
use crate::outside::{Fault, Outside};
use crate::refusal::{Acked, Refusal};

/// How a client's batch is written.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteRules {
    /// The producer's timestamps are replaced.
    pub log_append_time: bool,
    /// The producer pipelines batches and continues after its state expires, as Kafka clients do.
    pub sends_ahead: bool,
    /// The transaction number under which the coordinator registered this partition.
    pub registered: Option<i32>,
    /// The producer's sequences do not restart with each transaction.
    pub sequences_span_transactions: bool,
    /// The batch is a copy and must be written at its own base offset.
    pub at_its_offset: bool,
}

impl<O: Outside> Replica<O> {
    /// Writes or rejects a client batch.
    pub(crate) fn write(
        &mut self,
        batch: Batch,
        rules: WriteRules,
        mut waiter: O::Waiter,
        around: &mut Around<'_, O>,
    ) {
        match self.admit(batch, rules, around) {
            Ok(acked) if acked.duplicate && around.settings.has(Bug::AnswerDuplicateAtOnce) => {
                around.outside.answer(&self.partition, waiter, Ok(acked));
            }
            Ok(acked) => {
                around.outside.appended(&mut waiter);
                self.answer_when_committed(acked, Some(waiter));
            }
            Err(why) => around.outside.answer(&self.partition, waiter, Err(why)),
        }
    }

    /// Admits the batch and tracks retriable rejections.
    fn admit(
        &mut self,
        batch: Batch,
        rules: WriteRules,
        around: &mut Around<'_, O>,
    ) -> Result<Acked, Refusal> {
        let header = *batch.header();
        let admitted = self.check_and_propose(batch, rules, around);
        if rules.sends_ahead && header.producer_id >= 0 {
            match &admitted {
                Ok(acked) if !acked.duplicate => self.missing.written(header.producer_id),
                Err(why) if why.is_passing() => self.missing.refused(&header, around.now.at),
                _ => {}
            }
        }
        admitted
    }

    /// Checks the sequence and proposes the batch. A duplicate returns its original's position.
    fn check_and_propose(
        &mut self,
        batch: Batch,
        rules: WriteRules,
        around: &mut Around<'_, O>,
    ) -> Result<Acked, Refusal> {
        // Only the leader's sequences are authoritative.
        self.group.check_leads().map_err(|why| self.refusal(why))?;
        let log_append_time = rules.log_append_time;
        let header = *batch.header();
        let log = self.log();
        if rules.at_its_offset && header.base_offset != log.end_offset() {
            return Err(Refusal::OffsetMismatch {
                base_offset: header.base_offset,
                end_offset: log.end_offset(),
            });
        }
        let last_ms = log.last_append_time_ms();
        let now_ms = around.outside.append_time_ms(around.now.ms, last_ms);
        let mut acked = Acked {
            log_append_time_ms: log_append_time.then_some(now_ms),
            ..self.acked_at(0)
        };
        let check = match around.settings.has(Bug::SkipSequences) {
            true => SequenceCheck::Accept,
            false => log.check_producer(&header),
        };
        match check {
            SequenceCheck::Accept => {}
            SequenceCheck::OutOfOrder { .. } | SequenceCheck::Unknown
                if rules.sends_ahead && self.may_be_early(&header, check, around) =>
            {
                let refused_here = self.missing.is_behind_refused(&header);
                return Err(Refusal::Early { refused_here });
            }
            // The producer's state has expired. That cannot happen within a transaction.
            SequenceCheck::Unknown
                if rules.sends_ahead
                    && (!header.is_transactional() || rules.sequences_span_transactions) => {}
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
            refused => return Err(Refusal::Sequence(Box::new(header), refused)),
        }
        self.check_transaction(&header, rules.registered)?;
        let batch = if log_append_time {
            let stamped = batch.with_log_append_time(now_ms);
            batch.with_header(stamped).map_err(Refusal::Record)?
        } else {
            batch
        };
        let proposed = self.propose_at(&Proposal::Batch(batch), now_ms, around)?;
        acked.index = proposed.index;
        acked.base_offset = proposed.base_offset;
        Ok(acked)
    }

    /// Whether earlier batches may still arrive after being rejected by this or another broker.
    fn may_be_early(
        &self,
        header: &BatchHeader,
        check: SequenceCheck,
        around: &Around<'_, O>,
    ) -> bool {
        let is_unknown = check == SequenceCheck::Unknown;
        if around.settings.has(Bug::BeginAnywhere) && is_unknown
            || around.settings.has(Bug::JudgeEarly) && !is_unknown
        {
            return false;
        }
        if let Some(may_come) = self.missing.may_come(header, around.now.at) {
            return may_come;
        }
        let log = self.log();
        let last = log.last_of_producer(header.producer_id, header.producer_epoch);
        let has_written = last.is_some_and(|index| index > self.led_from);
        // If the partition never had another replica, no other broker can have rejected a batch.
        let is_alone = log.membership().0 <= 1 && self.group.membership().members().len() == 1;
        !has_written && !is_alone
    }

    pub(super) fn propose(
        &mut self,
        proposal: &Proposal,
        around: &Around<'_, O>,
    ) -> Result<Appended, Refusal> {
        self.propose_at(proposal, around.now.ms, around)
    }

    fn propose_at(
        &mut self,
        proposal: &Proposal,
        now_ms: i64,
        around: &Around<'_, O>,
    ) -> Result<Appended, Refusal> {
        let proposed = self.group.propose(proposal, now_ms);
        if let Err(Refused::Storage(error)) = &proposed
            && matches!(error, Error::StorageFull { .. } | Error::Io { .. })
        {
            self.leave_for_disk(error, around.now.at);
        }
        proposed.map_err(|why| self.refusal(why))
    }

    pub(super) fn not_leader(&self) -> Refusal {
        Refusal::NotLeader(self.current_lead())
    }

    pub(super) fn refusal(&self, why: Refused) -> Refusal {
        match why {
            Refused::NotLeader { .. } => self.not_leader(),
            why => Refusal::Group(why),
        }
    }

    /// Appends to a state log, only in `term`.
    pub(crate) fn command(
        &mut self,
        term: u64,
        payload: Bytes,
        waiter: O::Waiter,
        around: &mut Around<'_, O>,
    ) {
        let proposed = match self.group.term() == term {
            true => self.propose(&Proposal::Command(payload), around),
            false => Err(self.not_leader()),
        };
        self.answer_proposed(proposed, waiter, around.outside);
    }

    /// Proposes a compaction decision, only in the term it was planned in. A rejected one is
    /// planned again.
    pub(crate) fn compact(&mut self, term: u64, decision: Decision, around: &mut Around<'_, O>) {
        if self.group.term() != term || self.group.check_leads().is_err() {
            return;
        }
        if let Err(why) = self.propose(&Proposal::Decision(decision), around) {
            self.failed(Fault::Compact(why), around.outside);
        }
    }

    fn answer_proposed(
        &mut self,
        proposed: Result<Appended, Refusal>,
        waiter: O::Waiter,
        outside: &mut O,
    ) {
        match proposed {
            Ok(appended) => {
                let acked = self.acked_at(appended.index);
                self.answer_when_committed(acked, Some(waiter));
            }
            Err(why) => outside.answer(&self.partition, waiter, Err(why)),
        }
    }

    /// Moves the log start up to `before`, or to the high watermark.
    pub(crate) fn trim(
        &mut self,
        before: Option<i64>,
        waiter: O::Waiter,
        around: &mut Around<'_, O>,
    ) {
        let log = self.log();
        let (log_start, high_watermark) = (log.log_start(), log.high_watermark());
        let target = before.unwrap_or(high_watermark);
        let answer = if !self.group.is_leader() {
            Err(self.not_leader())
        } else if target > high_watermark || target < 0 {
            Err(Refusal::OutOfRange {
                target,
                log_start,
                high_watermark,
            })
        } else if target <= log_start {
            Ok(self.acked_at(0))
        } else {
            let proposed = self.propose(&Proposal::LogStart(target), around);
            return self.answer_proposed(proposed, waiter, around.outside);
        };
        around.outside.answer(&self.partition, waiter, answer);
    }
}
