//! Reads the schema registry's REST API with the visitor's permissions.

use axum::http::Uri;
use axum::response::Response;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::CallRegistryRequest;
use timberline_service::Session;

use super::response::json;

const PREFIX: &str = "/console/api/registry";

/// The registry's path and query in a console URL.
pub(super) fn target_of(uri: &Uri) -> Option<&str> {
    uri.path_and_query()?
        .as_str()
        .strip_prefix(PREFIX)
        .filter(|target| target.starts_with('/'))
}

pub(super) async fn get(visitor: &Session, target: &str) -> Result<Response, ApiError> {
    let request = CallRegistryRequest {
        method: "GET".to_owned(),
        target: target.to_owned(),
        ..CallRegistryRequest::default()
    };
    let response = visitor.call(request).await?;
    if response.status == 200 {
        return Ok(json(response.body.into()));
    }
    let error: serde_json::Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let message = error["message"].as_str().unwrap_or_default();
    Err(match response.status {
        403 => ApiError::new(Reason::PermissionDenied, message),
        404 => super::not_found(message),
        _ => ApiError::new(Reason::InvalidArgument, message),
    })
}
