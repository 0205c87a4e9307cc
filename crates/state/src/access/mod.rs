//! Users, quotas and ACLs with Kafka's semantics.
//!
//! - `acl`: one ACL. `permissions`: authorization. `user`: names and credentials. `quota`: quotas.
//!
//! **Invariants.** Access is denied by default. A deny ACL overrides all allow ACLs.

mod acl;
mod permissions;
mod quota;
mod user;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

pub use acl::{Acl, AclOperation, AclPattern, AclResource, CLUSTER};
pub use permissions::{AccessRequest, AclIndex, Decision, InheritedAcls};
pub use quota::{Entity, Flow, Limits, limit, quota_to_proto, read_quota};
pub use user::{Creation, User, check_credential, check_name};

/// Maximum number of ACLs.
pub const ACLS_MAX: usize = 50_000;
/// Maximum number of quotas.
pub const QUOTAS_MAX: usize = 10_000;
/// Maximum number of users.
pub const USERS_MAX: usize = 50_000;

/// Access control state in the metadata.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Access {
    pub users: BTreeMap<String, User>,
    pub acls: BTreeSet<Acl>,
    pub quotas: BTreeMap<Entity, Limits>,
    /// A cluster-internal secret. Empty until the first user, ACL or quota is created.
    pub secret: Bytes,
}
