//! Coordinators of consumer groups: tasks, queues and the log around the rules of `timberline_state::groups`.
//!
//! - here: which coordinators run on this broker, and where the others are. `task`: one coordinator, from replay to stepping down. `log`: the
//!   internal topic, batches of records, replay. `link`: what waits for a member's stream. `view`: the
//!   metadata's topics as the rules see them.
//!
//! Queues: the inboxes of `machines`, and what `link` and the runner bound.

mod link;
mod log;
mod task;
mod view;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use timberline_proto::error::ApiError;
use tokio::sync::oneshot;

pub(crate) use self::link::{Teller, Told, link};
pub(crate) use self::log::GROUPS_TOPIC;
use self::view::View;
use crate::core::Core;
use crate::machines::{self, Coordinator, Location, MachineTopic, Running, keep, leads, moving};
use timberline_state::groups::core::Groups;
use timberline_state::groups::core::api::Answer;
use timberline_state::groups::limits::Settings;
use timberline_state::groups::topics::Topics;

/// Where what comes of an input goes.
#[derive(Default)]
pub(crate) enum Reply {
    /// A member's stream begins.
    Link(Teller),
    Call(oneshot::Sender<Answer>),
    #[default]
    Nowhere,
}

impl From<oneshot::Sender<Answer>> for Reply {
    fn from(call: oneshot::Sender<Answer>) -> Reply {
        Reply::Call(call)
    }
}

impl Coordinator for Groups {
    type Answer = Answer;
    type Reply = Reply;
    const OF: &'static str = "the group";
}

pub(crate) type Ask = machines::Ask<Groups>;
pub(crate) type Handle = machines::Handle<Groups>;

/// All coordinators of this broker.
pub(crate) struct Coordinators {
    pub(crate) core: Arc<Core>,
    settings: Arc<Settings>,
    pub(crate) running: Running<Groups>,
    view: View,
    creating: tokio::sync::Mutex<()>,
    /// Groups of each that wait for a repair; none without any.
    damaged: Mutex<BTreeMap<i32, Vec<Arc<str>>>>,
}

/// What is wrong with groups whose partitions are led here.
#[derive(Default)]
pub(crate) struct Troubles {
    /// Partitions of the groups' topic whose log can't be read: their groups have no coordinator.
    pub(crate) broken: Vec<i32>,
    /// Groups that wait for a repair.
    pub(crate) damaged: Vec<Arc<str>>,
}

impl Coordinators {
    pub(crate) fn new(core: &Arc<Core>) -> Arc<Coordinators> {
        Arc::new(Coordinators {
            core: Arc::clone(core),
            settings: Arc::new(core.config.group_settings()),
            running: Running::default(),
            view: View::default(),
            creating: tokio::sync::Mutex::default(),
            damaged: Mutex::default(),
        })
    }

    /// What somebody has to know.
    pub(crate) fn troubles(&self) -> Troubles {
        Troubles {
            broken: self.running.unreadable().into_keys().collect(),
            damaged: {
                let damaged = self.damaged.lock();
                let here = damaged
                    .iter()
                    .filter(|(number, _)| self.running.at(**number).is_some());
                here.flat_map(|(_, groups)| groups).cloned().collect()
            },
        }
    }

    fn tell_damaged(&self, number: i32, groups: Vec<Arc<str>>) {
        let mut damaged = self.damaged.lock();
        match groups.is_empty() {
            true => damaged.remove(&number),
            false => damaged.insert(number, groups),
        };
    }

    /// The topics now.
    fn topics(&self) -> Arc<Topics> {
        let core = &self.core;
        let table = core.metadata.table();
        let revision = *core.metadata.revisions().borrow();
        self.view.at(revision, &table)
    }

    /// The partition of the groups' topic that a group is written to. Makes the topic, if it is not there.
    ///
    /// # Errors
    /// As [`Coordinators::find`].
    pub(crate) async fn partition_of(&self, group: &str) -> Result<i32, ApiError> {
        self.find(group).await?;
        let topic = GROUPS_TOPIC.find(&self.core);
        let (_, count) = topic.ok_or_else(moving::<Groups>)?;
        Ok(MachineTopic::partition_of(group, count))
    }

    /// Partitions of the groups' topic, if there is one, that are not among these.
    pub(crate) fn not_among(&self, answered: &[i32]) -> Vec<i32> {
        let count = GROUPS_TOPIC.find(&self.core).map_or(0, |(_, count)| count);
        (0..count)
            .filter(|number| !answered.contains(number))
            .collect()
    }

    /// Whether a majority confirms that the partition with this number was still led here in this term, so that what its coordinator
    /// said was true then.
    pub(crate) async fn is_confirmed(&self, number: i32, term: u64) -> bool {
        let core = &self.core;
        let topic = GROUPS_TOPIC.find(core);
        let partition = topic.and_then(|(topic, _)| core.cluster.hosted(topic, number));
        match partition {
            Some(partition) => {
                let confirmed = core.confirm_leads(&[Arc::clone(&partition)]).await;
                confirmed == [true] && leads(&partition, term)
            }
            None => false,
        }
    }

    /// As [`Coordinators::is_confirmed`], for the partition of a group.
    pub(crate) async fn is_confirmed_for(&self, group: &str, term: u64) -> bool {
        let Some((_, count)) = GROUPS_TOPIC.find(&self.core) else {
            return false;
        };
        self.is_confirmed(MachineTopic::partition_of(group, count), term)
            .await
    }

    /// The coordinator of a group. Makes the groups' topic, if it is not there.
    ///
    /// # Errors
    /// `NO_COORDINATOR` while there is none, and what making the topic may meet.
    pub(crate) async fn find(&self, group: &str) -> Result<Location<Groups>, ApiError> {
        let core = &self.core;
        let topic = match GROUPS_TOPIC.find(core) {
            Some(known) => known,
            None => {
                let _one = self.creating.lock().await;
                let made = GROUPS_TOPIC.ensure(core).await?;
                made.ok_or_else(moving::<Groups>)?
            }
        };
        self.running.locate_key(core, topic, group)
    }
}

/// Runs a coordinator for each partition of the groups' topic that is led here, for as long as the broker runs.
pub(crate) async fn run(coordinators: Arc<Coordinators>) {
    keep::<task::GroupService>(coordinators).await;
}
