//! Relays messages between a consumer group member and its coordinator.
//!
//! Members have no task or buffer of their own, because there may be ten thousand. If a member
//! stops reading, its heartbeats are not processed and its session expires.

use std::sync::Arc;

use timberline_coordinators::coordinator::fresh_id;
use timberline_coordinators::groups::{Envelope, Handle, LinkReceiver, Reply, link};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    self, JoinGoAway, JoinHello, TopicPartitions, join_request, join_response,
};
use timberline_state::groups::core::api::{Input, Message, Resume};
use timberline_state::groups::core::check_group_id;
use timberline_state::groups::subscription::Subscription;

use super::calls::groups::convert;
use super::{Operation, Resource, Session};

/// A connected group member. After a disconnect, it can return until its session expires.
pub struct Member {
    session: Session,
    group: Arc<str>,
    handle: Handle,
    link: u64,
    messages: LinkReceiver,
    instance: Option<Arc<str>>,
    /// The subscription of the join, until the coordinator has responded.
    joining: Option<Subscription>,
}

impl Drop for Member {
    fn drop(&mut self) {
        let link = self.link;
        self.handle.notify_later(Input::Disconnected { link });
    }
}

/// An event to send to a member.
pub enum MemberEvent {
    /// A response that does not end the stream.
    Next(join_response::Kind),
    /// The final message.
    Last(join_response::Kind),
    /// The membership ends without a message.
    End,
}

impl MemberEvent {
    /// The final event for an error. A coordinator move becomes a go-away message, not a failure.
    pub fn failure(error: &ApiError) -> MemberEvent {
        MemberEvent::Last(match error.reason {
            Some(Reason::NoCoordinator) => go_away("the group's coordinator is moving"),
            _ => convert::failure(error),
        })
    }

    /// Tells the member to rejoin at the next coordinator, because this broker is stopping.
    pub fn draining() -> MemberEvent {
        MemberEvent::Last(go_away("this broker is shutting down"))
    }
}

fn go_away(reason: &str) -> join_response::Kind {
    let reason = reason.to_owned();
    join_response::Kind::GoAway(JoinGoAway { reason })
}

impl Session {
    /// Joins a group, whose coordinator must be local.
    ///
    /// # Errors
    /// `NOT_COORDINATOR` with the coordinator's address, `NO_COORDINATOR`, `INVALID_ARGUMENT`,
    /// `INVALID_PATTERN`.
    pub async fn join(&self, hello: JoinHello) -> Result<Member, ApiError> {
        self.join_as(hello, false).await
    }

    /// Like [`Session::join`], but the assignor is a preference: the group uses the most popular
    /// one.
    ///
    /// # Errors
    /// See [`Session::join`].
    pub async fn join_and_vote(&self, hello: JoinHello) -> Result<Member, ApiError> {
        self.join_as(hello, true).await
    }

    async fn join_as(&self, hello: JoinHello, votes: bool) -> Result<Member, ApiError> {
        self.respond_to_hello(&hello.hello.clone().unwrap_or_default())?;
        check_group_id(&hello.group_id).map_err(|cause| convert::error(&cause))?;
        self.allow(Operation::Read, Resource::Group(&hello.group_id))?;
        self.record_group(&hello.group_id);
        if let Some(wanted) = &hello.subscription {
            self.allow_subscription(wanted)?;
        }
        let (group, wanted) = (hello.group_id.clone(), hello.subscription.clone());
        let mut join = convert::join(hello, self.caller.address.clone())
            .inspect_err(|error| self.record_invalid(&group, wanted.unwrap_or_default(), error))?;
        join.votes = votes;
        let handle = self.coordinator(&join.group).await?;
        let mut _claim = None;
        if join.returning.is_none() {
            _claim = Some(self.claim_consumer_group(&handle, &join.group).await?);
            self.confirm_topics(&join.subscription).await?;
        }
        let group = Arc::clone(&join.group);
        let subscription = join.subscription.clone();
        let (instance, join) = (join.instance.clone(), Box::new(join));
        let input = |link| Input::Join { link, join };
        let mut member = self.join_by(group, handle, input).await?;
        (member.instance, member.joining) = (instance, Some(subscription));
        Ok(member)
    }

    /// Records a request that was rejected before it reached the coordinator.
    fn record_invalid(&self, group: &str, wanted: v1::Subscription, error: &ApiError) {
        let wanted = (&wanted.topics[..], wanted.topic_pattern.is_some());
        self.record_rejection(group, None, wanted, error);
    }

