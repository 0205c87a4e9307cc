//! Restricts unary calls to one cluster. These calls have no handshake, and the target address may
//! now belong to a broker of another cluster. That broker would apply the change to its own
//! cluster, or report that the caller is not a member.

use timberline_proto::error::{ApiError, Reason};
use tonic::Request;

use super::Peers;

/// Header carrying the caller's cluster ID. Omitted by brokers that have not joined a cluster.
const HEADER: &str = "timberline-cluster";

impl Peers {
    /// Builds a request that only brokers in this cluster accept.
    pub(super) fn within_cluster<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let id = self.shared.cluster.borrow();
        if let Some(id) = id.parse().ok().filter(|_| !id.is_empty()) {
            request.metadata_mut().insert(HEADER, id);
        }
        request
    }

    /// Unwraps a request unless it is addressed to another cluster.
    ///
    /// # Errors
    /// `PEER_UNREACHABLE`, because this is not the broker that the caller intended to reach.
    pub(super) fn check_cluster<T>(&self, request: Request<T>) -> Result<T, ApiError> {
        let local_id = self.shared.cluster.borrow();
        let caller_id = request.metadata().get(HEADER);
        if caller_id.is_some_and(|caller_id| !local_id.is_empty() && caller_id != local_id.as_str())
        {
            let message = format!(
                "the address belongs to a broker of another cluster, {}",
                *local_id
            );
            return Err(ApiError::new(Reason::PeerUnreachable, message));
        }
        Ok(request.into_inner())
    }
}
