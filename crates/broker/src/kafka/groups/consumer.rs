//! The consumer group protocol (KIP-848). Each polling member is backed by an ordinary membership,
//! which receives changes as they happen. A heartbeat response carries the changes since the
//! previous one.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use timberline_kafka::Code;
use timberline_kafka::messages::consumer_group_heartbeat as heartbeat;
use timberline_proto::detail;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    Hello, JoinAssignment, JoinHeartbeat, JoinHello, JoinLeave, Subscription, TopicPartitions,
    join_request, join_response,
};
use timberline_runtime::sync::Mutex;
use timberline_service::{Member, MemberEvent, Operation, Resource};

use super::{code, timing};
use crate::kafka::Client;
use crate::kafka::cluster::uuid;
use crate::kafka::response::HandlerResult;

/// Special member epochs: join, leave, and leave temporarily.
const JOIN_EPOCH: i32 = 0;
const LEAVE_EPOCH: i32 = -1;
const STATIC_LEAVE_EPOCH: i32 = -2;
/// How long a new member waits for its first assignment, which comes at once unless the coordinator
/// is busy.
const FIRST_ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// The least time between two searches for inactive members, each of which visits all members.
const EVICTION_INTERVAL: Duration = Duration::from_secs(10);
/// Maps Kafka's assignor names to Timberline's.
const ASSIGNORS: [(&str, &str); 2] = [("uniform", "sticky"), ("range", "range")];

/// Kafka's name for one of Timberline's assignors.
pub(super) fn kafka_assignor(name: &str) -> &str {
    let known = ASSIGNORS.iter().find(|(_, native)| *native == name);
    known.map_or(name, |(kafka, _)| kafka)
}

/// A group ID and a member ID.
pub(super) type MemberKey = (String, String);

/// Members coordinated by this broker. Bounded by the coordinators' member limits; inactive members
/// are evicted.
#[derive(Default)]
pub(in crate::kafka) struct Members(Mutex<Known>);

#[derive(Default)]
struct Known {
    by_id: HashMap<MemberKey, Arc<tokio::sync::Mutex<Consumer>>>,
    /// The newest member of each group and instance ID.
    by_instance: HashMap<(String, String), Weak<tokio::sync::Mutex<Consumer>>>,
    evicted_at: Option<Instant>,
}

pub(super) struct Consumer {
    member: Member,
    subscription: Subscription,
    session: Duration,
    last_heartbeat: Instant,
    /// The latest assignment.
    assignment: JoinAssignment,
    assignment_sent: bool,
    /// The partitions the member last reported owning; `None` if it has not reported to this
    /// coordinator.
    owned: Option<Vec<(bytes::Bytes, Vec<i32>)>>,
    instance: Option<String>,
    /// Whether the member uses the classic protocol in a group with server-side assignment.
    pub(super) is_classic: bool,
    /// The connection of the last heartbeat.
    connection: Weak<()>,
}

impl Members {
    pub(super) fn get(&self, name: &MemberKey) -> Option<Arc<tokio::sync::Mutex<Consumer>>> {
        self.0.lock().by_id.get(name).cloned()
    }

    fn insert(&self, name: MemberKey, consumer: Consumer) {
        let mut all = self.0.lock();
        if all
            .evicted_at
            .is_none_or(|at| at.elapsed() >= EVICTION_INTERVAL)
        {
            all.evicted_at = Some(Instant::now());
            all.by_id.retain(|_, entry| {
                let silent = entry.try_lock();
                silent.is_ok_and(|entry| entry.last_heartbeat.elapsed() < 2 * entry.session)
                    || Arc::strong_count(entry) > 1
            });
            all.by_instance.retain(|_, entry| entry.strong_count() > 0);
        }
        let instance = consumer.instance.clone();
        let entry = Arc::new(tokio::sync::Mutex::new(consumer));
        if let Some(instance) = instance {
            all.by_instance
                .insert((name.0.clone(), instance), Arc::downgrade(&entry));
        }
        all.by_id.insert(name, entry);
    }

