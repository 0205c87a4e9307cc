//! The schema registry's calls: its REST API, its status and its role.

use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{self, ItemError, RegistryAction, RegistryRole};
use timberline_state::metadata::plan;
use timberline_state::metadata::table::{Table, Topic};
use timberline_state::topic::schemas::{DEFAULT_TOPIC, SchemaSettings};

use super::changes::Audited;
use crate::registry::{is_change, topic};
use crate::session::Session;
use crate::session::audit::Change;
use crate::session::forward::{LEADER_RESPONSE_TIMEOUT, leader_in};

/// How long a request is repeated while the topic's leader changes.
const LEADER_WAIT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The default of Confluent's registry and of Karapace.
const ELECTION_GROUP: &str = "schema-registry";
const TARGET_BYTES_MAX: usize = 8 << 10;

fn is_too_long(request: &v1::CallRegistryRequest) -> bool {
    request.target.len() > TARGET_BYTES_MAX
        || request.method == "PUT" && request.body.len() > TARGET_BYTES_MAX
}

pub(super) async fn call(
    session: &Session,
    request: v1::CallRegistryRequest,
) -> Result<v1::CallRegistryResponse, ApiError> {
    if is_too_long(&request) {
        return Err(ApiError::invalid(
            "target",
            format!("the path and query, or the settings, exceed {TARGET_BYTES_MAX} bytes"),
        ));
    }
    let (registry, started, is_deletion) = (
        &session.node.registry,
        Instant::now(),
        request.method == "DELETE",
    );
    loop {
        let mut result = registry.call(&request, Arc::new(session.clone())).await;
        if let (Err(redirect), false) = (&result, session.is_from_peer())
            && let Some(leader) = leader_in(redirect)
        {
            result = Box::pin(session.forward_to_leader(
                (leader, redirect),
                &request,
                LEADER_RESPONSE_TIMEOUT,
            ))
            .await;
        }
        if is_deletion && result.is_ok() {
            // Known IDs are served without asking the leader.
            let _ = Box::pin(registry.catch_up()).await;
        }
        let may_repeat = match result.as_ref().err().and_then(|error| error.reason) {
            Some(Reason::NotLeader | Reason::NoLeader | Reason::Draining) => true,
            // A second deletion of `latest` would delete another version.
            Some(Reason::Timeout | Reason::PeerUnreachable) => !is_deletion,
            _ => false,
        };
        if !may_repeat || session.is_from_peer() || started.elapsed() >= LEADER_WAIT {
            return result;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

pub(super) async fn describe(
    session: &Session,
    _: v1::DescribeRegistryRequest,
) -> Result<v1::RegistryStatus, ApiError> {
    session.confirm_metadata().await?;
    session.node.registry.status().await
}

fn or_default<'a>(name: &'a str, default: &'a str) -> &'a str {
    if name.is_empty() { default } else { name }
}

fn role_of(topic: &Topic) -> RegistryRole {
    SchemaSettings::of(&topic.config).role
}

pub(super) async fn alter(
    session: &Session,
    request: v1::AlterRegistryRequest,
) -> Result<v1::AlterRegistryResponse, ApiError> {
    let node = &session.node;
    node.controller.await_current_metadata().await?;
    let name = or_default(&request.topic, DEFAULT_TOPIC);
    let current = || plan::registry_topic(&node.metadata.table()).cloned();
    let named = node.metadata.table().topic_named(name).cloned();
    let change = match (request.action(), current(), named) {
        (RegistryAction::Unspecified, ..) => {
            return Err(ApiError::invalid("action", "the action is unknown"));
        }
        (RegistryAction::Enable, Some(topic), _) if topic.name == name => None,
        (RegistryAction::Enable, _, Some(topic)) => Some((topic, RegistryRole::Follower)),
        (RegistryAction::Enable, _, None) => {
            topic::create(&node.controller, name).await.map(|()| None)?
        }
        (RegistryAction::Disable, topic, _) => topic.zip(Some(RegistryRole::Unspecified)),
        (_, None, _) => return Err(topic::not_enabled()),
        (RegistryAction::Promote, Some(topic), _) => Some((topic, RegistryRole::Owner)),
        (RegistryAction::Demote, Some(topic), _) => Some((topic, RegistryRole::Follower)),
    };
    if let Some((topic, role)) = change.filter(|(topic, role)| role_of(topic) != *role) {
        if role == RegistryRole::Owner {
            Box::pin(check_promotable(session, &request)).await?;
        }
        let highest_id = match (role_of(&topic), role) {
            (RegistryRole::Owner, _) | (_, RegistryRole::Unspecified) => {
                Box::pin(node.registry.id_bound()).await
            }
            _ => 0,
        };
        let plan = |table: &Table| {
            if role == RegistryRole::Unspecified && !request.force {
                check_unused(table)?;
            }
            plan::set_registry_role(
                table,
                table
                    .topic(topic.id)
                    .ok_or_else(|| plan::unknown_topic(topic.id))?,
                role,
                highest_id,
            )
        };
        node.metadata.change("", plan).await?;
    }
    let response = current().map(|topic| v1::AlterRegistryResponse {
        role: role_of(&topic).into(),
        topic: topic.name.clone(),
    });
    Ok(response.unwrap_or_default())
}

fn check_unused(table: &Table) -> Result<(), ApiError> {
    match table
        .topics()
        .find(|topic| SchemaSettings::of(&topic.config).validates())
    {
        Some(topic) => Err(ApiError::invalid(
            "action",
            format!(
                "the topic `{}` validates its records, and would accept none until a registry is enabled again; `registry disable --force` permits that",
                topic.name
            ),
        )),
        None => Ok(()),
    }
}

async fn check_promotable(
    session: &Session,
    request: &v1::AlterRegistryRequest,
) -> Result<(), ApiError> {
    let group_id = or_default(&request.election_group, ELECTION_GROUP).to_owned();
    // The caller needs no right on that group, and its coordinator may be another broker.
    let broker = Session::new(&session.node, crate::session::Caller::broker());
    match broker
        .call(v1::DescribeGroupRequest {
            group_id,
            no_lag: true,
        })
        .await
    {
        Ok(group) if !group.members.is_empty() => {
            let message = format!(
                "the other registry is still running: its group `{}` has {} member(s)",
                group.group_id,
                group.members.len()
            );
            return Err(ApiError::new(Reason::GroupNotEmpty, message));
        }
        Err(error) if error.reason != Some(Reason::UnknownGroup) => return Err(error),
        _ => {}
    }
    let problem = session
        .node
        .registry
        .promotion_problem(request.force)
        .await?;
    problem.map_or(Ok(()), |problem| Err(ApiError::invalid("topic", problem)))
}

/// Some fields of a JSON object, as `name=value`.
fn fields(json: &[u8], names: &[&str]) -> String {
    let json: serde_json::Value = serde_json::from_slice(json).unwrap_or_default();
    let found = names
        .iter()
        .filter_map(|name| Some(format!("{name}={:.40}", json.get(name)?.to_string())));
    Vec::from_iter(found).join(" ")
}

impl Audited for v1::CallRegistryRequest {
    fn change(&self, _: &Session) -> Option<Change> {
        (!is_too_long(self) && is_change(self)).then(|| Change {
            objects: format!("{} {}", self.method, self.target),
            details: match self.method.as_str() {
                "PUT" => fields(&self.body, &["compatibility", "normalize", "mode", "maxId"]),
                _ => String::new(),
            },
        })
    }

    fn items(response: &v1::CallRegistryResponse) -> Vec<Option<ItemError>> {
        let error = || {
            ApiError::new(
                Reason::InvalidArgument,
                String::from_utf8_lossy(&response.body),
            )
            .to_item()
        };
        vec![(response.status != 200).then(error)]
    }

    fn affected(response: &v1::CallRegistryResponse) -> String {
        match response.body.starts_with(b"{") {
            true => fields(&response.body, &["id", "version"]),
            false => format!("versions={:.1000}", String::from_utf8_lossy(&response.body)),
        }
    }
}

impl Audited for v1::AlterRegistryRequest {
    fn change(&self, _: &Session) -> Option<Change> {
        let objects = format!("{:?}", self.action()).to_lowercase();
        Some(Change {
            objects,
            details: if self.force { "force" } else { "" }.to_owned(),
        })
    }

    fn affected(response: &v1::AlterRegistryResponse) -> String {
        response.topic.clone()
    }
}
