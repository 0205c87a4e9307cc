//! [`Admin`] methods for the schema registry.

use bytes::Bytes;
use futures::future::BoxFuture;
use timberline_proto::v1::{self, RegistryAction};

use crate::admin::Admin;
use crate::error::Result;

/// The feature level that the schema registry requires.
pub const REGISTRY_LEVEL: u32 = timberline_proto::levels::REGISTRY_LEVEL;

/// Who writes the registry's topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RegistryRole {
    /// The registry has no topic.
    None,
    /// Another registry or a mirror.
    Follower,
    /// Only this cluster's brokers.
    Owner,
}

impl RegistryRole {
    /// The lowercase name.
    pub fn as_str(self) -> &'static str {
        match self {
            RegistryRole::None => "none",
            RegistryRole::Follower => "follower",
            RegistryRole::Owner => "owner",
        }
    }

    fn from_wire(role: v1::RegistryRole) -> RegistryRole {
        match role {
            v1::RegistryRole::Unspecified => RegistryRole::None,
            v1::RegistryRole::Follower => RegistryRole::Follower,
            v1::RegistryRole::Owner => RegistryRole::Owner,
        }
    }
}

/// The state of the schema registry.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RegistryStatus {
    /// The cluster's role.
    pub role: RegistryRole,
    /// The topic that stores the schemas.
    pub topic: Option<String>,
    /// Subjects with a version that is not deleted.
    pub subjects: u64,
    /// Distinct IDs.
    pub schemas: u64,
    /// The approximate size of the state.
    pub stored_bytes: u64,
    /// Records of the topic that the registry cannot apply.
    pub unsupported_records: u64,
    /// What is wrong with the first of them.
    pub first_unsupported: Option<String>,
}

/// A response of the registry's REST API.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RegistryResponse {
    /// The HTTP status.
    pub status: u32,
    /// JSON, unless the path ends with `/schema`.
    pub body: Bytes,
}

impl Admin {
    /// Performs a request of the registry's REST API over gRPC. `target` is the percent-encoded path
    /// and query. An error of that API is a response with its status.
    ///
    /// # Errors
    /// `NOT_SUPPORTED` if the registry is not enabled, or it stays unavailable.
    pub fn call_registry(
        &self,
        method: &str,
        target: &str,
        body: Bytes,
    ) -> BoxFuture<'_, Result<RegistryResponse>> {
        let request = v1::CallRegistryRequest {
            method: method.to_owned(),
            target: target.to_owned(),
            body,
            basic_fields: false,
        };
        Box::pin(async move {
            let call = self.client.call("CallRegistry", |connection| {
                let request = request.clone();
                async move { connection.registry().call_registry(request).await }
            });
            let v1::CallRegistryResponse { status, body } = call.await?;
            Ok(RegistryResponse { status, body })
        })
    }

    /// Describes the registry.
    ///
    /// # Errors
    /// The request fails or times out.
    pub fn registry_status(&self) -> BoxFuture<'_, Result<RegistryStatus>> {
        Box::pin(async move {
            let call = self
                .client
                .call("DescribeRegistry", |connection| async move {
                    connection
                        .registry()
                        .describe_registry(v1::DescribeRegistryRequest {})
                        .await
                });
            let status = call.await?;
            Ok(RegistryStatus {
                role: RegistryRole::from_wire(status.role()),
                topic: Some(status.topic).filter(|name| !name.is_empty()),
                subjects: status.subjects,
                schemas: status.schemas,
                stored_bytes: status.stored_bytes,
                unsupported_records: status.unsupported_records,
                first_unsupported: Some(status.first_unsupported).filter(|text| !text.is_empty()),
            })
        })
    }

    /// Follows an existing topic, or creates it and becomes its owner. Returns the role.
    ///
    /// # Errors
    /// `NOT_SUPPORTED` below [`REGISTRY_LEVEL`]; `INVALID_ARGUMENT` if the topic is unsuitable.
    pub fn enable_registry(&self, topic: &str) -> BoxFuture<'_, Result<RegistryRole>> {
        self.alter_registry(v1::AlterRegistryRequest {
            topic: topic.to_owned(),
            ..request(RegistryAction::Enable)
        })
    }

    /// Makes a follower the owner. `force` ignores unsupported records.
    ///
    /// # Errors
    /// `GROUP_NOT_EMPTY` while the other registry's election group has members; `INVALID_ARGUMENT`.
    pub fn promote_registry(
        &self,
        election_group: &str,
        force: bool,
    ) -> BoxFuture<'_, Result<RegistryRole>> {
        self.alter_registry(v1::AlterRegistryRequest {
            election_group: election_group.to_owned(),
            force,
            ..request(RegistryAction::Promote)
        })
    }

    /// Lets another registry write the topic.
    ///
    /// # Errors
    /// `NOT_SUPPORTED` if the registry is not enabled.
    pub fn demote_registry(&self) -> BoxFuture<'_, Result<RegistryRole>> {
        self.alter_registry(request(RegistryAction::Demote))
    }

    /// Makes the registry's topic an ordinary one. Its records are kept.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` while a topic validates its records.
    pub fn disable_registry(&self) -> BoxFuture<'_, Result<RegistryRole>> {
        self.alter_registry(request(RegistryAction::Disable))
    }

    /// Like [`Admin::disable_registry`], but topics may validate their records. Their producers get a
    /// retriable error until a registry is enabled again.
    ///
    /// # Errors
    /// The request fails or times out.
    pub fn force_disable_registry(&self) -> BoxFuture<'_, Result<RegistryRole>> {
        self.alter_registry(v1::AlterRegistryRequest {
            force: true,
            ..request(RegistryAction::Disable)
        })
    }

    fn alter_registry(
        &self,
        request: v1::AlterRegistryRequest,
    ) -> BoxFuture<'_, Result<RegistryRole>> {
        Box::pin(async move {
            let call = self.client.call("AlterRegistry", |connection| {
                let request = request.clone();
                async move { connection.registry().alter_registry(request).await }
            });
            Ok(RegistryRole::from_wire(call.await?.role()))
        })
    }
}

fn request(action: RegistryAction) -> v1::AlterRegistryRequest {
    v1::AlterRegistryRequest {
        action: action.into(),
        ..v1::AlterRegistryRequest::default()
    }
}
