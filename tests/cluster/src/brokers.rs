//! An in-process cluster, with helpers that wait for its brokers to agree.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use timberline_broker::BrokerConfig;
use timberline_proto::v1::*;

use super::{Member, by_name, create, free_peer, until};

/// Brokers configured with the same seeds.
pub struct Cluster {
    pub seeds: Vec<String>,
    pub members: BTreeMap<i32, Member>,
}

impl Cluster {
    /// Configures `count` seeds without starting them, with IDs from 1 and one rack each.
    pub fn of(count: i32) -> Cluster {
        let seeds: Vec<String> = (0..count).map(|_| free_peer()).collect();
        let member = |id: i32| {
            let mut member = Member::new(id, &rack(id), &seeds[id as usize - 1], &seeds);
            member.config.cluster.bootstrap_alone = count == 1;
            member
        };
        let members = (1..=count).map(|id| (id, member(id))).collect();
        Cluster { seeds, members }
    }

    /// Like [`Cluster::of`], but bootstrapped and fully connected.
    pub async fn start(count: i32) -> Cluster {
        Self::start_with(count, |_| {}).await
    }

    /// Like [`Cluster::start`], with the short election timeout that is the broker's default.
    pub async fn start_for_failover(count: i32) -> Cluster {
        Self::start_with(count, |config| {
            config.cluster.election_timeout = BrokerConfig::default().cluster.election_timeout
        })
        .await
    }

    pub async fn start_with(count: i32, tweak: fn(&mut BrokerConfig)) -> Cluster {
        let mut cluster = Cluster::of(count);
        let members = cluster.members.values_mut();
        members.for_each(|member| tweak(&mut member.config));
        cluster.start_all().await;
        cluster
    }

    /// Starts all stopped brokers concurrently and waits until they are fully connected.
    pub async fn start_all(&mut self) {
        let down = self.members.values_mut().filter(|member| !member.is_up());
        (futures::future::try_join_all(down.map(Member::start)).await).unwrap();
        self.all_live().await;
    }

    /// Like [`Cluster::start_all`], except for broker `id`.
    pub async fn start_all_but(&mut self, id: i32) {
        let down = self.members.values_mut();
        let down = down.filter(|member| !member.is_up() && member.id != id);
        (futures::future::try_join_all(down.map(Member::start)).await).unwrap();
        self.all_live().await;
    }

    /// Adds a broker whose only seed is the first running broker.
    pub async fn join(&mut self, id: i32) {
        let through = self.up().next().unwrap().config.listen.peer.to_string();
        let mut member = Member::new(id, &rack(id), &free_peer(), &[through]);
        member.config.cluster.replacement_after = self
            .members
            .values()
            .next()
            .unwrap()
            .config
            .cluster
            .replacement_after;
        member.start().await.unwrap();
        self.members.insert(id, member);
        self.all_live().await;
    }

    pub fn at(&self, id: i32) -> &Member {
        &self.members[&id]
    }

    pub fn at_mut(&mut self, id: i32) -> &mut Member {
        self.members.get_mut(&id).unwrap()
    }

