//! The console consumer's membership of a group, in the protocol of KIP-848.

use timberline_kafka::Code;
use timberline_kafka::messages::consumer_group_heartbeat::{Request, Response, TopicPartitions};

use super::cluster::check;
use super::offsets::Offsets;
use super::routing::{Partition, Route, Router};
use crate::failure::Failure;

const JOINING: i32 = 0;
const LEAVING: i32 = -1;
const REBALANCE_TIMEOUT_MS: i32 = 300_000;

pub(super) struct Member {
    pub(super) group: String,
    id: String,
    epoch: i32,
    assignment: Vec<TopicPartitions>,
}

/// Whether the group has given this member's partitions to others.
fn is_fenced(code: i16) -> bool {
    [
        Code::UnknownMemberId,
        Code::FencedMemberEpoch,
        Code::StaleMemberEpoch,
    ]
    .map(Code::number)
    .contains(&code)
}

impl Member {
    pub(super) fn new(group: String) -> Member {
        Member {
            group,
            id: format!("console-consumer-{:016x}", rand::random::<u64>()),
            epoch: JOINING,
            assignment: Vec::new(),
        }
    }

    async fn send(&self, router: &mut Router, request: Request) -> Result<Response, Failure> {
        let request = Request {
            group_id: self.group.clone(),
            member_id: self.id.clone(),
            ..request
        };
        router
            .retry(Route::Coordinator(&self.group), &request, 1, |response| {
                response.error_code
            })
            .await
    }

    /// Returns the assignment. The caller commits first, and stops reading other partitions at once.
    pub(super) async fn heartbeat(
        &mut self,
        router: &mut Router,
        topics: Vec<String>,
    ) -> Result<Vec<Partition>, Failure> {
        let request = Request {
            member_epoch: self.epoch,
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            subscribed_topic_names: Some(topics),
            topic_partitions: Some(self.assignment.clone()),
            ..Request::default()
        };
        let response = self.send(router, request).await?;
        if is_fenced(response.error_code) {
            (self.epoch, self.assignment) = (JOINING, Vec::new());
            return Ok(Vec::new());
        }
        check(response.error_code, response.error_message.as_deref())?;
        self.epoch = response.member_epoch;
        if let Some(assignment) = response.assignment {
            self.assignment = assignment.topic_partitions;
        }
        let partitions = router.topics.iter().flat_map(|(name, topic)| {
            let assigned = self
                .assignment
                .iter()
                .filter(|assigned| assigned.topic_id == topic.topic_id);
            assigned
                .flat_map(|assigned| &assigned.partitions)
                .map(|number| (name.clone(), *number))
        });
        Ok(partitions.collect())
    }

    pub(super) async fn commit(
        &self,
        router: &mut Router,
        offsets: &Offsets,
    ) -> Result<(), Failure> {
        match router
            .commit(&self.group, Some((&self.id, self.epoch)), offsets)
            .await?
        {
            code if is_fenced(code) => Ok(()),
            code => check(code, None),
        }
    }

    pub(super) async fn leave(&self, router: &mut Router) -> Result<(), Failure> {
        self.send(
            router,
            Request {
                member_epoch: LEAVING,
                ..Request::default()
            },
        )
        .await
        .map(drop)
    }
}
