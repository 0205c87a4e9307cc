//! [`Admin`] methods for users, ACLs and quotas.

use std::time::Duration;

use futures::future::BoxFuture;
use timberline_login::{Credential, ITERATIONS, Mechanism};
use timberline_proto::v1;

use crate::admin::{Admin, request_id};
use crate::error::Result;

/// Defines an enum that mirrors a generated enum and has readable names.
macro_rules! named {
    ($(#[doc = $doc:literal])* $type:ident: $wire:ident { $($(#[doc = $about:literal])* $variant:ident = $name:literal,)* }) => {
        $(#[doc = $doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum $type { $($(#[doc = $about])* $variant,)* }

        impl $type {
            /// All variants.
            pub const ALL: &[$type] = &[$($type::$variant,)*];

            /// The lowercase name.
            pub fn as_str(self) -> &'static str {
                match self { $($type::$variant => $name,)* }
            }

            /// Parses a lowercase name.
            pub fn parse(name: &str) -> Option<$type> {
                Self::ALL.iter().copied().find(|one| one.as_str() == name)
            }

            fn to_wire(self) -> i32 {
                match self { $($type::$variant => v1::$wire::$variant.into(),)* }
            }

            fn from_wire(number: i32) -> Option<$type> {
                Self::ALL.iter().copied().find(|one| one.to_wire() == number)
            }
        }
    };
}

named! {
    /// An operation that an ACL allows or denies.
    AclOperation: AclOperation {
        /// All operations.
        All = "all",
        /// Consume records, or join a group.
        Read = "read",
        /// Produce records.
        Write = "write",
        /// Create the resource.
        Create = "create",
        /// Delete the resource or its records.
        Delete = "delete",
        /// Change the resource.
        Alter = "alter",
        /// List and describe the resource.
        Describe = "describe",
        /// Read the resource's configuration.
        DescribeConfigs = "describe-configs",
        /// Change the resource's configuration.
        AlterConfigs = "alter-configs",
        /// Obtain a producer ID without write permission on a topic.
        IdempotentWrite = "idempotent-write",
        /// Kafka's inter-broker operations.
        ClusterAction = "cluster-action",
    }
}

named! {
    /// The type of resource that an ACL applies to.
    AclResource: AclResource {
        /// A topic.
        Topic = "topic",
        /// A consumer group.
        Group = "group",
        /// The cluster: its brokers, users and ACLs.
        Cluster = "cluster",
        /// A transactional ID.
        TransactionalId = "transactional-id",
        /// A subject of the schema registry.
        Subject = "subject",
    }
}

/// An access control entry. Access is denied unless an ACL allows it, and deny takes precedence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl {
    /// The resource type.
    pub resource: AclResource,
    /// The resource name, or `*` for all. Empty for the cluster.
    pub name: String,
    /// Whether `name` is matched as a prefix.
    pub prefix: bool,
    /// The username, or `*` for all users.
    pub user: String,
    /// The client's IP address, or `*` for any.
    pub host: String,
    /// The operation to allow or deny.
    pub operation: AclOperation,
    /// Whether the ACL denies the operation.
    pub deny: bool,
}

/// The cluster's resource name in ACLs.
const CLUSTER: &str = "kafka-cluster";

impl Acl {
    fn to_wire(&self) -> v1::Acl {
        let is_cluster = self.resource == AclResource::Cluster;
        v1::Acl {
            resource: self.resource.to_wire(),
            name: match is_cluster {
                true => CLUSTER.to_owned(),
                false => self.name.clone(),
            },
            pattern: match self.prefix && !is_cluster {
                true => v1::AclPattern::Prefixed.into(),
                false => v1::AclPattern::Literal.into(),
            },
            user: self.user.clone(),
            host: self.host.clone(),
            operation: self.operation.to_wire(),
            deny: self.deny,
        }
    }

    /// Returns `None` for an unknown resource type or operation.
    fn from_wire(proto: v1::Acl) -> Option<Acl> {
        let resource = AclResource::from_wire(proto.resource)?;
        Some(Acl {
            resource,
            prefix: proto.pattern == i32::from(v1::AclPattern::Prefixed),
            name: match resource {
                AclResource::Cluster => String::new(),
                _ => proto.name,
            },
            user: proto.user,
            host: proto.host,
            operation: AclOperation::from_wire(proto.operation)?,
            deny: proto.deny,
        })
    }
}

/// Per-broker quotas for a user or client ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quota {
    /// The username, or `*` for the default quota.
    pub user: Option<String>,
    /// The Kafka client ID, or `*` for the default quota.
    pub client_id: Option<String>,
    /// Produce quota in bytes per second.
    pub produce_bytes: Option<u64>,
    /// Consume quota in bytes per second.
    pub consume_bytes: Option<u64>,
    /// Thread time that requests may use per second.
    pub request_time: Option<Duration>,
}

impl Quota {
    /// Whether `other` has the same user and client ID.
    pub fn has_entity_of(&self, other: &Quota) -> bool {
        (&self.user, &self.client_id) == (&other.user, &other.client_id)
    }
}

/// The result of an authorization check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessDecision {
    /// Whether the operation is allowed.
    pub allowed: bool,
    /// The deciding ACL, if any.
    pub acl: Option<Acl>,
    /// A human-readable reason.
    pub why: String,
}

/// Makes a call, cloning the request for each attempt.
macro_rules! call {
    ($admin:expr, $name:literal, $method:ident, $request:expr) => {{
        let request = $request;
        $admin
            .client
            .call($name, |connection| {
                let request = request.clone();
                async move { connection.access().$method(request).await }
            })
            .await
    }};
}

