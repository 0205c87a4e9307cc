//! Unary requests handled by the group coordinator.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use timberline_base::activity::GroupHistory;
use timberline_coordinators::groups::Handle;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_proto::v1::{
    self, CommittedOffset, DeleteGroupRequest, DeleteGroupResponse, DeleteOffsetsRequest,
    DeleteOffsetsResponse, DeleteOffsetsResult, DescribeGroupRequest, DescribeGroupResponse,
    FetchOffsetsRequest, FetchOffsetsResponse, GroupPartition, ListGroupsRequest,
    ListGroupsResponse, RepairGroupRequest, RepairGroupResponse, ResetOffsetsRequest,
    ResetOffsetsResponse,
};
use timberline_replication::partition::Directory;
use timberline_replication::partition::TopicHandle;
use timberline_state::groups::core::api::GroupPhase;
use timberline_state::groups::core::api::{Description, GroupResponse, Input, OffsetSelection};
use timberline_state::groups::limits::ITEMS_MAX;
use timberline_state::groups::parts::TopicId;
use timberline_state::groups::parts::Tp;
use timberline_state::groups::record::Committed;
use timberline_state::metadata::table::id_bytes;
use timberline_state::topic::name::is_internal;

use super::{convert, lag, recreated};
use crate::session::confirm::is_known;
use crate::session::outcomes::undecided;
use crate::session::{Operation, Resource, Session};

/// The retry delay suggested while a group has offsets pending in a transaction.
const PENDING_RETRY_DELAY: Duration = Duration::from_millis(50);

pub(in crate::session::calls) fn check_count(count: usize) -> Result<(), ApiError> {
    if count == 0 || count > ITEMS_MAX {
        let reason = format!("a call must have 1 to {ITEMS_MAX} items");
        return Err(ApiError::invalid("items", reason));
    }
    Ok(())
}

/// Converts a failure to an error. Any other unexpected response is a bug.
pub(super) fn unexpected(reply: GroupResponse) -> ApiError {
    match reply {
        GroupResponse::Failed(error) => convert::error(&error),
        _ => ApiError::new(Reason::Internal, "unexpected response from the coordinator"),
    }
}

pub(super) async fn pending_offsets(
    _: &Session,
    handle: &Handle,
    request: &pb::PendingOffsetsRequest,
) -> Result<pb::PendingOffsetsResponse, ApiError> {
    let group: Arc<str> = Arc::from(request.group_id.as_str());
    let parts = pending(handle, &group).await?;
    let parts = parts.into_iter().map(|tp| pb::TransactionPart {
        topic_id: id_bytes(convert::uuid(tp.topic)),
        partition: tp.partition as i32,
    });
    Ok(pb::PendingOffsetsResponse {
        parts: parts.collect(),
    })
}

/// Partitions with offsets pending in unfinished transactions.
pub(super) async fn pending(handle: &Handle, group: &Arc<str>) -> Result<BTreeSet<Tp>, ApiError> {
    let group = Arc::clone(group);
    match handle.call(|call| Input::Pending { call, group }).await? {
        GroupResponse::Offsets(parts) => Ok(parts.into_iter().map(|(tp, _)| tp).collect()),
        other => Err(unexpected(other)),
    }
}

pub(super) async fn fetch_offsets(
    session: &Session,
    handle: &Handle,
    request: &FetchOffsetsRequest,
) -> Result<FetchOffsetsResponse, ApiError> {
    let node = &session.node;
    let selection = convert::selection(&node.directory, &request.topics)?;
    let group: Arc<str> = Arc::from(request.group_id.as_str());
    let pending = match request.settled {
        // Check for pending offsets before reading the committed ones. A transaction that ends in
        // between only causes a retry.
        true => pending(handle, &group).await?,
        false => BTreeSet::new(),
    };
    let reply = handle.call(|call| Input::Fetch {
        call,
        group,
        selection,
    });
    let offsets = match reply.await? {
        GroupResponse::Offsets(offsets) => offsets,
        other => return Err(unexpected(other)),
    };
    if offsets.iter().any(|(tp, _)| pending.contains(tp)) {
        let reason = "offsets of these partitions are in a transaction that has not ended";
        let error = ApiError::new(Reason::ConcurrentTransactions, reason);
        return Err(error.with_retry_after(PENDING_RETRY_DELAY));
    }
    Ok(visible_offsets(session, offsets))
}

