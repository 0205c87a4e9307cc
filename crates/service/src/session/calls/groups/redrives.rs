//! The coordinator's part in redrives, and the reports of members that run handlers.

use std::sync::Arc;

use timberline_coordinators::groups::Handle;
use timberline_proto::error::ApiError;
use timberline_proto::internal::{GroupRedriveRequest, GroupRedriveResponse};
use timberline_proto::levels::GROUP_REDRIVE_LEVEL;
use timberline_proto::v1::{ReportHandlersRequest, ReportHandlersResponse};
use timberline_state::groups::core::api::{GroupResponse, Input};

use super::calls::{check_count, unexpected};
use crate::session::{Operation, Resource, Session};

/// The coordinator keeps this much of each text of a wait.
const TEXT_BYTES_MAX: usize = 500;

pub(super) async fn report_handlers(
    session: &Session,
    handle: &Handle,
    request: &ReportHandlersRequest,
) -> Result<ReportHandlersResponse, ApiError> {
    check_count((request.finished.len() + request.missing.len()).max(1))?;
    let (node, mut report) = (&session.node, Box::new(request.clone()));
    let topic = &mut report.dead_letter_topic;
    if node.metadata.table().feature_level() < GROUP_REDRIVE_LEVEL
        || node.directory.by_name(topic).is_none()
        || !session.may(Operation::Write, Resource::Topic(topic))
    {
        topic.clear();
    }
    if let Some(wait) = &mut report.wait {
        for text in [&mut wait.error, &mut wait.topic] {
            *text = text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
        }
    }
    let group = Arc::from(request.group_id.as_str());
    let response = handle.call(|call| Input::ReportHandlers {
        call,
        group,
        report,
    });
    let mut reopened = match response.await? {
        GroupResponse::Reopened(reopened) => reopened,
        other => return Err(unexpected(other)),
    };
    reopened.retain_mut(|record| {
        let topic = node.directory.by_id_bytes(&record.topic_id);
        record.topic = topic.map(|topic| topic.name.clone()).unwrap_or_default();
        !record.topic.is_empty() && session.may_describe_topic(&record.topic)
    });
    Ok(ReportHandlersResponse { reopened })
}

pub(super) async fn step(
    _: &Session,
    handle: &Handle,
    request: &GroupRedriveRequest,
) -> Result<GroupRedriveResponse, ApiError> {
    let (group, request) = (
        Arc::from(request.group_id.as_str()),
        Box::new(request.clone()),
    );
    match handle
        .call(|call| Input::Redrive {
            call,
            group,
            request,
        })
        .await?
    {
        GroupResponse::Redriven(redriven) => Ok(GroupRedriveResponse { redriven }),
        other => Err(unexpected(other)),
    }
}
