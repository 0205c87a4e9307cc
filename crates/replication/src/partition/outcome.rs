//! The result of a proposal.

use timberline_proto::error::ApiError;
use timberline_replica::Acked;

/// The result of a proposal. Errors are rare and large, so they are boxed.
pub type Outcome = Result<Acked, Box<ApiError>>;