/// Omits the topics that the caller may not describe.
pub(super) fn visible_offsets(
    session: &Session,
    mut offsets: Vec<(Tp, Option<Committed>)>,
) -> FetchOffsetsResponse {
    let mut visible = Vec::with_capacity(offsets.len());
    for of_topic in offsets.chunk_by_mut(|(a, _), (b, _)| a.topic == b.topic) {
        let topic = of_topic[0].0.topic;
        let name = convert::topic_name(&session.node.directory, topic);
        if !session.may_describe_topic(&name) {
            continue;
        }
        let topic_id = id_bytes(convert::uuid(topic));
        visible.extend(of_topic.iter_mut().map(|(tp, committed)| {
            let committed = committed.take();
            CommittedOffset {
                topic_id: topic_id.clone(),
                topic: name.clone(),
                error: None,
                partition: tp.partition as i32,
                offset: committed.as_ref().map(|committed| committed.offset),
                leader_epoch: committed
                    .as_ref()
                    .and_then(|committed| committed.leader_epoch),
                committed_at_ms: committed.as_ref().map(|committed| committed.at_ms),
                metadata: committed
                    .map(|committed| committed.metadata.into())
                    .unwrap_or_default(),
            }
        }));
    }
    FetchOffsetsResponse { offsets: visible }
}

pub(super) async fn reset_offsets(
    session: &Session,
    handle: &Handle,
    request: &ResetOffsetsRequest,
) -> Result<ResetOffsetsResponse, ApiError> {
    let node = &session.node;
    check_count(request.items.len())?;
    let known = |item: &v1::ResetOffsetsItem| {
        let mut numbers = item.partitions.iter().copied().map(Some).chain([None]);
        numbers.all(|number| is_known(&node.directory, item.topic.as_ref(), number))
    };
    if !request.items.iter().all(known) {
        node.controller.await_current_metadata().await?;
    }
    for item in &request.items {
        session.allow(Operation::Read, Resource::Named(item.topic.as_ref()))?;
    }
    let _claim = session
        .claim_consumer_group(handle, &request.group_id)
        .await?;
    let before = match describe(handle, &request.group_id).await {
        Ok(description) if description.summary.members > 0 => {
            let members = description.summary.members;
            return Err(convert::error(
                &timberline_state::groups::error::Error::NotEmpty(members),
            ));
        }
        Ok(description) => {
            let offsets = description.offsets.into_iter();
            offsets
                .map(|(tp, committed)| (tp, committed.offset))
                .collect()
        }
        // A reset may create the group.
        Err(error) if error.reason == Some(Reason::UnknownGroup) => HashMap::new(),
        Err(error) => return Err(error),
    };
    let mut results = lag::resolve_reset(node, &request.items, &before, false).await?;
    if request.validate_only {
        return Ok(ResetOffsetsResponse {
            results: results.into_iter().map(|(_, result)| result).collect(),
        });
    }
    let good = |(tp, result): &(Option<Tp>, _)| {
        let result: &timberline_proto::v1::ResetOffsetsResult = result;
        let fine = result.error.is_none();
        tp.filter(|_| fine).map(|tp| (tp, result.offset))
    };
    let offsets: Vec<(Tp, i64)> = results.iter().filter_map(good).collect();
    if offsets.is_empty() {
        return Ok(ResetOffsetsResponse {
            results: results.into_iter().map(|(_, result)| result).collect(),
        });
    }
    let group = Arc::from(request.group_id.as_str());
    let reply = handle.call(|call| Input::Reset {
        call,
        group,
        offsets,
    });
    let mut outcomes = match reply.await? {
        GroupResponse::Items(outcomes) => outcomes.into_iter().map(convert::item_outcome),
        other => return Err(unexpected(other)),
    };
    node.groups.histories.forget_progress(&request.group_id);
    for (_, result) in results.iter_mut().filter(|entry| good(entry).is_some()) {
        let outcome = outcomes.next();
        result.error = outcome.map_or_else(|| Some(undecided().to_item()), Result::err);
    }
    Ok(ResetOffsetsResponse {
        results: results.into_iter().map(|(_, result)| result).collect(),
    })
}

