//! [`Admin`] methods for the schema registry.

use bytes::Bytes;
use timberline_proto::v1::{self, RegistryAction, RegistryRole};

use crate::admin::Admin;
use crate::error::Result;

/// The feature level that the schema registry requires.
pub const REGISTRY_LEVEL: u32 = timberline_proto::levels::REGISTRY_LEVEL;

impl Admin {
    /// Performs a request of the registry's REST API over gRPC. `target` is the percent-encoded path
    /// and query. An error of that API is a response with its status.
    ///
    /// # Errors
    /// `NOT_SUPPORTED` if the registry is not enabled, or it stays unavailable.
    pub async fn call_registry(
        &self,
        method: &str,
        target: &str,
        body: Bytes,
    ) -> Result<v1::CallRegistryResponse> {
        let request = v1::CallRegistryRequest {
            method: method.to_owned(),
            target: target.to_owned(),
            body,
            basic_fields: false,
        };
        self.call(request).await
    }

    /// Describes the registry.
    pub async fn registry_status(&self) -> Result<v1::RegistryStatus> {
        self.call(v1::DescribeRegistryRequest {}).await
    }

    /// Follows an existing topic, or creates it and becomes its owner. Returns the role.
    ///
    /// # Errors
    /// `NOT_SUPPORTED` below [`REGISTRY_LEVEL`]; `INVALID_ARGUMENT` if the topic is unsuitable.
    pub async fn enable_registry(&self, topic: &str) -> Result<RegistryRole> {
        self.alter_registry(v1::AlterRegistryRequest {
            topic: topic.to_owned(),
            ..request(RegistryAction::Enable, false)
        })
        .await
    }

    /// Makes a follower the owner. `force` ignores unsupported records.
    ///
    /// # Errors
    /// `GROUP_NOT_EMPTY` while the other registry's election group has members; `INVALID_ARGUMENT`.
    pub async fn promote_registry(
        &self,
        election_group: &str,
        force: bool,
    ) -> Result<RegistryRole> {
        self.alter_registry(v1::AlterRegistryRequest {
            election_group: election_group.to_owned(),
            ..request(RegistryAction::Promote, force)
        })
        .await
    }

    /// Lets another registry write the topic.
    ///
    /// # Errors
    /// `NOT_SUPPORTED` if the registry is not enabled.
    pub async fn demote_registry(&self) -> Result<RegistryRole> {
        self.alter_registry(request(RegistryAction::Demote, false))
            .await
    }

    /// Makes the registry's topic an ordinary one. Its records are kept.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` while a topic validates its records.
    pub async fn disable_registry(&self) -> Result<RegistryRole> {
        self.alter_registry(request(RegistryAction::Disable, false))
            .await
    }

    /// Like [`Admin::disable_registry`], but topics may validate their records. Their producers get a
    /// retriable error until a registry is enabled again.
    pub async fn force_disable_registry(&self) -> Result<RegistryRole> {
        self.alter_registry(request(RegistryAction::Disable, true))
            .await
    }

    async fn alter_registry(&self, request: v1::AlterRegistryRequest) -> Result<RegistryRole> {
        Ok(self.call(request).await?.role())
    }
}

fn request(action: RegistryAction, force: bool) -> v1::AlterRegistryRequest {
    v1::AlterRegistryRequest {
        action: action.into(),
        force,
        ..v1::AlterRegistryRequest::default()
    }
}
