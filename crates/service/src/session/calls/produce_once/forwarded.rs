//! Forwards a call's records to their partition's leader.

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{ItemError, ProduceOnceRequest};

use super::{Stored, records_per_call};
use crate::session::Session;
use crate::session::forward::LEADER_RESPONSE_TIMEOUT;
use crate::session::outcomes::undecided;

/// The records of a partition that another broker leads.
pub(super) struct Forwarded {
    pub(super) partition: i32,
    pub(super) leader: i32,
    /// The `NOT_LEADER` error that names the leader.
    pub(super) redirect: ApiError,
    /// The records' indexes in the request.
    pub(super) indexes: Vec<usize>,
}

impl Forwarded {
    /// Returns each record's outcome. Sends as many calls as the size limit between brokers
    /// requires. After a failed call, the remaining records fail too, so that none overtakes another.
    ///
    /// # Errors
    /// The first call has failed.
    pub(super) async fn perform(
        &self,
        session: &Session,
        request: &ProduceOnceRequest,
    ) -> Result<Vec<Result<Stored, ItemError>>, ApiError> {
        let is_idempotent = request.producer_id.is_some();
        let mut outcomes = Vec::with_capacity(self.indexes.len());
        while outcomes.len() < self.indexes.len() {
            let rest = self.indexes[outcomes.len()..].iter();
            let rest = rest.map(|&at| &request.records[at]);
            let count = match is_idempotent {
                true => rest.len(),
                false => records_per_call(rest.clone()),
            };
            let call = ProduceOnceRequest {
                topic: request.topic.clone(),
                partition: Some(self.partition),
                records: rest.take(count).cloned().collect(),
                ..*request
            };
            let to = (self.leader, &self.redirect);
            let response = session.forward_to_leader(to, &call, LEADER_RESPONSE_TIMEOUT);
            match response.await.and_then(|response| {
                (response.results.len() == count)
                    .then_some(response.results)
                    .ok_or_else(undecided)
            }) {
                Ok(results) => outcomes.extend(results.into_iter().map(Stored::from_result)),
                // As on the leader, a record that is too large does not affect the others.
                Err(error) if error.reason == Some(Reason::MessageTooLarge) && !is_idempotent => {
                    outcomes.resize(outcomes.len() + count, Err(error.to_item()));
                }
                Err(error) if outcomes.is_empty() => return Err(error),
                Err(error) => outcomes.resize(self.indexes.len(), Err(error.to_item())),
            }
        }
        Ok(outcomes)
    }
}