    /// Whether a member with this instance ID is connected and within its session timeout. A
    /// stopped member has no connection, so its successor takes over immediately.
    fn is_instance_active(&self, group: &str, instance: &str) -> bool {
        let name = (group.to_owned(), instance.to_owned());
        let entry = self.0.lock().by_instance.get(&name).and_then(Weak::upgrade);
        entry.is_some_and(|entry| {
            entry.try_lock().is_ok_and(|entry| {
                entry.connection.strong_count() > 0
                    && entry.last_heartbeat.elapsed() < entry.session
            })
        })
    }

    /// The IDs of a group's members that use the classic protocol.
    pub(super) async fn classic_ids(&self, group: &str) -> HashSet<String> {
        let members: Vec<_> = (self.0.lock().by_id.iter())
            .filter(|((of, _), _)| of == group)
            .map(|((_, id), entry)| (id.clone(), Arc::clone(entry)))
            .collect();
        let mut ids = HashSet::new();
        for (id, entry) in members {
            ids.extend(entry.lock().await.is_classic.then_some(id));
        }
        ids
    }

    pub(super) fn remove(&self, name: &MemberKey) {
        self.0.lock().by_id.remove(name);
    }

    /// Like [`Members::remove`], but does nothing if another membership has replaced this one.
    pub(super) fn remove_if_current(
        &self,
        name: &MemberKey,
        entry: &Arc<tokio::sync::Mutex<Consumer>>,
    ) {
        let all = &mut self.0.lock().by_id;
        if all.get(name).is_some_and(|known| Arc::ptr_eq(known, entry)) {
            all.remove(name);
        }
    }
}

/// Normalizes partition lists for comparison.
fn sorted(parts: impl Iterator<Item = (bytes::Bytes, Vec<i32>)>) -> Vec<(bytes::Bytes, Vec<i32>)> {
    let mut parts: Vec<_> = parts.filter(|(_, numbers)| !numbers.is_empty()).collect();
    parts
        .iter_mut()
        .for_each(|(_, numbers)| numbers.sort_unstable());
    parts.sort_unstable();
    parts
}

fn owned(parts: &[heartbeat::TopicPartitions]) -> Vec<(bytes::Bytes, Vec<i32>)> {
    let parts = parts.iter().map(|entry| {
        let id = bytes::Bytes::copy_from_slice(entry.topic_id.as_bytes());
        (id, entry.partitions.clone())
    });
    sorted(parts)
}

fn named(parts: &[(bytes::Bytes, Vec<i32>)]) -> Vec<TopicPartitions> {
    let parts = parts.iter().map(|(topic_id, partitions)| TopicPartitions {
        topic_id: topic_id.clone(),
        topic: String::new(),
        partitions: partitions.clone(),
    });
    parts.collect()
}

/// The request's subscription, if it carries one.
fn subscription(request: &heartbeat::Request) -> Option<Subscription> {
    if request.subscribed_topic_names.is_none() && request.subscribed_topic_regex.is_none() {
        return None;
    }
    let pattern = request.subscribed_topic_regex.clone();
    Some(Subscription {
        topics: request.subscribed_topic_names.clone().unwrap_or_default(),
        topic_pattern: pattern.filter(|pattern| !pattern.is_empty()),
        wait_for_topics: true,
    })
}

pub(in crate::kafka) async fn heartbeat(
    client: &Client,
    request: heartbeat::Request,
    _: i16,
) -> HandlerResult<heartbeat::Response> {
    let id = match request.member_id.as_str() {
        "" => uuid::Uuid::new_v4().to_string(),
        id => id.to_owned(),
    };
    let name = (request.group_id.clone(), id.clone());
    // Authorize before the lookup: the membership may belong to another user.
    let group = Resource::Group(&request.group_id);
    let allowed = client.session.allow(Operation::Read, group);
    let response = match (&allowed, request.member_epoch) {
        (Err(cause), _) => Err(cause.clone()),
        (_, JOIN_EPOCH) => join(client, &request, &name).await,
        (_, LEAVE_EPOCH | STATIC_LEAVE_EPOCH) => leave(client, &request, &name).await,
        _ => continue_membership(client, &request, &name).await,
    };
    Ok(response.unwrap_or_else(|cause| {
        if allowed.is_ok() {
            client.members().remove(&name);
            let wanted = subscription(&request);
            if request.member_epoch == JOIN_EPOCH || wanted.is_some() {
                let (instance, wanted) =
                    (request.instance_id.as_deref(), wanted.unwrap_or_default());
                let wanted = (&wanted.topics[..], wanted.topic_pattern.is_some());
                (client.session).record_rejection(&request.group_id, instance, wanted, &cause);
            }
        }
        let code = match cause.reason {
            Some(Reason::MemberFenced) => Code::FencedMemberEpoch,
            Some(Reason::InstanceFenced) if cause.has_detail(detail::INSTANCE_IN_USE) => {
                Code::UnreleasedInstanceId
            }
            Some(Reason::InconsistentAssignor) if cause.field.is_some() => {
                Code::UnsupportedAssignor
            }
            _ => code(&cause),
        };
        heartbeat::Response {
            error_code: code.number(),
            error_message: Some(cause.message),
            member_id: Some(id),
            ..heartbeat::Response::default()
        }
    }))
}

