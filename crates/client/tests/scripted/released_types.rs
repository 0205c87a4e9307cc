//! Does not compile if a released exhaustive type gains or loses a field or a variant, which would
//! break users' struct literals and patterns. Add new exhaustive types, but never change a pattern.

#![allow(unused_variables, reason = "only the patterns matter")]

use timberline_client as client;

const _: fn(client::AccessDecision) = |client::AccessDecision { allowed, acl, why }| {};
const _: fn(client::Acl) = |client::Acl {
                                resource,
                                name,
                                prefix,
                                user,
                                host,
                                operation,
                                deny,
                            }| {};
const _: fn(client::ApiError) = |client::ApiError {
                                     reason,
                                     code,
                                     message,
                                     metadata,
                                     retry_after,
                                     field,
                                 }| {};
const _: fn(client::BrokerInfo) = |client::BrokerInfo {
                                       broker_id,
                                       rack,
                                       address,
                                       version,
                                       http_address,
                                       state,
                                       live,
                                       replicas,
                                   }| {};
const _: fn(client::BrokerStatus) = |client::BrokerStatus {
                                         broker,
                                         disk_free_bytes,
                                         disk_total_bytes,
                                         log_size_bytes,
                                         uptime,
                                         writable,
                                         damaged_partitions,
                                         damaged_groups,
                                         unreadable_group_partitions,
                                         producers_forgotten,
                                     }| {};
const _: fn(client::CanStop) = |client::CanStop {
                                    can_stop,
                                    at_risk,
                                    at_risk_count,
                                }| {};
const _: fn(client::ClusterInfo) = |client::ClusterInfo {
                                        cluster_id,
                                        controller_id,
                                        brokers,
                                        feature_level,
                                    }| {};
const _: fn(client::ClusterStatus) = |client::ClusterStatus {
                                          cluster,
                                          topics,
                                          partitions,
                                          brokers,
                                          leaderless,
                                          under_replicated,
                                          rack_violations,
                                          rack_loss_survivable,
                                          fragile,
                                          clocks_off,
                                          protocol,
                                          protocol_newest,
                                          unconnected,
                                      }| {};
const _: fn(client::CommittedOffset) = |client::CommittedOffset {
                                            topic,
                                            topic_id,
                                            partition,
                                            offset,
                                            metadata,
                                            committed_at_ms,
                                        }| {};
const _: fn(client::ConfigChange) = |client::ConfigChange { key, value }| {};
const _: fn(client::ConfigEntry) = |client::ConfigEntry {
                                        key,
                                        value,
                                        source,
                                        default_value,
                                        documentation,
                                    }| {};
const _: fn(client::Coordinator) = |client::Coordinator {
                                        broker_id,
                                        address,
                                        epoch,
                                    }| {};
const _: fn(client::FragileRack) = |client::FragileRack {
                                        rack,
                                        broker_id,
                                        partitions,
                                    }| {};
const _: fn(client::GroupDescription) = |client::GroupDescription {
                                             group,
                                             state,
                                             assignor,
                                             epoch,
                                             coordinator_id,
                                             members,
                                             partitions,
                                         }| {};
const _: fn(client::GroupList) = |client::GroupList { groups, errors }| {};
const _: fn(client::GroupMember) = |client::GroupMember {
                                        member_id,
                                        instance_id,
                                        client_id,
                                        client_address,
                                        rack,
                                        epoch,
                                        topics,
                                        topic_pattern,
                                        assigned,
                                        target,
                                        connected,
                                        session_timeout,
                                    }| {};
const _: fn(client::GroupPartition) = |client::GroupPartition {
                                           topic,
                                           topic_id,
                                           partition,
                                           member_id,
                                           committed,
                                           committed_at_ms,
                                           metadata,
                                           log_start,
                                           end,
                                           lag,
                                           lag_time,
                                           error,
                                       }| {};
const _: fn(client::GroupSummary) = |client::GroupSummary {
                                         group,
                                         state,
                                         assignor,
                                         members,
                                         coordinator_id,
                                     }| {};
const _: fn(client::Isolation) =
    |(client::Isolation::ReadUncommitted | client::Isolation::ReadCommitted)| {};
const _: fn(client::LeaderMove) = |client::LeaderMove {
                                       topic,
                                       partition,
                                       from,
                                       to,
                                       error,
                                   }| {};
const _: fn(client::NewTopic) = |client::NewTopic {
                                     name,
                                     partitions,
                                     replication_factor,
                                     config,
                                     validate_only,
                                 }| {};
