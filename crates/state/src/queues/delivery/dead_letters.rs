//! Copies dead letters in three steps, and reopens their originals.
//!
//! The leader commits a [`pb::Forwarding`], appends that batch with its producer ID and sequence
//! number, and then finishes the records. A new leader repeats the stored operation, and the
//! destination recognizes a duplicate.

use std::sync::Arc;

use timberline_proto::internal::{self as pb, DeliveryState};

use super::Delivery;
use super::changes::Change;
use crate::offsets::ALL;
use crate::queues::bugs::Bug;

/// Maximum number of dead letters per batch.
const BATCH_RECORDS_MAX: usize = 500;

/// A record that is to be copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    pub offset: i64,
    pub attempts: u16,
    pub reason: Arc<str>,
}

/// The next step of copying.
#[derive(Debug, PartialEq)]
pub enum DeadLetterStep {
    /// Call [`Delivery::begin_forwarding`] with some of these.
    Plan(Vec<DeadLetter>),
    /// Append this batch, then call [`Delivery::end_forwarding`].
    Append(pb::Forwarding, Vec<DeadLetter>),
}

/// Why a record cannot be reopened now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotReopened {
    /// Its dead letter may exist, but it is not finished yet.
    BeingCopied,
    /// The share partition has too many unfinished records.
    Full,
}

impl Delivery {
    /// Whether [`Delivery::dead_letter_step`] returns a step.
    pub fn has_dead_letter_step(&self) -> bool {
        match &self.forwarding {
            Some(_) if self.settings.has_bug(Bug::CopyBeforeCommit) => true,
            Some((_, barrier)) => self.committed() >= *barrier,
            None => self.dead.count() > 0,
        }
    }

    pub fn dead_letter_step(&self) -> Option<DeadLetterStep> {
        if !self.has_dead_letter_step() {
            return None;
        }
        let letter = |offset| {
            // The ranges of a damaged log may be incomplete.
            let (attempts, reason) = self.dead.get(offset).cloned().unwrap_or_default();
            DeadLetter {
                offset,
                attempts,
                reason,
            }
        };
        Some(match &self.forwarding {
            Some((forwarding, _)) => {
                let letters = forwarding.offsets.iter().copied().map(letter);
                DeadLetterStep::Append(forwarding.clone(), letters.collect())
            }
            None => {
                let offsets = self.dead.within(ALL).flat_map(|(range, _)| range);
                DeadLetterStep::Plan(offsets.take(BATCH_RECORDS_MAX).map(letter).collect())
            }
        })
    }

    pub fn begin_forwarding(&mut self, forwarding: pb::Forwarding) {
        (self.changes).push(
            0..0,
            Change::Forwarding(Box::new(forwarding.clone())),
            false,
        );
        self.forwarding = Some((forwarding, self.changes.made()));
        if self.settings.has_bug(Bug::FinishBeforeCopy) {
            let operation = self.forwarding.clone();
            self.end_forwarding(true);
            self.forwarding = operation;
        }
    }

    /// Ends the operation. If its batch was not appended, the records are planned again.
    pub fn end_forwarding(&mut self, is_copied: bool) {
        let Some((forwarding, _)) = self.forwarding.take() else {
            return;
        };
        for offset in forwarding.offsets.into_iter().filter(|_| is_copied) {
            for (range, _) in self.dead.take(offset..offset.saturating_add(1)) {
                self.finish(range, DeliveryState::DeadLettered, false);
            }
        }
        (self.changes).push(0..0, Change::Forwarding(Box::default()), false);
    }

    /// Checks whether [`Delivery::reopen`] would succeed now.
    ///
    /// # Errors
    /// See [`NotReopened`].
    pub fn check_reopen(&self, records: &[(i64, Option<u64>)]) -> Result<(), NotReopened> {
        if let Some((forwarding, _)) = &self.forwarding
            && (records.iter()).any(|(offset, _)| forwarding.offsets.binary_search(offset).is_ok())
        {
            return Err(NotReopened::BeingCopied);
        }
        // Records that were read ahead may already fill the limit, so twice as many are allowed.
        match records.is_empty() || self.room() + self.settings.unfinished_max > 0 {
            true => Ok(()),
            false => Err(NotReopened::Full),
        }
    }

    /// Makes finished records available with no failed attempts, once [`Delivery::barrier`]
    /// commits. Each is given by its offset and the hash of its key. Unfinished records are
    /// unchanged, and their number is returned.
    ///
    /// # Errors
    /// See [`NotReopened`]. No record is then reopened.
    pub fn reopen(&mut self, records: &[(i64, Option<u64>)]) -> Result<i64, NotReopened> {
        self.check_reopen(records)?;
        let mut redundant = 0;
        for &(offset, key) in records {
            let range = offset..offset.saturating_add(1);
            if self.has_unfinished(range.clone()) {
                redundant += 1;
                continue;
            }
            // The stored state has no ranges below its start offset.
            let earlier = offset..self.start();
            if !earlier.is_empty() {
                (self.changes).push(earlier, Change::Finished(DeliveryState::Finished), false);
            }
            self.unfinished.set(range.clone(), ());
            self.changes.push(range, Change::Reopened(key), false);
        }
        Ok(redundant)
    }
}