async fn join(
    client: &Client,
    request: &heartbeat::Request,
    name: &MemberKey,
) -> Result<heartbeat::Response, ApiError> {
    client.members().remove(name);
    if let Some(instance) = &request.instance_id
        && client.members().is_instance_active(&name.0, instance)
    {
        let cause = format!(
            "another member runs as `{instance}`: stop it first, or use another group.instance.id"
        );
        return Err(
            ApiError::new(Reason::InstanceFenced, cause).with_detail(detail::INSTANCE_IN_USE, true)
        );
    }
    begin(client, request, name, (None, 0)).await?;
    let consumer = client.members().get(name).ok_or_else(unknown)?;
    let mut consumer = consumer.lock().await;
    Ok(consumer.response(client, name, true))
}

fn unknown() -> ApiError {
    ApiError::new(
        Reason::MemberFenced,
        "this coordinator does not know the member: it must rejoin",
    )
}

/// Starts a membership, or resumes one from another connection or coordinator. Only classic members
/// have a session timeout of their own; others pass 0.
pub(super) async fn begin(
    client: &Client,
    request: &heartbeat::Request,
    name: &MemberKey,
    (returning, session_ms): (Option<i64>, i32),
) -> Result<(), ApiError> {
    let assignor = match request.server_assignor.as_deref() {
        None | Some("") => "",
        Some(wanted) => {
            let known = ASSIGNORS
                .iter()
                .find(|(kafka_name, _)| *kafka_name == wanted);
            known.map(|(_, native_name)| *native_name).ok_or_else(|| {
                let cause = format!("no assignor named `{wanted}`; use uniform or range");
                ApiError::new(Reason::InconsistentAssignor, cause).with_field("server_assignor")
            })?
        }
    };
    let subscription = subscription(request).ok_or_else(unknown)?;
    let parts = owned(request.topic_partitions.as_deref().unwrap_or_default());
    let is_classic = session_ms != 0;
    let requested_ms = request.rebalance_timeout_ms.max(0);
    let (session_timeout_ms, rebalance_timeout_ms) = match is_classic {
        true => (session_ms.into(), super::rebalance_timeout_ms(requested_ms)),
        false => {
            let session_ms = timing::session_ms(client, &name.0);
            (session_ms, timing::rebalance_ms(requested_ms, session_ms))
        }
    };
    let hello = JoinHello {
        hello: Some(Hello {
            software: client.short_name().to_owned(),
            protocol_version: 1,
            rack: request.rack_id.clone().unwrap_or_default(),
        }),
        group_id: name.0.clone(),
        member_id: returning.map(|_| name.1.clone()),
        member_epoch: returning,
        new_member_id: returning.is_none().then(|| name.1.clone()),
        instance_id: request.instance_id.clone(),
        subscription: Some(subscription.clone()),
        assignor: assignor.to_owned(),
        session_timeout_ms,
        rebalance_timeout_ms,
        client_id: client.short_name().to_owned(),
        owned: named(&parts),
        ..JoinHello::default()
    };
    let member = client.session.join_and_vote(hello).await?;
    let mut consumer = Consumer::of(client, request, member);
    consumer.is_classic = is_classic;
    consumer.subscription = subscription;
    consumer.owned = Some(parts);
    consumer.first_assignment().await?;
    client.members().insert(name.clone(), consumer);
    Ok(())
}