const _: fn(client::NoTraceParent) = |client::NoTraceParent| {};
const _: fn(client::OffsetInfo) = |client::OffsetInfo {
                                       partition,
                                       offset,
                                       timestamp_ms,
                                       leader_epoch,
                                   }| {};
const _: fn(client::OffsetOutcome) = |client::OffsetOutcome {
                                          topic_id,
                                          partition,
                                          error,
                                      }| {};
const _: fn(client::OffsetRange) = |client::OffsetRange { from, to }| {};
const _: fn(client::OffsetReset) =
    |(client::OffsetReset::Earliest | client::OffsetReset::Latest | client::OffsetReset::Error)| {};
const _: fn(client::Operation) = |client::Operation {
                                      operation_id,
                                      kind,
                                      state,
                                      broker_id,
                                      partition,
                                      started_at_ms,
                                      ended_at_ms,
                                      done,
                                      total,
                                      message,
                                  }| {};
const _: fn(client::Outage) = |client::Outage { since, error }| {};
const _: fn(client::PartitionAtRisk) = |client::PartitionAtRisk {
                                            topic,
                                            partition,
                                            left,
                                            needed,
                                        }| {};
const _: fn(client::PartitionInfo) = |client::PartitionInfo {
                                          partition,
                                          leader_id,
                                          leader_epoch,
                                          replicas,
                                          in_sync,
                                          offline,
                                          adding,
                                          removing,
                                      }| {};
const _: fn(client::PartitionState) = |client::PartitionState {
                                           partition,
                                           log_start_offset,
                                           high_watermark,
                                           size_bytes,
                                           segments,
                                           leader_epoch,
                                           quarantined,
                                       }| {};
const _: fn(client::Position) =
    |(client::Position::Earliest
     | client::Position::Latest
     | client::Position::Offset(_)
     | client::Position::Timestamp(_))| {};
const _: fn(client::ProducerRecord) = |client::ProducerRecord {
                                           topic,
                                           partition,
                                           key,
                                           value,
                                           headers,
                                           timestamp_ms,
                                           delivery_timeout,
                                       }| {};
const _: fn(client::Quota) = |client::Quota {
                                  user,
                                  client_id,
                                  produce_bytes,
                                  consume_bytes,
                              }| {};
const _: fn(client::Reassignment) = |client::Reassignment {
                                         topic,
                                         partition,
                                         replicas,
                                         target,
                                         operation_id,
                                     }| {};
const _: fn(client::ReplicaMove) = |client::ReplicaMove {
                                        topic,
                                        partition,
                                        from,
                                        to,
                                    }| {};
const _: fn(client::ResetOutcome) = |client::ResetOutcome {
                                         topic,
                                         partition,
                                         before,
                                         result,
                                     }| {};
const _: fn(client::ResetTarget) = |client::ResetTarget {
                                        topic,
                                        partitions,
                                        to,
                                    }| {};
const _: fn(client::ResetTo) = |(client::ResetTo::Earliest
                                | client::ResetTo::Latest
                                | client::ResetTo::Timestamp(_)
                                | client::ResetTo::Offset(_)
                                | client::ResetTo::ShiftBy(_))| {};
const _: fn(client::TopicDescription) = |client::TopicDescription {
                                             topic,
                                             partitions,
                                             config,
                                         }| {};
const _: fn(client::TopicId) = |client::TopicId(_)| {};
const _: fn(client::TopicInfo) = |client::TopicInfo {
                                      name,
                                      topic_id,
                                      partitions,
                                      replication_factor,
                                      internal,
                                  }| {};
const _: fn(client::TopicPartition) = |client::TopicPartition { topic, partition }| {};
const _: fn(client::TopicSelection) = |client::TopicSelection { topic, partitions }| {};
const _: fn(client::TraceParent) = |client::TraceParent {
                                        trace_id,
                                        span_id,
                                        flags,
                                    }| {};
const _: fn(client::TrimOutcome) = |client::TrimOutcome { partition, result }| {};
const _: fn(client::TrimTarget) = |client::TrimTarget {
                                       partition,
                                       before_offset,
                                   }| {};
const _: fn(client::TrySendError) = |client::TrySendError { record, error }| {};
const _: fn(client::Codec) = |(client::Codec::None
                              | client::Codec::Gzip
                              | client::Codec::Snappy
                              | client::Codec::Lz4
                              | client::Codec::Zstd)| {};
