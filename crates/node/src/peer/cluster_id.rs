//! Keeps single calls within a cluster. They go to an address without a hello, and a broker of another cluster may listen there by now:
//! it would make changes in its own cluster, and say truthfully that the caller is no member.

use timberline_proto::error::{ApiError, Reason};
use tonic::Request;

use super::Peers;

/// Header with the id of the caller's cluster. Brokers that have no cluster yet, and older releases, send none.
const HEADER: &str = "timberline-cluster";

impl Peers {
    /// A request that only a broker of this cluster takes.
    pub(super) fn within_cluster<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let id = self.shared.cluster.borrow();
        if let Some(id) = id.parse().ok().filter(|_| !id.is_empty()) {
            request.metadata_mut().insert(HEADER, id);
        }
        request
    }

    /// The message of a request, unless it is meant for another cluster.
    ///
    /// # Errors
    /// `PEER_UNREACHABLE`: the broker that the caller wants is not here.
    pub(super) fn check_cluster<T>(&self, request: Request<T>) -> Result<T, ApiError> {
        let mine = self.shared.cluster.borrow();
        let theirs = request.metadata().get(HEADER);
        if theirs.is_some_and(|theirs| !mine.is_empty() && theirs != mine.as_str()) {
            let why = format!(
                "the address belongs to a broker of another cluster, {}",
                *mine
            );
            return Err(ApiError::new(Reason::PeerUnreachable, why));
        }
        Ok(request.into_inner())
    }
}