    pub fn up(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| member.is_up())
    }

    pub fn addresses(&self) -> Vec<String> {
        self.up().map(Member::address).collect()
    }

    /// Waits until all running brokers agree on the live brokers and the controller.
    pub async fn all_live(&self) {
        let up: Vec<i32> = self.up().map(|one| one.id).collect();
        until("everybody sees everybody", async || {
            let mut controllers = BTreeSet::new();
            for member in self.up() {
                let cluster = member.cluster_view().await?;
                let live = cluster.brokers.iter().filter(|broker| broker.live);
                let live: Vec<i32> = live.map(|broker| broker.broker_id).collect();
                if live != up || cluster.cluster_id.is_empty() {
                    return None;
                }
                controllers.insert(cluster.controller_id.filter(|id| up.contains(id))?);
            }
            (controllers.len() == 1).then_some(())
        })
        .await;
    }

    /// Waits until all brokers agree on the controller.
    pub async fn controller(&self) -> i32 {
        until("one controller", async || {
            let mut reported = BTreeSet::new();
            for member in self.up() {
                reported.insert(member.cluster_view().await?.controller_id?);
            }
            let one = reported.pop_first()?;
            (reported.is_empty() && self.at(one).is_up()).then_some(one)
        })
        .await
    }

    /// A running broker other than the controller.
    pub async fn non_controller(&self) -> i32 {
        let controller = self.controller().await;
        self.up().find(|member| member.id != controller).unwrap().id
    }

    /// Creates a topic and waits until every broker reports all replicas in sync.
    pub async fn topic(&self, name: &str, partitions: i32, replicas: i32) -> Bytes {
        let request = create(name, partitions, replicas);
        let any = self.up().next().unwrap();
        let made = any.admin().create_topic(request).await.unwrap();
        let id = made.into_inner().topic.unwrap().topic_id;
        self.in_sync(name, replicas as usize).await;
        id
    }

    /// Waits until every partition has an agreed leader and `replicas` in-sync replicas.
    pub async fn in_sync(&self, topic: &str, replicas: usize) {
        until("all replicas in sync", async || {
            let mut seen = BTreeSet::new();
            for member in self.up() {
                let mut topics = member.metadata_view().await.topics.into_iter();
                let topic = topics.find(|one| one.name == topic)?;
                let whole = topic.partitions.iter().all(|one| {
                    let leader = one.leader_id.filter(|id| self.at(*id).is_up());
                    leader.is_some() && one.in_sync.len() == replicas && one.adding.is_empty()
                });
                let leaders: Vec<_> = topic.partitions.iter().map(|p| p.leader_id).collect();
                whole.then(|| seen.insert(leaders))?;
            }
            (seen.len() == 1).then_some(())
        })
        .await;
    }

    /// Waits until all running brokers agree on the leader.
    pub async fn leader(&self, topic: &str, number: i32) -> PartitionInfo {
        until("one leader", async || {
            let mut reported = BTreeMap::new();
            for member in self.up() {
                let seen = member.partition_view(topic, number).await?;
                reported.insert((seen.leader_id?, seen.leader_epoch), seen);
            }
            let ((id, _), seen) = reported.pop_first()?;
            (reported.is_empty() && self.at(id).is_up()).then_some(seen)
        })
        .await
    }

    /// Waits until the preferred replica leads, after which leadership is stable.
    pub async fn preferred_leader(&self, topic: &str, number: i32) -> i32 {
        until("the preferred leader leads", async || {
            let seen = self.leader(topic, number).await;
            seen.leader_id.filter(|id| *id == seen.replicas[0])
        })
        .await
    }

    /// Reads all records of a partition from its leader.
    pub async fn read(&self, topic: &str, number: i32) -> Vec<(i64, String)> {
        until("the partition is read", async || {
            let leader = self.leader(topic, number).await.leader_id?;
            let mut consumer = self.at(leader).consumer();
            let item = ListOffsetsItem {
                topic: Some(by_name(topic)),
                partition: number,
                at: Some(list_offsets_item::At::Latest(true)),
            };
            let items = vec![item];
            let ends = consumer.list_offsets(ListOffsetsRequest { items }).await;
            let end = ends.ok()?.into_inner().results.pop()?;
            let end = end.error.is_none().then_some(end.offset)?;
            let mut read = Vec::new();
            let mut offset = 0;
            while offset < end {
                let request = FetchOnceRequest {
                    topic: Some(by_name(topic)),
                    partition: number,
                    offset,
                    max_wait_ms: 100,
                    ..Default::default()
                };
                let got = consumer.fetch_once(request).await.ok()?.into_inner();
                offset = got.next_offset;
                read.extend(got.records.into_iter().map(|record| {
                    let value = record.value.unwrap();
                    (record.offset, String::from_utf8(value.to_vec()).unwrap())
                }));
            }
            Some(read)
        })
        .await
    }
}

/// The rack of a broker.
pub fn rack(id: i32) -> String {
    format!("rack-{id}")
}
