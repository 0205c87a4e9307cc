//! Transactions in a partition. The first batch needs the transaction number under which the
//! coordinator registered the partition. The end marker carries the same number and is idempotent.

use timberline_consensus::Proposal;
use timberline_record::BatchHeader;
use timberline_storage::Marker;

use super::{BurstContext, Replica};
use crate::bugs::Bug;
use crate::host::Host;
use crate::rejection::{Rejection, TransactionFault};

impl<O: Host> Replica<O> {
    /// Checks the batch against its producer's open transaction. `registered` is the number of the
    /// transaction it starts.
    pub(super) fn check_transaction(
        &self,
        header: &BatchHeader,
        registered: Option<i32>,
    ) -> Result<(), Rejection> {
        if header.producer_id < 0 {
            return Ok(());
        }
        let known = self.log().transaction_of(header.producer_id);
        let fault = match (header.is_transactional(), known.open_epoch) {
            (false, None) => return Ok(()),
            (false, Some(_)) => TransactionFault::Outside,
            (true, Some(epoch)) if epoch == header.producer_epoch => return Ok(()),
            // A transaction that has ended cannot be reopened.
            (true, _) if registered.is_none_or(|number| number <= known.ended) => {
                TransactionFault::NotRegistered
            }
            (true, _) if !self.log().may_open_transaction() => TransactionFault::TooMany,
            (true, _) => return Ok(()),
        };
        Err(Rejection::Transaction(Box::new(*header), fault))
    }

    /// Ends a transaction and responds once the marker is committed, even for a duplicate.
    pub(crate) fn end_transaction(
        &mut self,
        marker: Marker,
        mut waiter: O::Waiter,
        context: &mut BurstContext<'_, O>,
    ) {
        let leads = self
            .group
            .check_leader()
            .map_err(|error| self.rejection(error));
        let known = self.log().transaction_of(marker.producer_id);
        let done = leads.and_then(|()| match known.ended >= marker.number {
            true => Ok(known.ended_at),
            false => {
                let appended = self.propose(&Proposal::Marker(marker), context)?;
                Ok(appended.index)
            }
        });
        match done {
            Ok(index) => {
                context.host.appended(&mut waiter);
                let acked = self.acked_at(index);
                if context.settings.has_bug(Bug::AckMarkerEarly) {
                    return context.host.respond(&self.partition, waiter, Ok(acked));
                }
                self.respond_when_committed(acked, Some(waiter));
            }
            Err(error) => context.host.respond(&self.partition, waiter, Err(error)),
        }
    }
}
