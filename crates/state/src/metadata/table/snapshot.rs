//! Converts the cluster metadata to and from a snapshot.

use std::sync::Arc;

use timberline_proto::internal as pb;

use super::broker::{broker_from, broker_to, settings_from, settings_to, state_from};
use super::operation::{operation_from, operation_to};
use super::topic::{partition_from, topic_to};
use super::{Catalog, Cluster, Generation, Rejected, Table, Topic, id_bytes, topic_id};
use crate::access::{Acl, quota_to_proto};
use crate::metadata::epochs::Epochs;
use crate::topic::defaults::ClusterDefaults;

impl Table {
    /// Encodes the complete cluster metadata as one snapshot command.
    pub fn snapshot(&self) -> pb::MetadataImage {
        pb::MetadataImage {
            cluster: self.cluster.as_ref().map(|cluster| pb::FoundCluster {
                cluster_id: cluster.id.clone(),
                founded_at_ms: cluster.bootstrapped_at_ms,
                feature_level: 0,
                defaults: cluster.defaults,
            }),
            feature_level: self.feature_level,
            brokers: self
                .brokers
                .iter()
                .map(|(&id, broker)| broker_to(id, broker))
                .collect(),
            topics: self.topics().map(|topic| topic_to(topic)).collect(),
            next_producer_id: self.next_producer_id,
            next_replica_id: self.next_replica_id,
            requests: self
                .requests
                .iter()
                .map(|(request, concerned)| pb::AppliedRequest {
                    request_id: request.to_string(),
                    topic_id: id_bytes(concerned),
                })
                .collect(),
            tombstones: self.tombstones.keys().copied().collect(),
            tombstone_brokers: self.tombstones.values().copied().collect(),
            epochs: self
                .epochs
                .iter()
                .map(|(producer_id, epoch)| pb::GrantEpoch { producer_id, epoch })
                .collect(),
            epochs_forgotten_below: self.epochs.evicted_below(),
            operations: self.operations.iter().map(operation_to).collect(),
            generation: self.generation.number(),
            lost_directories: self.generation.lost_to(),
            renamed_metadata: self.generation.renamed_to(),
            login_secret: self.access.secret.clone(),
            users: self.users_to(),
            acls: self.access.acls.iter().map(Acl::to_proto).collect(),
            quotas: self
                .access
                .quotas
                .iter()
                .map(|(entity, limits)| quota_to_proto(entity, *limits))
                .collect(),
            lacks_entries: None,
            backup: Some(self.backup.0.clone()).filter(|backup| *backup != Default::default()),
            group_configs: self.group_configs_to(),
            store_id: self.store_id.clone(),
            retired_schema_id: self.retired_schema_id,
            continuous_balancing: self.continuous_balancing,
            leader_racks: self.leader_racks.clone(),
            role: (self.role.revision > 0).then(|| (*self.role).clone()),
            producer_id_offset: 0,
            adopted_defaults: settings_to(&self.topic_defaults.adopted),
            topic_defaults: settings_to(&self.topic_defaults.set),
        }
    }

    pub(super) fn from_snapshot(snapshot: &pb::MetadataImage) -> Result<Table, Rejected> {
        // Old single-broker snapshots do not store a broker per tombstone.
        let only = snapshot
            .brokers
            .first()
            .map_or(0, |broker| broker.broker_id);
        let brokers = snapshot.tombstone_brokers.iter().copied();
        let brokers = brokers.chain(std::iter::repeat(only));
        let mut table = Table {
            next_producer_id: snapshot.next_producer_id,
            next_replica_id: snapshot.next_replica_id,
            feature_level: snapshot.feature_level,
            tombstones: snapshot.tombstones.iter().copied().zip(brokers).collect(),
            cluster: snapshot.cluster.as_ref().map(|cluster| Cluster {
                id: cluster.cluster_id.clone(),
                bootstrapped_at_ms: cluster.founded_at_ms,
                defaults: cluster.defaults,
            }),
            epochs: Epochs::new(snapshot.epochs_forgotten_below),
            generation: Generation::from_snapshot(snapshot)?,
            backup: Arc::new(Catalog(snapshot.backup.clone().unwrap_or_default())),
            store_id: snapshot.store_id.clone(),
            retired_schema_id: snapshot.retired_schema_id,
            continuous_balancing: snapshot.continuous_balancing,
            leader_racks: snapshot.leader_racks.clone(),
            role: Arc::new(snapshot.role.clone().unwrap_or_default()),
            topic_defaults: Arc::new(ClusterDefaults {
                adopted: settings_from(&snapshot.adopted_defaults),
                set: settings_from(&snapshot.topic_defaults),
            }),
            ..Table::default()
        };
        for grant in &snapshot.epochs {
            table.epochs.grant(grant.producer_id, grant.epoch);
        }
        for register in &snapshot.brokers {
            let state =
                pb::BrokerState::try_from(register.state).map_err(|_| Rejected::UnknownKind)?;
            let broker = broker_from(register, state_from(state))?;
            table.brokers.insert(register.broker_id, broker);
        }
        for topic in &snapshot.topics {
            table.restore(topic)?;
        }
        for request in &snapshot.requests {
            let topic = topic_id(&request.topic_id).ok_or(Rejected::Malformed("topic id"))?;
            table.requests.remember(&request.request_id, topic);
        }
        for operation in &snapshot.operations {
            table.operations.push(operation_from(operation)?);
        }
        for user in &snapshot.users {
            table.alter_user(user);
        }
        for config in &snapshot.group_configs {
            table.set_group_config(config);
        }
        table.set_secret(&snapshot.login_secret);
        for quota in &snapshot.quotas {
            table.alter_quota(quota)?;
        }
        table.alter_acls(&pb::AlterAcls {
            add: snapshot.acls.clone(),
            remove: Vec::new(),
        })?;
        Ok(table)
    }

    /// Restores a topic from a snapshot.
    fn restore(&mut self, create: &pb::CreateTopic) -> Result<(), Rejected> {
        let id = topic_id(&create.topic_id).ok_or(Rejected::Malformed("topic id"))?;
        if self.colliding(&create.name).is_some() || self.topics.contains_key(&id) {
            return Err(Rejected::NameTaken);
        }
        let mut partitions = Vec::with_capacity(create.partitions.len());
        for partition in &create.partitions {
            if usize::try_from(partition.partition) != Ok(partitions.len()) {
                return Err(Rejected::NotConsecutive);
            }
            partitions.push(partition_from(partition)?);
        }
        let topic = Topic {
            id,
            name: create.name.clone(),
            replication_factor: create.replication_factor,
            config: create.config.clone().into_iter().collect(),
            partitions,
            created_at_ms: create.created_at_ms,
            restore: create.restore.clone().map(Arc::new),
        };
        // The next replica ID must exceed every ID in use.
        let used = topic
            .partitions
            .iter()
            .flat_map(|partition| partition.all());
        let highest = used.map(|replica| replica.id.saturating_add(1)).max();
        self.next_replica_id = self.next_replica_id.max(highest.unwrap_or(0));
        self.insert(topic);
        Ok(())
    }
}