impl Admin {
    /// Returns a handle that can store passwords, ACLs and users' quotas while the brokers'
    /// `access.mode` is `off`, although they have no effect until it is turned on. Otherwise, those
    /// calls fail with `INVALID_ARGUMENT`.
    #[must_use]
    pub fn preparing_access(mut self, prepares: bool) -> Admin {
        self.prepares_access = prepares;
        self
    }

    /// Creates a user or changes the password. Only SCRAM verifiers are sent to the brokers.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`.
    pub fn set_password<'a>(
        &'a self,
        user: &'a str,
        password: &'a str,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let credential = |(mechanism, wire): (Mechanism, v1::ScramMechanism)| {
                let kept = Credential::new(mechanism, password, ITERATIONS);
                v1::ScramCredential {
                    mechanism: wire.into(),
                    iterations: kept.iterations,
                    salt: kept.salt.into(),
                    stored_key: kept.stored_key.into(),
                    server_key: kept.server_key.into(),
                }
            };
            let both = [
                (Mechanism::Sha256, v1::ScramMechanism::Sha256),
                (Mechanism::Sha512, v1::ScramMechanism::Sha512),
            ];
            let request = v1::AlterUserRequest {
                request_id: request_id(),
                name: user.to_owned(),
                set: both.map(credential).to_vec(),
                remove: Vec::new(),
                prepare: self.prepares_access,
            };
            call!(self, "AlterUser", alter_user, request).map(drop)
        })
    }

    /// Deletes a user but keeps the user's ACLs.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the user does not exist.
    pub fn delete_user<'a>(&'a self, user: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let users = call!(self, "ListUsers", list_users, v1::ListUsersRequest {})?.users;
            let known = users.into_iter().find(|entry| entry.name == user);
            let credentials = known.map(|entry| entry.credentials).unwrap_or_default();
            let request = v1::AlterUserRequest {
                request_id: request_id(),
                name: user.to_owned(),
                prepare: false,
                set: Vec::new(),
                remove: match credentials.is_empty() {
                    true => vec![v1::ScramMechanism::Sha256.into()],
                    false => credentials.iter().map(|entry| entry.mechanism).collect(),
                },
            };
            call!(self, "AlterUser", alter_user, request).map(drop)
        })
    }

    /// Lists the users that have a password.
    ///
    /// # Errors
    /// The request fails or times out.
    pub fn list_users(&self) -> BoxFuture<'_, Result<Vec<String>>> {
        Box::pin(async move {
            let response = call!(self, "ListUsers", list_users, v1::ListUsersRequest {})?;
            Ok(response.users.into_iter().map(|entry| entry.name).collect())
        })
    }

    /// Adds and removes ACLs atomically. Adding an existing ACL or removing a missing one has no
    /// effect.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`.
    pub fn alter_acls<'a>(
        &'a self,
        add: &'a [Acl],
        remove: &'a [Acl],
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let request = v1::AlterAclsRequest {
                request_id: request_id(),
                add: add.iter().map(Acl::to_wire).collect(),
                remove: remove.iter().map(Acl::to_wire).collect(),
                prepare: self.prepares_access,
            };
            call!(self, "AlterAcls", alter_acls, request).map(drop)
        })
    }

    /// Lists all ACLs, sorted by resource.
    ///
    /// # Errors
    /// The request fails or times out.
    pub fn list_acls(&self) -> BoxFuture<'_, Result<Vec<Acl>>> {
        Box::pin(async move {
            let response = call!(self, "ListAcls", list_acls, v1::ListAclsRequest {})?;
            Ok(response
                .acls
                .into_iter()
                .filter_map(Acl::from_wire)
                .collect())
        })
    }

    /// Replaces all quotas of a user or client ID. Unset quotas are removed.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`.
    pub fn set_quota<'a>(&'a self, quota: &'a Quota) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let quota = quota.clone();
            let request = v1::AlterQuotaRequest {
                request_id: request_id(),
                prepare: self.prepares_access,
                quota: Some(v1::Quota {
                    user: quota.user,
                    client_id: quota.client_id,
                    produce_bytes: quota.produce_bytes,
                    consume_bytes: quota.consume_bytes,
                    request_micros: quota.request_time.map(|time| time.as_micros() as u64),
                }),
            };
            call!(self, "AlterQuota", alter_quota, request).map(drop)
        })
    }

    /// Lists all quotas.
    ///
    /// # Errors
    /// The request fails or times out.
    pub fn list_quotas(&self) -> BoxFuture<'_, Result<Vec<Quota>>> {
        Box::pin(async move {
            let response = call!(self, "ListQuotas", list_quotas, v1::ListQuotasRequest {})?;
            let quotas = response.quotas.into_iter().map(|proto| Quota {
                user: proto.user,
                client_id: proto.client_id,
                produce_bytes: proto.produce_bytes,
                consume_bytes: proto.consume_bytes,
                request_time: proto.request_micros.map(Duration::from_micros),
            });
            Ok(quotas.collect())
        })
    }

    /// Reports whether a user may perform an operation, and which ACL decides.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`.
    pub fn explain_access<'a>(
        &'a self,
        user: &'a str,
        host: &'a str,
        operation: AclOperation,
        resource: AclResource,
        name: &'a str,
    ) -> BoxFuture<'a, Result<AccessDecision>> {
        Box::pin(async move {
            let request = v1::ExplainAccessRequest {
                user: user.to_owned(),
                host: host.to_owned(),
                operation: operation.to_wire(),
                resource: resource.to_wire(),
                name: name.to_owned(),
            };
            let response = call!(self, "ExplainAccess", explain_access, request)?;
            Ok(AccessDecision {
                allowed: response.allowed,
                acl: response.acl.and_then(Acl::from_wire),
                why: response.why,
            })
        })
    }
}
