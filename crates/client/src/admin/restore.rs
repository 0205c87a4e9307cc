//! [`Admin`] support for restores.

use timberline_proto::v1;
/// A restore of any kind. Its `request_id` is set when it starts.
pub use timberline_proto::v1::plan_restore_request::Request as RestoreRequest;

use crate::admin::{Admin, request_id};
use crate::error::Result;

/// Selects one of a cluster's restore points. The default is the newest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PointChoice {
    /// The newest complete point at or before this time, in Unix milliseconds.
    pub at_ms: Option<i64>,
    /// The point with this number, even if it is incomplete.
    pub number: Option<u64>,
}

impl Admin {
    /// Describes a restore, and checks that its point is complete. Changes nothing.
    ///
    /// # Errors
    /// The errors of the restore.
    pub async fn plan_restore(&self, request: &RestoreRequest) -> Result<v1::RestorePlan> {
        let request = v1::PlanRestoreRequest {
            request: Some(request.clone()),
        };
        self.call(request).await
    }

    /// Starts a restore of any kind. See [`Admin::list_restores`] for the progress.
    ///
    /// # Errors
    /// Those of the next three methods.
    pub async fn restore(&self, mut request: RestoreRequest) -> Result<v1::RestoreResponse> {
        // Planning fails on a broker that would ignore the number and restore another point.
        if let (None, Some(_)) = request.point() {
            let plan = self.plan_restore(&request).await?;
            request.set_point(plan.point());
        }
        let request_id = request_id();
        let call = match request {
            RestoreRequest::Cluster(request) => self.call(request),
            RestoreRequest::Topic(request) => self.call(v1::RestoreTopicRequest {
                request_id,
                ..request
            }),
            RestoreRequest::Rollback(request) => self.call(v1::RollBackClusterRequest {
                request_id,
                ..request
            }),
        };
        call.await
    }

    /// Starts restoring another cluster into this empty one. Repeating the call has no effect. See
    /// [`Admin::list_restores`] for the progress.
    ///
    /// # Errors
    /// `RESTORE_REJECTED`, `NO_RESTORE_POINT`.
    pub async fn restore_cluster(
        &self,
        request: v1::RestoreClusterRequest,
    ) -> Result<v1::RestoreResponse> {
        self.restore(RestoreRequest::Cluster(request)).await
    }

    /// Creates a topic with the records and offsets that a topic had at a restore point.
    ///
    /// # Errors
    /// `RESTORE_REJECTED`, `NO_RESTORE_POINT`, `TOPIC_EXISTS`, `INVALID_TOPIC_NAME`.
    pub async fn restore_topic(
        &self,
        request: v1::RestoreTopicRequest,
    ) -> Result<v1::RestoreResponse> {
        self.restore(RestoreRequest::Topic(request)).await
    }

    /// Replaces all topics, group offsets and queues with those of one of this cluster's points.
    /// Take a point first, or what was written since the newest one is lost.
    ///
    /// # Errors
    /// `RESTORE_REJECTED`, `NO_RESTORE_POINT`.
    pub async fn roll_back_cluster(
        &self,
        request: v1::RollBackClusterRequest,
    ) -> Result<v1::RestoreResponse> {
        self.restore(RestoreRequest::Rollback(request)).await
    }

    /// Lets `retention.ms` apply to the restored records of these topics, or of all if there are
    /// none. Returns the topics whose retention was paused.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`.
    pub async fn resume_retention(&self, topics: Vec<String>) -> Result<Vec<String>> {
        Ok(self
            .call(v1::ResumeRetentionRequest { topics })
            .await?
            .topics)
    }

    /// Reads the positions that a consumer group, or with `is_queue` a queue, had at a point.
    ///
    /// # Errors
    /// `NO_RESTORE_POINT`, or `UNKNOWN_GROUP` if the point has no positions of it.
    pub async fn saved_positions(
        &self,
        group: &str,
        is_queue: bool,
        point: PointChoice,
    ) -> Result<v1::GetSavedPositionsResponse> {
        let request = v1::GetSavedPositionsRequest {
            group_id: group.to_owned(),
            queue: is_queue,
            at_ms: point.at_ms,
            number: point.number,
        };
        self.call(request).await
    }

    /// Reports the progress of every restored topic, including `__groups`.
    ///
    /// # Errors
    /// `NO_LEADER` if there is no controller.
    pub async fn list_restores(&self) -> Result<Vec<v1::RestoreStatus>> {
        Ok(self.call(v1::ListRestoresRequest {}).await?.topics)
    }
}