/// Lists the groups of all responding coordinators in the cluster.
pub(super) async fn list_cluster_wide(
    session: &Session,
    request: &ListGroupsRequest,
) -> Result<ListGroupsResponse, ApiError> {
    let node = &session.node;
    let mut response = list_locally(session, request).await?;
    let others = node.topology.live_brokers();
    let others = others.into_iter().filter(|id| *id != node.topology.me());
    let requests = others.map(|id| session.forward_to_coordinator(id, request));
    for reply in join_all(requests).await {
        match reply {
            Ok(more) => {
                response.groups.extend(more.groups);
                response.coordinators.extend(more.coordinators);
                response.errors.extend(more.errors);
            }
            Err(error) => response.errors.push(error.to_item()),
        }
    }
    response.groups.sort_by(|a, b| a.group_id.cmp(&b.group_id));
    // A group whose coordinator moved may be reported twice.
    response.groups.dedup_by(|a, b| a.group_id == b.group_id);
    response.coordinators.sort_unstable();
    response.coordinators.dedup();
    Ok(response)
}

/// Lists the groups that this broker coordinates.
pub(super) async fn list_locally(
    session: &Session,
    request: &ListGroupsRequest,
) -> Result<ListGroupsResponse, ApiError> {
    let (node, coordinators) = (&session.node, &session.node.groups);
    let active = coordinators.running.all();
    let requests = active.iter().map(async |(number, handle)| {
        let prefix = request.prefix.clone();
        let reply = handle.call(|call| Input::List { call, prefix }).await;
        let is_current = reply.is_ok() && coordinators.is_confirmed(*number, handle.term).await;
        (*number, reply, is_current)
    });
    let mut response = ListGroupsResponse::default();
    for (number, reply, is_current) in join_all(requests).await {
        match reply {
            // These groups are left to the new coordinator.
            Ok(GroupResponse::Groups(_)) if !is_current => {}
            Ok(GroupResponse::Groups(groups)) => {
                response.coordinators.push(number);
                let groups = groups
                    .iter()
                    .map(|entry| convert::summary(&node.topology, entry));
                let groups = groups.filter(|entry| session.may_describe_group(&entry.group_id));
                response.groups.extend(groups);
            }
            Ok(other) => response.errors.push(unexpected(other).to_item()),
            Err(error) => response.errors.push(error.to_item()),
        }
    }
    Ok(response)
}

pub(super) async fn describe(handle: &Handle, group: &str) -> Result<Description, ApiError> {
    let group = Arc::from(group);
    match handle.call(|call| Input::Describe { call, group }).await? {
        GroupResponse::Description(description) => Ok(*description),
        other => Err(unexpected(other)),
    }
}

pub(super) async fn describe_group(
    session: &Session,
    handle: &Handle,
    request: &DescribeGroupRequest,
) -> Result<DescribeGroupResponse, ApiError> {
    let node = &session.node;
    let mut description = describe(handle, &request.group_id).await?;
    recreated::update_assignments(&node.directory, &mut description);
    let former = match request.no_lag {
        true => Vec::new(),
        false => former_partitions(
            &node.directory,
            &description,
            &node.groups.histories.of(&request.group_id),
        ),
    };
    let mut response = DescribeGroupResponse {
        partitions: partitions(&node.directory, &description, former),
        ..without_partitions(session, &description)
    };
    let count = response.partitions.len();
    response
        .partitions
        .retain(|entry| session.may_describe_topic(&entry.topic));
    response.has_hidden_topics = response.partitions.len() < count;
    if !request.no_lag {
        lag::add(&node.replicas, &mut response.partitions).await;
    }
    Ok(response)
}

