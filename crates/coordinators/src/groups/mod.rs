//! Group coordinators: the tasks, queues and log that run the state machine in
//! `timberline_state::groups`.
//!
//! This module locates coordinators. `task` runs one coordinator, `log` replays the internal topic,
//! `link` queues messages for a member's stream, and `lag` samples the lag for the metrics.
//! `claims` separates the IDs of consumer groups and queues.
//!
//! All queues are bounded: the coordinators' inboxes, the member queues and the queues of the state
//! machine runner.

mod claims;
pub mod lag;
mod link;
mod log;
mod task;

use std::collections::BTreeMap;
use std::sync::Arc;

use timberline_base::activity::Histories;
use timberline_base::tasks::Task;
use timberline_config::BrokerConfig;
use timberline_proto::error::ApiError;
use timberline_runtime::sync::Mutex;
use timberline_state::groups::core::Groups;
use timberline_state::groups::core::api::GroupResponse;
use timberline_state::groups::limits::Settings;
use tokio::sync::oneshot;

use crate::coordinator::{
    self, Coordinator, Host, Location, Running, StateMachineTopic, moving, supervise,
};

pub use self::claims::{Claim, GroupKind};
pub(crate) use self::link::LinkSender;
pub use self::link::{LinkReceiver, link};
pub use self::log::GROUPS_TOPIC;

/// Where the coordinator sends the result of processing an input.
#[derive(Default)]
pub enum Reply {
    /// The sender for a newly opened member stream.
    Link(LinkSender),
    Call(oneshot::Sender<GroupResponse>),
    #[default]
    Nowhere,
}

impl From<oneshot::Sender<GroupResponse>> for Reply {
    fn from(call: oneshot::Sender<GroupResponse>) -> Reply {
        Reply::Call(call)
    }
}

impl Coordinator for Groups {
    type Response = GroupResponse;
    type Reply = Reply;
    const ENTITY_NAME: &'static str = "the group";
}

pub type Envelope = coordinator::Envelope<Groups>;
pub type Handle = coordinator::Handle<Groups>;

/// All coordinators of this broker.
pub struct GroupCoordinators {
    pub host: Arc<Host>,
    settings: Arc<Settings>,
    pub running: Running<Groups>,
    pub histories: Histories,
    pub claims: claims::Claims,
    creating: tokio::sync::Mutex<()>,
    /// Groups awaiting repair, by partition. Partitions with no such groups are omitted.
    damaged: Mutex<BTreeMap<i32, Vec<Arc<str>>>>,
}

/// Problems with the groups that this broker coordinates.
#[derive(Default)]
pub struct GroupProblems {
    /// Partitions of the group topic whose log cannot be read. Their groups have no coordinator.
    pub broken: Vec<i32>,
    /// Groups that wait for a repair.
    pub damaged: Vec<Arc<str>>,
}

impl GroupCoordinators {
    pub fn new(host: &Arc<Host>, config: &BrokerConfig) -> Arc<GroupCoordinators> {
        Arc::new(GroupCoordinators {
            host: Arc::clone(host),
            settings: Arc::new(config.group_settings()),
            running: Running::default(),
            histories: Histories::default(),
            claims: claims::Claims::default(),
            creating: tokio::sync::Mutex::default(),
            damaged: Mutex::default(),
        })
    }

    /// Problems to report to operators.
    pub fn problems(&self) -> GroupProblems {
        GroupProblems {
            broken: self.running.unreadable().into_keys().collect(),
            damaged: {
                let damaged = self.damaged.lock();
                let local = damaged
                    .iter()
                    .filter(|(number, _)| self.running.at(**number).is_some());
                local.flat_map(|(_, groups)| groups).cloned().collect()
            },
        }
    }

    fn set_damaged(&self, number: i32, groups: Vec<Arc<str>>) {
        let mut damaged = self.damaged.lock();
        match groups.is_empty() {
            true => damaged.remove(&number),
            false => damaged.insert(number, groups),
        };
    }

    /// The groups topic partition that stores a group. Creates the topic if necessary.
    ///
    /// # Errors
    /// See [`GroupCoordinators::find`].
    pub async fn partition_of(&self, group: &str) -> Result<i32, ApiError> {
        self.find(group).await?;
        let topic = GROUPS_TOPIC.find(&self.host.controller.metadata);
        let (_, count) = topic.ok_or_else(moving::<Groups>)?;
        Ok(StateMachineTopic::partition_of(group, count))
    }

    /// The groups topic partitions that are missing from the given list.
    pub fn missing_partitions(&self, responded: &[i32]) -> Vec<i32> {
        let count = GROUPS_TOPIC
            .find(&self.host.controller.metadata)
            .map_or(0, |(_, count)| count);
        (0..count)
            .filter(|number| !responded.contains(number))
            .collect()
    }

    /// Whether each partition of the groups topic is in the list or has a leader on another broker.
    pub fn are_others_remote(&self, responded: &[i32]) -> bool {
        let topology = &self.host.controller.topology;
        let Some((topic, count)) = GROUPS_TOPIC.find(&self.host.controller.metadata) else {
            return false;
        };
        (0..count)
            .filter(|number| !responded.contains(number))
            .all(|number| {
                let leader = topology.leader_of(topic, number);
                leader.is_some_and(|(_, broker)| broker != topology.me())
            })
    }

    /// See [`Host::is_coordinator`].
    pub async fn is_confirmed(&self, number: i32, term: u64) -> bool {
        self.host.is_coordinator(&GROUPS_TOPIC, number, term).await
    }

    /// As [`GroupCoordinators::is_confirmed`], for the partition of a group.
    pub async fn is_confirmed_for(&self, group: &str, term: u64) -> bool {
        let Some((_, count)) = GROUPS_TOPIC.find(&self.host.controller.metadata) else {
            return false;
        };
        self.is_confirmed(StateMachineTopic::partition_of(group, count), term)
            .await
    }

    /// Locates a group's coordinator. Creates the groups topic if necessary.
    ///
    /// # Errors
    /// `NO_COORDINATOR` while there is none, or any error from creating the topic.
    pub async fn find(&self, group: &str) -> Result<Location<Groups>, ApiError> {
        let host = &self.host;
        let topic = match GROUPS_TOPIC.find(&host.controller.metadata) {
            Some(known) => known,
            None => {
                let _guard = self.creating.lock().await;
                let made = Box::pin(GROUPS_TOPIC.ensure(&host.controller)).await?;
                made.ok_or_else(moving::<Groups>)?
            }
        };
        self.running.locate_key(
            &host.replicas.store,
            &host.controller.topology,
            topic,
            group,
        )
    }
}

/// Runs a coordinator for each groups topic partition that this broker leads.
pub async fn run(coordinators: Arc<GroupCoordinators>, task: Task) {
    supervise::<task::GroupService>(coordinators, task).await;
}
