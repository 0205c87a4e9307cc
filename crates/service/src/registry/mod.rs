//! The schema registry (ADR 0057).
//!
//! - `topic`: the registry's topic, as its leader and the controller see it.
//! - `service`: each broker's copy of the state, the API, validation and decoding.
//! - `absent`: replaces `service` in a build without the `registry` feature.

#[cfg(not(feature = "registry"))]
mod absent;
#[cfg(feature = "registry")]
mod service;
pub(crate) mod topic;

use std::sync::Arc;

use timberline_proto::error::ApiError;
use timberline_state::access::AclOperation;

#[cfg(not(feature = "registry"))]
pub use absent::Encoder;
#[cfg(not(feature = "registry"))]
pub(crate) use absent::{Decoder, Registry, is_change};
#[cfg(feature = "registry")]
pub use service::Encoder;
#[cfg(feature = "registry")]
pub(crate) use service::{Decoder, Registry, is_change};

/// A caller's ACLs for a subject, or for the cluster if there is no subject.
#[cfg_attr(not(feature = "registry"), expect(dead_code))]
pub(crate) trait SubjectAcls: Send + Sync {
    fn are_enforced(&self) -> bool;

    /// What the ACLs say, even if they are not enforced. Not audited.
    fn permits(&self, operation: AclOperation, subject: Option<&str>) -> bool;

    fn require(&self, operation: AclOperation, subject: Option<&str>) -> Result<(), ApiError>;
}

pub(crate) type Acls = Arc<dyn SubjectAcls>;

/// The number of IDs that are skipped if records may have some that this broker does not know.
const IDS_SKIPPED: i32 = 100_000;
