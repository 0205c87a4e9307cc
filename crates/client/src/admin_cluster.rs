//! Where replicas and leaders are, and what brokers are for: the part of [`Admin`] for those who run a cluster.

use futures::future::BoxFuture;
use timberline_proto::v1;

use crate::admin::{Admin, request_id};
use crate::client::by_name;
use crate::error::{Error, Result};
use crate::operations::{
    CanStop, ForcedRecovery, LeaderMove, Operation, Reassignment, ReplicaMove,
};
use crate::types::BrokerInfo;

/// Makes a call with a request that is cloned for each try.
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

fn operation(told: Option<v1::Operation>) -> Result<Operation> {
    told.map(Operation::from).ok_or_else(|| Error::Protocol {
        message: "the response does not identify the operation".to_owned(),
    })
}

impl Admin {
    /// Moves the replicas of a partition to these brokers, the preferred leader first; as many as there are. `None` when
    /// it was only checked.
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
            let answer = call!(self, "MovePartition", move_partition, request)?;
            Ok(answer.operation.map(Operation::from))
        })
    }

    /// The last resort: a partition whose majority is lost for good goes on with what one replica has, the one that has most
    /// unless `take` names a broker. `lost` are the brokers that are gone for good. With `validate_only` it only says what
    /// is left and what would be done.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, `UNKNOWN_BROKER`; `MAJORITY_ALIVE`; `BROKER_STATE` for a broker that is said to be
    /// lost and answers; `INVALID_ARGUMENT` for one that has a replica, does not answer and is not said to be lost;
    /// `NO_SURVIVOR`, `SURVIVORS_DIVERGE`.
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
            let answer = call!(
                self,
                "ForceRecoverPartition",
                force_recover_partition,
                request
            )?;
            Ok(answer.into())
        })
    }

    /// Changes of replicas in flight, of one topic or of all.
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
            let answer = call!(self, "ListReassignments", list_reassignments, request)?;
            Ok(answer
                .reassignments
                .into_iter()
                .map(Reassignment::from)
                .collect())
        })
    }

    /// Hands the leadership of a partition to another replica in sync; `None`: to the preferred one. Returns who leads.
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

    /// Hands leaderships back to preferred leaders that are in sync, of one topic or of all. One outcome per move.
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
            };
            let answer = call!(self, "ElectPreferred", elect_preferred, request)?;
            Ok(answer.moves.into_iter().map(LeaderMove::from).collect())
        })
    }

    /// Levels replicas over brokers. No operation when it was only checked, or when everything is level.
    ///
    /// # Errors
    /// Those of every call.
    pub fn balance(
        &self,
        validate_only: bool,
    ) -> BoxFuture<'_, Result<(Option<Operation>, Vec<ReplicaMove>)>> {
        Box::pin(async move {
            let request = v1::BalanceRequest {
                request_id: request_id(),
                validate_only,
            };
            let answer = call!(self, "Balance", balance, request)?;
            let moves = answer.moves.into_iter().map(ReplicaMove::from).collect();
            Ok((answer.operation.map(Operation::from), moves))
        })
    }

    /// A broker hands its leaderships over and gets nothing new; its replicas stay.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`: there is no such broker.
    pub fn drain_broker(&self, broker_id: i32) -> BoxFuture<'_, Result<Operation>> {
        Box::pin(async move {
            let request = v1::DrainBrokerRequest {
                request_id: request_id(),
                broker_id,
            };
            operation(call!(self, "DrainBroker", drain_broker, request)?.operation)
        })
    }

    /// Makes a draining or decommissioning broker an active one again; what has moved stays where it is.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`: there is no such broker.
    pub fn undrain_broker(&self, broker_id: i32) -> BoxFuture<'_, Result<BrokerInfo>> {
        Box::pin(async move {
            let request = v1::UndrainBrokerRequest {
                request_id: request_id(),
                broker_id,
            };
            let answer = call!(self, "UndrainBroker", undrain_broker, request)?;
            Ok(answer.broker.unwrap_or_default().into())
        })
    }

    /// Moves all replicas of a broker to others. `None` when it was only checked.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`: there is no such broker, or the others can't take its replicas.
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
            let answer = call!(self, "DecommissionBroker", decommission_broker, request)?;
            Ok(answer.operation.map(Operation::from))
        })
    }

    /// Takes a decommissioned broker without replicas out of the cluster.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`: there is no such broker, or it still has replicas.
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

    /// Raises the feature level, when every broker supports it; returns it.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`: a broker does not support it, or it would be lowered.
    pub fn set_feature_level(&self, level: u32) -> BoxFuture<'_, Result<u32>> {
        Box::pin(async move {
            let request = v1::SetFeatureLevelRequest {
                request_id: request_id(),
                level,
            };
            Ok(call!(self, "SetFeatureLevel", set_feature_level, request)?.level)
        })
    }

    /// How far an operation is.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`: there is none of this id, or it ended long ago.
    pub fn operation<'a>(&'a self, operation_id: &'a str) -> BoxFuture<'a, Result<Operation>> {
        Box::pin(async move {
            let request = v1::GetOperationRequest {
                operation_id: operation_id.to_owned(),
            };
            operation(call!(self, "GetOperation", get_operation, request)?.operation)
        })
    }

    /// Operations in the order in which they began; also the last hundred that ended, if they are wanted.
    ///
    /// # Errors
    /// Those of every call.
    pub fn list_operations(&self, include_ended: bool) -> BoxFuture<'_, Result<Vec<Operation>>> {
        Box::pin(async move {
            let request = v1::ListOperationsRequest { include_ended };
            let answer = call!(self, "ListOperations", list_operations, request)?;
            Ok(answer.operations.into_iter().map(Operation::from).collect())
        })
    }

    /// Ends an operation; what it has done stays.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`: there is none of this id, or it has ended.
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
