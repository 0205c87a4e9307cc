//! The role of a primary or standby cluster. See `timberline_archive::backup::standby`.

use timberline_archive::backup::standby::requests;
use timberline_proto::error::ApiError;
use timberline_proto::v1;

use crate::session::Session;

pub(super) async fn describe(
    session: &Session,
    _: v1::DescribeRoleRequest,
) -> Result<v1::DescribeRoleResponse, ApiError> {
    session.confirm_metadata().await?;
    let status = Some(requests::describe(&session.node.backup));
    Ok(v1::DescribeRoleResponse { status })
}

pub(super) async fn follow(
    session: &Session,
    request: v1::FollowPrimaryRequest,
) -> Result<v1::FollowPrimaryResponse, ApiError> {
    let status = Some(Box::pin(requests::follow(&session.node.backup, &request.url)).await?);
    Ok(v1::FollowPrimaryResponse { status })
}

pub(super) async fn register(
    session: &Session,
    request: v1::RegisterStandbyRequest,
) -> Result<v1::RegisterStandbyResponse, ApiError> {
    let status = Some(Box::pin(requests::register(&session.node.backup, &request.url)).await?);
    Ok(v1::RegisterStandbyResponse { status })
}

pub(super) async fn fail_over(
    session: &Session,
    request: v1::FailOverRequest,
) -> Result<v1::FailOverResponse, ApiError> {
    let plan = Some(Box::pin(requests::fail_over(&session.node.backup, request)).await?);
    Ok(v1::FailOverResponse { plan })
}

pub(super) async fn switch_over(
    session: &Session,
    request: v1::SwitchOverRequest,
) -> Result<v1::SwitchOverResponse, ApiError> {
    let status = Some(Box::pin(requests::switch_over(&session.node.backup, request)).await?);
    Ok(v1::SwitchOverResponse { status })
}

pub(super) async fn detach(
    session: &Session,
    request: v1::DetachClusterRequest,
) -> Result<v1::DetachClusterResponse, ApiError> {
    let status = Some(Box::pin(requests::detach(&session.node.backup, request.force)).await?);
    Ok(v1::DetachClusterResponse { status })
}

pub(super) async fn resume(
    session: &Session,
    _: v1::ResumePrimaryRequest,
) -> Result<v1::ResumePrimaryResponse, ApiError> {
    let status = Some(Box::pin(requests::resume(&session.node.backup)).await?);
    Ok(v1::ResumePrimaryResponse { status })
}
