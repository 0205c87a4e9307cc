//! [`Admin`] methods for replica placement, leadership and broker lifecycle.

use futures::future::BoxFuture;
use timberline_proto::v1;

use crate::admin::{Admin, request_id};
use crate::error::{Error, Result};
use crate::ids::by_name;
use crate::operations::{
    BalancePlan, CanStop, CopyEstimate, ForcedRecovery, LeaderMove, Operation, Reassignment,
    ReplicaMove,
};
use crate::types::BrokerInfo;

/// Makes a call, cloning the request for each attempt.
macro_rules! call {
    ($admin:expr, $name:literal, $method:ident, $request:expr) => {{
        let request = $request;
        $admin
            .client
            .call($name, |connection| {
                let request = request.clone();
                async move { connection.admin().$method(request).await }
            })
            .await
    }};
}

fn operation(proto: Option<v1::Operation>) -> Result<Operation> {
    proto.map(Operation::from).ok_or_else(|| Error::Protocol {
        message: "the response does not identify the operation".to_owned(),
    })
}

impl Admin {
    /// Reassigns a partition to `brokers`: one per replica, preferred leader first. Returns `None`
    /// with `validate_only`.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, `INVALID_ARGUMENT`.
    pub fn move_partition<'a>(
        &'a self,
        topic: &'a str,
        partition: i32,
        brokers: &'a [i32],
        validate_only: bool,
    ) -> BoxFuture<'a, Result<Option<Operation>>> {
        Box::pin(async move {
            let request = v1::MovePartitionRequest {
                request_id: request_id(),
                topic: Some(by_name(topic)),
                partition,
                brokers: brokers.to_vec(),
                validate_only,
            };
            let response = call!(self, "MovePartition", move_partition, request)?;
            Ok(response.operation.map(Operation::from))
        })
    }

    /// Unclean recovery: restores a partition that has permanently lost its majority from the most
    /// complete replica, or from broker `take`. `lost` lists the lost brokers. With
    /// `validate_only`, only reports the survivors and the plan.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, `UNKNOWN_BROKER`, `MAJORITY_ALIVE`, `NO_SURVIVOR`,
    /// `SURVIVORS_DIVERGE`; `BROKER_STATE` if a broker in `lost` responds; `INVALID_ARGUMENT` if an
    /// unresponsive replica is not in `lost`.
    pub fn force_recover_partition<'a>(
        &'a self,
        topic: &'a str,
        partition: i32,
        lost: &'a [i32],
        take: Option<i32>,
        validate_only: bool,
    ) -> BoxFuture<'a, Result<ForcedRecovery>> {
        Box::pin(async move {
            let request = v1::ForceRecoverPartitionRequest {
                request_id: request_id(),
                topic: Some(by_name(topic)),
                partition,
                lost: lost.to_vec(),
                take,
                validate_only,
            };
            let response = call!(
                self,
                "ForceRecoverPartition",
                force_recover_partition,
                request
            )?;
            Ok(response.into())
        })
    }

    /// Lists the reassignments in progress for one topic or all topics.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`.
    pub fn list_reassignments<'a>(
        &'a self,
        topic: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<Reassignment>>> {
        Box::pin(async move {
            let request = v1::ListReassignmentsRequest {
                topic: topic.map(by_name),
            };
            let response = call!(self, "ListReassignments", list_reassignments, request)?;
            Ok(response
                .reassignments
                .into_iter()
                .map(Reassignment::from)
                .collect())
        })
    }

    /// Transfers leadership to an in-sync replica, or to the preferred leader if `to` is `None`.
    /// Returns the leader's ID.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, `INVALID_ARGUMENT`.
    pub fn transfer_leader<'a>(
        &'a self,
        topic: &'a str,
        partition: i32,
        to: Option<i32>,
    ) -> BoxFuture<'a, Result<i32>> {
        Box::pin(async move {
            let request = v1::TransferLeaderRequest {
                request_id: request_id(),
                topic: Some(by_name(topic)),
                partition,
                broker_id: to,
            };
            Ok(call!(self, "TransferLeader", transfer_leader, request)?.leader_id)
        })
    }

    /// Transfers leadership to in-sync preferred leaders, for one topic or all topics. Returns one
    /// result per transfer.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`.
    pub fn elect_preferred<'a>(
        &'a self,
        topic: Option<&'a str>,
        validate_only: bool,
    ) -> BoxFuture<'a, Result<Vec<LeaderMove>>> {
        Box::pin(async move {
            let request = v1::ElectPreferredRequest {
                request_id: request_id(),
                topic: topic.map(by_name),
                validate_only,
                partitions: Vec::new(),
            };
            let response = call!(self, "ElectPreferred", elect_preferred, request)?;
            Ok(response.moves.into_iter().map(LeaderMove::from).collect())
        })
    }

    /// Balances replicas across brokers, or with `validate_only` only plans the moves.
    ///
    /// # Errors
    /// The request fails or times out.
    pub fn balance(&self, validate_only: bool) -> BoxFuture<'_, Result<BalancePlan>> {
        Box::pin(async move {
            let request = v1::BalanceRequest {
                request_id: request_id(),
                validate_only,
            };
            let response = call!(self, "Balance", balance, request)?;
            Ok(BalancePlan {
                operation: response.operation.map(Operation::from),
                moves: response.moves.into_iter().map(ReplicaMove::from).collect(),
                estimate: response.estimate.map(CopyEstimate::from),
                is_continuous: response.continuous,
                obstacle: Some(response.obstacle).filter(|text| !text.is_empty()),
            })
        })
    }

    /// Lists the racks that should lead the topics without `leader.racks`, in order of preference.
    /// An empty list prefers none.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` for a rack without brokers, or `NOT_SUPPORTED` below feature level 20.
    pub fn set_leader_racks(&self, racks: Vec<String>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let request_id = request_id();
            let request = v1::SetLeaderRacksRequest { request_id, racks };
            call!(self, "SetLeaderRacks", set_leader_racks, request).map(drop)
        })
    }

    /// The racks of [`Admin::set_leader_racks`].
    ///
    /// # Errors
    /// No broker responds, or it denies the request.
    pub fn leader_racks(&self) -> BoxFuture<'_, Result<Vec<String>>> {
        Box::pin(async move {
            let request = v1::ClusterInfoRequest::default();
            call!(self, "ClusterInfo", cluster_info, request).map(|info| info.leader_racks)
        })
    }

    /// Turns continuous balancing on or off for the cluster.
    ///
    /// # Errors
    /// `NOT_SUPPORTED` below feature level 15.
    pub fn set_continuous_balancing(&self, enabled: bool) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let request = v1::SetContinuousBalancingRequest {
                request_id: request_id(),
                enabled,
            };
            call!(
                self,
                "SetContinuousBalancing",
                set_continuous_balancing,
                request
            )
            .map(drop)
        })
    }

    /// Begins to add or remove replicas of every partition of a topic. Returns the expected effect,
    /// if all brokers report their disks.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `INVALID_REPLICATION_FACTOR`, `REASSIGNMENT_IN_PROGRESS`; `NOT_ENOUGH_BROKERS`
    /// if the replicas do not fit; `NOT_SUPPORTED` below feature level 15.
    pub fn set_replication_factor<'a>(
        &'a self,
        topic: &'a str,
        replication_factor: i32,
        validate_only: bool,
    ) -> BoxFuture<'a, Result<Option<CopyEstimate>>> {
        Box::pin(async move {
            let request = v1::SetReplicationFactorRequest {
                request_id: request_id(),
                topic: Some(by_name(topic)),
                replication_factor,
                validate_only,
            };
            let response = call!(
                self,
                "SetReplicationFactor",
                set_replication_factor,
                request
            )?;
            Ok(response.estimate.map(CopyEstimate::from))
        })
    }

    /// Transfers leadership away from a broker and stops assigning it new replicas or leaderships.
    /// The broker keeps its existing replicas.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the broker does not exist.
    pub fn drain_broker(&self, broker_id: i32) -> BoxFuture<'_, Result<Operation>> {
        Box::pin(async move {
            let request = v1::DrainBrokerRequest {
                request_id: request_id(),
                broker_id,
            };
            operation(call!(self, "DrainBroker", drain_broker, request)?.operation)
        })
    }

    /// Returns a draining or decommissioning broker to the active state. Completed moves are not
    /// reverted.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the broker does not exist.
    pub fn undrain_broker(&self, broker_id: i32) -> BoxFuture<'_, Result<BrokerInfo>> {
        Box::pin(async move {
            let request = v1::UndrainBrokerRequest {
                request_id: request_id(),
                broker_id,
            };
            let response = call!(self, "UndrainBroker", undrain_broker, request)?;
            Ok(response.broker.unwrap_or_default().into())
        })
    }

    /// Moves all replicas of a broker to other brokers. Returns `None` if `validate_only` is set.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the broker does not exist or the other brokers cannot host its
    /// replicas.
    pub fn decommission_broker(
        &self,
        broker_id: i32,
        validate_only: bool,
    ) -> BoxFuture<'_, Result<Option<Operation>>> {
        Box::pin(async move {
            let request = v1::DecommissionBrokerRequest {
                request_id: request_id(),
                broker_id,
                validate_only,
            };
            let response = call!(self, "DecommissionBroker", decommission_broker, request)?;
            Ok(response.operation.map(Operation::from))
        })
    }

    /// Removes a decommissioned broker from the cluster.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the broker does not exist or still has replicas.
    pub fn remove_broker(&self, broker_id: i32) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let request = v1::RemoveBrokerRequest {
                request_id: request_id(),
                broker_id,
            };
            call!(self, "RemoveBroker", remove_broker, request)?;
            Ok(())
        })
    }

    /// Whether every partition would have a majority in sync if this broker stopped now.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`: there is no such broker.
    pub fn can_stop(&self, broker_id: i32) -> BoxFuture<'_, Result<CanStop>> {
        Box::pin(async move {
            let request = v1::CanStopRequest { broker_id };
            Ok(call!(self, "CanStop", can_stop, request)?.into())
        })
    }

    /// Raises the feature level and returns the new level.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if any broker does not support `level`, or if `level` is below the
    /// current level.
    pub fn set_feature_level(&self, level: u32) -> BoxFuture<'_, Result<u32>> {
        Box::pin(async move {
            let request = v1::SetFeatureLevelRequest {
                request_id: request_id(),
                level,
            };
            Ok(call!(self, "SetFeatureLevel", set_feature_level, request)?.level)
        })
    }

    /// Returns an operation's progress.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`: the ID is unknown or has expired.
    pub fn operation<'a>(&'a self, operation_id: &'a str) -> BoxFuture<'a, Result<Operation>> {
        Box::pin(async move {
            let request = v1::GetOperationRequest {
                operation_id: operation_id.to_owned(),
            };
            operation(call!(self, "GetOperation", get_operation, request)?.operation)
        })
    }

    /// Lists operations by start time. `include_ended` adds the last 100 finished operations.
    ///
    /// # Errors
    /// The request fails or times out.
    pub fn list_operations(&self, include_ended: bool) -> BoxFuture<'_, Result<Vec<Operation>>> {
        Box::pin(async move {
            let request = v1::ListOperationsRequest { include_ended };
            let response = call!(self, "ListOperations", list_operations, request)?;
            Ok(response
                .operations
                .into_iter()
                .map(Operation::from)
                .collect())
        })
    }

    /// Cancels an operation without undoing completed steps.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`: the operation is unknown or has finished.
    pub fn cancel_operation<'a>(
        &'a self,
        operation_id: &'a str,
    ) -> BoxFuture<'a, Result<Operation>> {
        Box::pin(async move {
            let request = v1::CancelOperationRequest {
                request_id: request_id(),
                operation_id: operation_id.to_owned(),
            };
            operation(call!(self, "CancelOperation", cancel_operation, request)?.operation)
        })
    }
}