    /// Resumes a membership after a coordinator change. If `owned` is `None`, the member owns the
    /// whole assignment of `epoch`. A member without an epoch resumes only to leave.
    ///
    /// # Errors
    /// `NOT_COORDINATOR` with the coordinator's address, `NO_COORDINATOR`, `INVALID_ARGUMENT`.
    pub async fn resume(
        &self,
        (group, member): (&str, &str),
        epoch: Option<i64>,
        owned: Option<&[TopicPartitions]>,
    ) -> Result<Member, ApiError> {
        check_group_id(group).map_err(|cause| convert::error(&cause))?;
        self.allow(Operation::Read, Resource::Group(group))?;
        self.record_group(group);
        let owned = owned.map(convert::parts).transpose()?;
        let group: Arc<str> = group.into();
        let handle = self.coordinator(&group).await?;
        let resume = Box::new(Resume {
            group: Arc::clone(&group),
            member: member.into(),
            epoch,
            address: self.caller.address.as_str().into(),
            owned,
        });
        let input = |link| Input::Resume { link, resume };
        self.join_by(group, handle, input).await
    }

    /// The group's coordinator, if it runs on this broker.
    async fn coordinator(&self, group: &Arc<str>) -> Result<Handle, ApiError> {
        self.node.groups.find(group).await?.require_local()
    }

    async fn join_by(
        &self,
        group: Arc<str>,
        handle: Handle,
        input: impl FnOnce(u64) -> Input,
    ) -> Result<Member, ApiError> {
        let (sender, messages) = link();
        let link = fresh_id();
        let input = input(link);
        let reply = Reply::Link(sender);
        handle.send(Envelope { input, reply }).await?;
        Ok(Member {
            session: self.clone(),
            group,
            handle,
            link,
            messages,
            instance: None,
            joining: None,
        })
    }

    /// If a subscribed topic is unknown, confirms that the metadata is current before the
    /// coordinator rejects the subscription.
    ///
    /// # Errors
    /// `NO_COORDINATOR` if the confirmation fails.
    async fn confirm_topics(&self, subscription: &Subscription) -> Result<(), ApiError> {
        let node = &self.node;
        let known = |name: &Arc<str>| node.directory.by_name(name).is_some();
        if subscription.topics.iter().all(known) {
            return Ok(());
        }
        let confirmed = node.controller.await_current_metadata().await;
        confirmed
            .map_err(|confirm_error| ApiError::new(Reason::NoCoordinator, confirm_error.message))
    }
}

impl Member {
    /// The coordinator's next event.
    pub async fn next(&mut self) -> MemberEvent {
        let Some(message) = self.messages.next().await else {
            // The coordinator stepped down, or this member's queue overflowed.
            return MemberEvent::Last(go_away("the group's coordinator is moving"));
        };
        let joining = self.joining.take();
        if let Message::End(error) = &message {
            let (error, instance) = (convert::error(error), self.instance.as_deref());
            let wanted = joining
                .as_ref()
                .map(|to| (&to.topics[..], to.pattern.is_some()));
            self.session.record_rejection(
                &self.group,
                instance,
                wanted.unwrap_or_default(),
                &error,
            );
        }
        let last = matches!(message, Message::End(_));
        match convert::message(&self.session.node, message, self.handle.term) {
            Some(kind) if last => MemberEvent::Last(kind),
            Some(kind) => MemberEvent::Next(kind),
            None => MemberEvent::End,
        }
    }

    /// Sends the member's request to the coordinator.
    ///
    /// # Errors
    /// The reason the membership ended. Report it with [`MemberEvent::failure`].
    pub async fn send(&self, kind: Option<join_request::Kind>) -> Result<(), ApiError> {
        // The permission may have been revoked.
        self.session
            .allow(Operation::Read, Resource::Group(&self.group))?;
        self.session.record_group(&self.group);
        if let Some(join_request::Kind::Subscription(wanted)) = &kind {
            self.session.allow_subscription(wanted)?;
        }
        let link = self.link;
        let input = match kind {
            Some(join_request::Kind::Heartbeat(heartbeat)) => Input::Heartbeat {
                link,
                applied: heartbeat.applied_epoch,
                since_poll_ms: heartbeat.since_poll_ms,
            },
            Some(join_request::Kind::Subscription(wanted)) => {
                let waits = wanted.wait_for_topics;
                let subscription = convert::subscription(Some(wanted.clone()))
                    .inspect_err(|error| self.session.record_invalid(&self.group, wanted, error))?;
                self.session.confirm_topics(&subscription).await?;
                Input::Subscribe {
                    link,
                    subscription,
                    allows_missing_topics: waits,
                }
            }
            Some(join_request::Kind::Leave(leave)) => Input::Leave {
                link,
                will_return: leave.will_return,
            },
            Some(join_request::Kind::Hello(_)) | None => {
                return Err(ApiError::new(
                    Reason::HandshakeRequired,
                    "only heartbeats may follow the hello",
                ));
            }
        };
        let reply = Reply::Nowhere;
        self.handle.send(Envelope { input, reply }).await
    }
}