pub(super) fn without_partitions(
    session: &Session,
    description: &Description,
) -> DescribeGroupResponse {
    let (node, members) = (&session.node, description.members.iter());
    let summary = convert::summary(&node.topology, &description.summary);
    DescribeGroupResponse {
        group_id: summary.group_id,
        state: summary.state,
        assignor: summary.assignor,
        classic_kind: summary.classic_kind,
        group_epoch: description.epoch,
        coordinator_id: summary.coordinator_id,
        members: members
            .map(|entry| convert::member(&node.directory, entry))
            .collect(),
        partitions: Vec::new(),
        has_hidden_topics: false,
        dead_letter_topic: Some(description.dead_letter_topic.clone())
            .filter(|topic| !topic.is_empty() && session.may_describe_topic(topic))
            .unwrap_or_default(),
        reopened_records: description.reopened as i32,
    }
}

/// All partitions of the topics to which members subscribe, whether or not they are assigned.
pub(super) fn subscribed_partitions(directory: &Directory, description: &Description) -> Vec<Tp> {
    let members = || description.members.iter();
    let names = members().flat_map(|member| &member.subscription.topics);
    let names: BTreeSet<_> = names.filter(|name| !is_internal(name)).collect();
    let named = names.into_iter().filter_map(|name| directory.by_name(name));
    // A pattern's topics are known from the assignment.
    let by_pattern = members().filter(|member| member.subscription.pattern.is_some());
    let matched: BTreeSet<_> = by_pattern
        .flat_map(|member| member.target.iter())
        .map(|tp| tp.topic)
        .collect();
    let matched = matched
        .into_iter()
        .filter_map(|id| directory.by_id(convert::uuid(id)));
    named
        .chain(matched)
        .flat_map(|topic| partitions_of(&topic))
        .collect()
}

pub(super) fn partitions_of(topic: &TopicHandle) -> impl Iterator<Item = Tp> + use<> {
    let id = TopicId(topic.id.as_u128());
    (0..topic.partition_count() as u32).map(move |partition| Tp {
        topic: id,
        partition,
    })
}

/// Every partition that is subscribed, assigned or has a committed offset.
fn partitions(
    directory: &Directory,
    description: &Description,
    former: Vec<Tp>,
) -> Vec<GroupPartition> {
    let mut all: std::collections::BTreeMap<Tp, (Option<&str>, Option<&Committed>)> =
        std::collections::BTreeMap::new();
    all.extend(
        subscribed_partitions(directory, description)
            .into_iter()
            .chain(former)
            .map(|tp| (tp, (None, None))),
    );
    for member in &description.members {
        for tp in member.held.iter() {
            all.entry(tp).or_default().0 = Some(&member.id);
        }
    }
    for (tp, committed) in &description.offsets {
        all.entry(*tp).or_default().1 = Some(committed);
    }
    let mut names = HashMap::new();
    all.into_iter()
        .map(|(tp, (member, committed))| {
            let name = names
                .entry(tp.topic)
                .or_insert_with(|| convert::topic_name(directory, tp.topic));
            GroupPartition {
                topic_id: id_bytes(convert::uuid(tp.topic)),
                topic: name.clone(),
                partition: tp.partition as i32,
                member_id: member.unwrap_or_default().to_owned(),
                committed_offset: committed.map(|entry| entry.offset),
                committed_at_ms: committed.map(|entry| entry.at_ms),
                metadata: committed.map_or_else(String::new, |entry| entry.metadata.to_string()),
                ..GroupPartition::default()
            }
        })
        .collect()
}