/// Resumes a member that moved from another coordinator. The member's request contains only the
/// fields that changed.
async fn resume(
    client: &Client,
    request: &heartbeat::Request,
    name: &MemberKey,
) -> Result<(), ApiError> {
    let epoch = Some(request.member_epoch.into());
    let parts = request.topic_partitions.as_deref().map(owned);
    let held = parts.as_deref().map(named);
    let member = client
        .session
        .resume((&name.0, &name.1), epoch, held.as_deref());
    let mut consumer = Consumer::of(client, request, member.await?);
    consumer.owned = parts;
    consumer.first_assignment().await?;
    if epoch == Some(consumer.assignment.member_epoch) {
        // The assignment is unchanged.
        consumer.owned.get_or_insert(consumer.assigned_partitions());
    }
    client.members().insert(name.clone(), consumer);
    Ok(())
}

async fn continue_membership(
    client: &Client,
    request: &heartbeat::Request,
    name: &MemberKey,
) -> Result<heartbeat::Response, ApiError> {
    let epoch = request.member_epoch;
    let consumer = match client.members().get(name) {
        Some(consumer) => consumer,
        None => {
            match subscription(request).is_some() && request.topic_partitions.is_some() {
                true => begin(client, request, name, (Some(epoch.into()), 0)).await?,
                false => resume(client, request, name).await?,
            }
            client.members().get(name).ok_or_else(unknown)?
        }
    };
    let mut consumer = consumer.lock().await;
    consumer.last_heartbeat = Instant::now();
    consumer.connection = Arc::downgrade(&client.liveness);
    if let Some(wanted) = subscription(request).filter(|wanted| *wanted != consumer.subscription) {
        client.session.allow_subscription(&wanted)?;
        consumer.subscription = wanted.clone();
        let changed = join_request::Kind::Subscription(wanted);
        consumer.member.send(Some(changed)).await?;
    }
    if let Some(parts) = &request.topic_partitions {
        consumer.owned = Some(owned(parts));
    }
    let applied = consumer.applied(epoch);
    consumer.heartbeat(applied).await?;
    let is_stale = i64::from(epoch) != consumer.assignment.member_epoch;
    // A client sends all fields again if it may have missed a response.
    let is_full = request.rebalance_timeout_ms != -1
        && subscription(request).is_some()
        && request.topic_partitions.is_some();
    Ok(consumer.response(client, name, is_stale || is_full))
}

async fn leave(
    client: &Client,
    request: &heartbeat::Request,
    name: &MemberKey,
) -> Result<heartbeat::Response, ApiError> {
    let will_return = request.member_epoch == STATIC_LEAVE_EPOCH;
    match client.members().get(name) {
        Some(consumer) => consumer.lock().await.leave(will_return).await?,
        None => {
            let member = client.session.resume((&name.0, &name.1), None, None);
            let mut consumer = Consumer::of(client, request, member.await?);
            consumer.leave(will_return).await?;
        }
    }
    client.members().remove(name);
    Ok(heartbeat::Response {
        member_id: Some(name.1.clone()),
        member_epoch: request.member_epoch,
        ..heartbeat::Response::default()
    })
}

impl Consumer {
    /// Creates a member without an assignment.
    fn of(client: &Client, request: &heartbeat::Request, member: Member) -> Consumer {
        Consumer {
            member,
            subscription: Subscription::default(),
            session: Duration::ZERO,
            last_heartbeat: Instant::now(),
            assignment: JoinAssignment::default(),
            assignment_sent: false,
            owned: None,
            instance: request.instance_id.clone(),
            is_classic: false,
            connection: Arc::downgrade(&client.liveness),
        }
    }

    /// Waits for the first assignment.
    async fn first_assignment(&mut self) -> Result<(), ApiError> {
        let first = async {
            while self.assignment.member_epoch == 0 {
                self.receive().await?;
            }
            Ok::<_, ApiError>(())
        };
        let waited = tokio::time::timeout(FIRST_ASSIGNMENT_TIMEOUT, first).await;
        waited.map_err(|_| ApiError::new(Reason::NoCoordinator, "the coordinator is busy"))?
    }