pub(super) async fn delete_group(
    session: &Session,
    handle: &Handle,
    request: &DeleteGroupRequest,
) -> Result<DeleteGroupResponse, ApiError> {
    let group = Arc::from(request.group_id.as_str());
    match handle
        .call(|call| Input::DeleteGroup { call, group })
        .await?
    {
        GroupResponse::Done => {
            session.node.groups.histories.remove(&request.group_id);
            Ok(DeleteGroupResponse {})
        }
        other => Err(unexpected(other)),
    }
}

pub(super) async fn repair_group(
    _: &Session,
    handle: &Handle,
    request: &RepairGroupRequest,
) -> Result<RepairGroupResponse, ApiError> {
    let group = Arc::from(request.group_id.as_str());
    let reply = handle.call(|call| Input::Repair {
        call,
        group,
        dry_run: request.validate_only,
    });
    match reply.await? {
        GroupResponse::Repaired(repair) => Ok(RepairGroupResponse {
            unread_records: repair.unreadable as i32,
            offsets: repair.offsets as i32,
        }),
        other => Err(unexpected(other)),
    }
}

pub(super) async fn delete_offsets(
    session: &Session,
    handle: &Handle,
    request: &DeleteOffsetsRequest,
) -> Result<DeleteOffsetsResponse, ApiError> {
    let node = &session.node;
    check_count(request.topics.len())?;
    for entry in &request.topics {
        session.allow(Operation::Read, Resource::Named(entry.topic.as_ref()))?;
    }
    let selection = convert::selection(&node.directory, &request.topics)?;
    let whole_topics: BTreeSet<String> = match &selection {
        OffsetSelection::All => BTreeSet::new(),
        OffsetSelection::Selected(topics) => (topics.iter())
            .filter(|(_, partitions)| partitions.is_none())
            .filter_map(|(topic, _)| node.directory.by_id(convert::uuid(*topic)))
            .map(|topic| topic.name.clone())
            .collect(),
    };
    let group = Arc::from(request.group_id.as_str());
    let reply = handle.call(|call| Input::DeleteOffsets {
        call,
        group,
        selection,
    });
    match reply.await? {
        GroupResponse::Items(outcomes) => {
            let results = outcomes.into_iter().map(|entry| {
                let (Ok(tp) | Err((tp, _))) = entry;
                DeleteOffsetsResult {
                    topic_id: id_bytes(convert::uuid(tp.topic)),
                    partition: tp.partition as i32,
                    error: convert::item_outcome(entry).err(),
                }
            });
            let results: Vec<_> = results.collect();
            let names = |failed: bool| -> BTreeSet<String> {
                let selected = results.iter().filter(|at| at.error.is_some() == failed);
                let topics =
                    selected.filter_map(|at| node.directory.by_id_bytes(&at.topic_id).ok());
                topics.map(|topic| topic.name.clone()).collect()
            };
            // A topic that was read without a commit has no results.
            let names = &(&names(false) | &whole_topics) - &names(true);
            (node.groups.histories).forget_topics(&request.group_id, &names);
            Ok(DeleteOffsetsResponse { results })
        }
        other => Err(unexpected(other)),
    }
}

/// All partitions of the topics that the group has read, whether or not its members still do.
pub(super) fn former_partitions(
    directory: &Directory,
    description: &Description,
    history: &GroupHistory,
) -> Vec<Tp> {
    // Members may have left before their first commit.
    let last = (history.events.last()).filter(|_| description.summary.state != GroupPhase::Stable);
    let last = last.into_iter().flat_map(|event| &event.membership.topics);
    let recent = history.former_topics.iter().chain(last);
    let recent = recent.filter_map(|name| directory.by_name(name));
    let committed = description.offsets.iter();
    let committed: BTreeSet<_> = committed.map(|(tp, _)| convert::uuid(tp.topic)).collect();
    let all: BTreeSet<_> = recent.map(|topic| topic.id).chain(committed).collect();
    (all.into_iter().filter_map(|id| directory.by_id(id)))
        .flat_map(|topic| partitions_of(&topic))
        .collect()
}