    /// Processes the coordinator's next message. Returns true for a heartbeat response.
    async fn receive(&mut self) -> Result<bool, ApiError> {
        match self.member.next().await {
            MemberEvent::Next(join_response::Kind::Beat(_)) => return Ok(true),
            MemberEvent::Next(join_response::Kind::Hello(hello)) => {
                let session_ms = hello.session_timeout_ms.max(0) as u64;
                self.session = Duration::from_millis(session_ms);
            }
            MemberEvent::Next(join_response::Kind::Assignment(assignment)) => {
                self.assignment = assignment;
                self.assignment_sent = false;
            }
            MemberEvent::Last(join_response::Kind::Failure(failure)) => {
                return Err(ApiError::from_item(&failure.error.unwrap_or_default()));
            }
            MemberEvent::Last(_) | MemberEvent::End => {
                let cause = "the group's coordinator is moving";
                return Err(ApiError::new(Reason::NotCoordinator, cause));
            }
            MemberEvent::Next(_) => {}
        }
        Ok(false)
    }

    /// Sends a heartbeat, optionally acknowledging an assignment. The heartbeat response arrives
    /// after all earlier messages.
    pub(super) async fn heartbeat(&mut self, applied_epoch: Option<i64>) -> Result<(), ApiError> {
        self.last_heartbeat = Instant::now();
        let kind = join_request::Kind::Heartbeat(JoinHeartbeat {
            applied_epoch,
            since_poll_ms: 0,
        });
        self.member.send(Some(kind)).await?;
        while !self.receive().await? {}
        Ok(())
    }

    pub(super) async fn leave(&mut self, will_return: bool) -> Result<(), ApiError> {
        let leave = join_request::Kind::Leave(JoinLeave { will_return });
        self.member.send(Some(leave)).await?;
        while !matches!(
            self.member.next().await,
            MemberEvent::End | MemberEvent::Last(_)
        ) {}
        Ok(())
    }

    /// The epoch of the latest assignment.
    pub(super) fn epoch(&self) -> i32 {
        i32::try_from(self.assignment.member_epoch).unwrap_or(i32::MAX)
    }

    /// Whether the member keeps every partition that it owned when it joined.
    pub(super) fn keeps_all(&self) -> bool {
        let assigned = &self.assignment.partitions;
        self.owned.iter().flatten().all(|(topic, numbers)| {
            let assigned = assigned.iter().find(|entry| entry.topic_id == *topic);
            assigned.is_some_and(|assigned| {
                numbers
                    .iter()
                    .all(|entry| assigned.partitions.contains(entry))
            })
        })
    }

    /// The newest assignment.
    pub(super) fn latest_assignment(&self) -> heartbeat::Assignment {
        let partitions = self.assignment.partitions.iter();
        let partitions = partitions.map(|entry| heartbeat::TopicPartitions {
            topic_id: uuid(&entry.topic_id),
            partitions: entry.partitions.clone(),
        });
        heartbeat::Assignment {
            topic_partitions: partitions.collect(),
        }
    }

    /// The latest assignment's epoch, once the member owns exactly those partitions.
    fn applied(&self, epoch: i32) -> Option<i64> {
        let newest = self.assignment.member_epoch;
        let is_newest = self.assignment_sent && i64::from(epoch) == newest;
        let owns_assignment = || self.owned.as_ref() == Some(&self.assigned_partitions());
        (is_newest && owns_assignment()).then_some(newest)
    }

    fn assigned_partitions(&self) -> Vec<(bytes::Bytes, Vec<i32>)> {
        let assigned = self.assignment.partitions.iter();
        sorted(assigned.map(|entry| (entry.topic_id.clone(), entry.partitions.clone())))
    }

    fn response(
        &mut self,
        client: &Client,
        (group, id): &MemberKey,
        again: bool,
    ) -> heartbeat::Response {
        let interval_ms = timing::interval_ms(client, group, self.session.as_millis() as i64);
        let was_sent = std::mem::replace(&mut self.assignment_sent, true);
        let includes_assignment = again || !was_sent;
        heartbeat::Response {
            member_id: Some(id.to_owned()),
            member_epoch: self.epoch(),
            heartbeat_interval_ms: interval_ms as i32,
            assignment: includes_assignment.then(|| self.latest_assignment()),
            ..heartbeat::Response::default()
        }
    }
}
