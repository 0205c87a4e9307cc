//! One simulated day. A year has 8,000 topics, 6,000 groups and 24,000 producers (all short-lived),
//! 250,000 configuration changes, 1.2 million commits, 200,000 connections, 90 restarts, and 12
//! brokers that join and leave.

use std::time::Instant;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use timberline_client::v1::{Acl, AclOperation, AclResource, Quota};
use timberline_client::{
    Client, ClientOptions, ClientTls, ConfigChange, ConsumerOptions, GroupOptions, Login, NewTopic,
    OffsetCommit, Position, ProducerOptions, ProducerRecord,
};
use timberline_workload::drill::{
    CATCH_UP_TIMEOUT, REPLICAS, START_TIMEOUT, STOP_TIMEOUT, wait_done,
};
use timberline_workload::observer::POLL_INTERVAL;
use timberline_workload::{Error, Result};

use super::kafka::{Kafka, SendOutcome};
use super::{Harness, PARTITIONS, PERMANENT_TOPIC, SINGLE_BATCH_TOPIC};

// Number of topics created per simulated day. The following counts are also per day.
const TOPICS: usize = 22;
const GROUPS: usize = 17;
const PRODUCERS: usize = 66;
const SETTINGS: usize = 700;
/// Number of commit requests, each with one offset per partition.
const COMMITS: usize = 550;
const KAFKA_CONNECTIONS: usize = 500;
const GRPC_CONNECTIONS: usize = 50;
/// Number of concurrently open streams.
const STREAMS: usize = 100;

/// Days between restarts. Every second restart uses `kill -9`.
const RESTART_EVERY: u32 = 4;
/// Interval in days at which a broker joins and leaves, and the first day on which this happens.
const JOIN_EVERY: u32 = 30;
const JOIN_FIRST: u32 = 2;
/// Number of groups that commit continuously.
const WORKERS: usize = 10;
/// Maximum concurrent operations.
const CONCURRENCY: usize = 16;
/// Number of days for which batches are kept for resending.
const WRITTEN_MAX: usize = 16;
/// Produce quota in bytes per second.
const QUOTA_BYTES: u64 = 10 << 20;

/// Counts of generated activity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SoakCounts {
    /// Topics created.
    pub topics: u64,
    /// Single-member consumer groups created.
    pub groups: u64,
    /// Producers that each sent a single batch.
    pub producers: u64,
    /// Number of batches that were resent.
    pub repeated: u64,
    /// Resent batches that were not deduplicated.
    pub written_twice: u64,
    /// Number of topic configuration changes.
    pub settings: u64,
    /// Offsets committed.
    pub commits: u64,
    /// gRPC and Kafka connections opened.
    pub connections: u64,
    /// Record streams opened.
    pub streams: u64,
    /// Number of users created, each with an ACL and a quota.
    pub users: u64,
    /// Number of broker restarts.
    pub restarts: u64,
    /// Number of brokers that joined and left the cluster.
    pub brokers: u64,
    /// Short-lived queues created.
    #[serde(default)]
    pub queues: u64,
    /// Jobs that workers ran.
    #[serde(default)]
    pub jobs: u64,
    /// Restore points taken.
    #[serde(default)]
    pub restore_points: u64,
}

/// Written batches that are kept for resending.
pub(super) struct Written {
    at: Instant,
    batches: Vec<Bytes>,
    offsets: Vec<i64>,
}

/// Runs all futures with bounded concurrency.
async fn all<F: Future<Output = Result<()>>>(work: impl IntoIterator<Item = F>) -> Result<()> {
    let work = futures::stream::iter(work).map(Ok);
    work.try_for_each_concurrent(CONCURRENCY, |item| item).await
}

/// Runs a short-lived group consumer that reads from a topic once.
pub(super) async fn consume_once(client: &Client, group: &str) -> Result<()> {
    let options = GroupOptions::new(group)
        .topics([PERMANENT_TOPIC])
        .auto_commit(None);
    let mut member = client.group_consumer(options).await?;
    let read = tokio::time::timeout(CATCH_UP_TIMEOUT, member.recv()).await;
    read.map_err(|_| Error::Unread {
        partitions: PARTITIONS as usize,
        after: CATCH_UP_TIMEOUT,
    })??;
    member.commit().await?;
    Ok(member.close().await?)
}

/// Changes the configuration of a long-lived topic.
pub(super) async fn change_setting(client: &Client, number: u64) -> Result<()> {
    const WEEK_MS: u64 = 7 * 86_400_000;
    let change = ConfigChange::set("retention.ms", (WEEK_MS + number).to_string());
    client
        .admin()
        .alter_config(PERMANENT_TOPIC, &[change], false)
        .await?;
    Ok(())
}

impl Harness<'_> {
    /// Scales a daily count by `portion`.
    pub(super) fn scaled(&self, of: usize) -> usize {
        (of * self.options.portion as usize / 100).max(1)
    }

    pub(super) async fn simulate_day(&mut self, day: u32) -> Result<()> {
        self.churn_topics_and_groups().await?;
        self.change_settings().await?;
        self.commit().await?;
        self.produce_once().await?;
        self.connect().await?;
        self.stream().await?;
        self.run_queues().await?;
        self.exercise_users(day).await?;
        self.take_restore_point().await?;
        if day.is_multiple_of(RESTART_EVERY) {
            self.restart_another(day / RESTART_EVERY).await?;
        }
        if day % JOIN_EVERY == JOIN_FIRST {
            self.change_brokers().await?;
        }
        self.cluster.check_alive()
    }

    /// Creates short-lived topics that receive one record and groups that read one record.
    async fn churn_topics_and_groups(&mut self) -> Result<()> {
        let (topics, groups) = (self.scaled(TOPICS), self.scaled(GROUPS));
        let topics: Vec<_> = (0..topics).map(|_| self.name("topic")).collect();
        let groups: Vec<_> = (0..groups).map(|_| self.name("group")).collect();
        let client = &self.client;
        let producer = client.producer(ProducerOptions::default()).await?;
        let (admin, producing) = (&client.admin(), &producer);
        all(topics.iter().zip(0..).map(|(name, at)| async move {
            let topic = NewTopic::new(name, 1 + at % 3).replication_factor(REPLICAS as i32);
            admin.create_topic(topic).await?;
            let record = ProducerRecord::value(name.as_str(), "once");
            producing.send(record).await?.await?;
            admin.delete_topic(name, false).await?;
            Ok(())
        }))
        .await?;
        producer.close().await?;
        all(groups.iter().map(|name| consume_once(client, name))).await?;
        self.counts.topics += topics.len() as u64;
        self.counts.groups += groups.len() as u64;
        Ok(())
    }

    async fn change_settings(&mut self) -> Result<()> {
        let (client, from) = (&self.client, self.counts.settings);
        let count = self.scaled(SETTINGS) as u64;
        let numbers = from..from + count;
        all(numbers.map(|number| change_setting(client, number))).await?;
        self.counts.settings += count;
        Ok(())
    }

    async fn commit(&mut self) -> Result<()> {
        let (admin, count) = (&self.client.admin(), self.scaled(COMMITS));
        let groups: Vec<_> = (0..WORKERS).map(|at| format!("worker-{at}")).collect();
        all((0..count).map(|at| {
            let group = &groups[at % WORKERS];
            async move {
                let offset = |partition| {
                    let mut item =
                        OffsetCommit::new(PERMANENT_TOPIC, partition, (at / WORKERS % 2) as i64);
                    item.rewind = true;
                    item
                };
                let offsets: Vec<_> = (0..PARTITIONS).map(offset).collect();
                let outcomes = admin.commit_group_offsets(group, &offsets).await?;
                match outcomes.into_iter().find_map(|item| item.error) {
                    Some(error) => Err(Error::Invalid(format!(
                        "committing offsets of {group}: {error:?}"
                    ))),
                    None => Ok(()),
                }
            }
        }))
        .await?;
        self.counts.commits += (count * PARTITIONS as usize) as u64;
        Ok(())
    }

    /// Runs single-batch producers, and resends earlier batches as if their responses had been
    /// lost.
    async fn produce_once(&mut self) -> Result<()> {
        let batches = self.new_producers(self.scaled(PRODUCERS)).await?;
        let offsets = self.write(&batches).await?;
        self.counts.producers += batches.len() as u64;
        self.written.push_back(Written {
            at: Instant::now(),
            batches,
            offsets,
        });
        let known_for = self.options.expiry / 2;
        while self.written.len() > WRITTEN_MAX
            || self
                .written
                .front()
                .is_some_and(|item| item.at.elapsed() > known_for)
        {
            self.written.pop_front();
        }
        if let Some(oldest) = self.written.front() {
            let again = self.write(&oldest.batches).await?;
            let pairs = again.iter().zip(&oldest.offsets);
            self.counts.written_twice +=
                pairs.filter(|(again, first)| again != first).count() as u64;
            self.counts.repeated += again.len() as u64;
        }
        Ok(())
    }

    /// Initializes `count` producers and returns the first batch of each.
    pub(super) async fn new_producers(&self, count: usize) -> Result<Vec<Bytes>> {
        self.single_batch_leader().await?.new_producers(count).await
    }

    /// Writes batches to the current leader and returns their offsets.
    pub(super) async fn write(&self, batches: &[Bytes]) -> Result<Vec<i64>> {
        let until = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            match self
                .single_batch_leader()
                .await?
                .send(SINGLE_BATCH_TOPIC, batches)
                .await?
            {
                SendOutcome::Written(offsets) => return Ok(offsets),
                SendOutcome::Retry(code) if Instant::now() > until => {
                    let message = format!("cannot write to {SINGLE_BATCH_TOPIC}: {code:?}");
                    return Err(Error::Invalid(message));
                }
                SendOutcome::Retry(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    pub(super) async fn single_batch_leader(&self) -> Result<Kafka> {
        let until = Instant::now() + CATCH_UP_TIMEOUT;
        while Instant::now() < until {
            let leader = self
                .observer
                .fetch_topic(SINGLE_BATCH_TOPIC)
                .await?
                .partitions[0]
                .leader_id;
            let leads = |id: i32| leader == Some(id);
            let mut running = self.cluster.running().map(|(spec, _)| spec);
            let address = running.find(|spec| leads(spec.id));
            if let Some(address) = address.and_then(|spec| spec.addresses.kafka) {
                return Kafka::connect(address, &self.tls).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(Error::Leaderless {
            after: CATCH_UP_TIMEOUT,
        })
    }

    /// Opens short-lived client connections.
    async fn connect(&mut self) -> Result<()> {
        let running = self.cluster.running();
        let addresses: Vec<_> = running
            .filter_map(|(spec, _)| spec.addresses.kafka)
            .collect();
        let (addresses, tls) = (&addresses, &self.tls);
        let (kafka, grpc) = (
            self.scaled(KAFKA_CONNECTIONS),
            self.scaled(GRPC_CONNECTIONS),
        );
        all((0..kafka).map(|at| async move {
            let mut kafka = Kafka::connect(addresses[at % addresses.len()], tls).await?;
            kafka.request_api_versions(1).await
        }))
        .await?;
        let reach = &self.reach(self.tls.clone());
        all((0..grpc).map(|_| async move {
            let client = Client::connect(reach.clone()).await?;
            client.cluster().await?;
            Ok(())
        }))
        .await?;
        self.counts.connections += (kafka + grpc) as u64;
        Ok(())
    }

    fn reach(&self, tls: ClientTls) -> ClientOptions {
        self.cluster.client_options().tls(Some(tls))
    }

    /// Opens all streams before closing any of them.
    async fn stream(&mut self) -> Result<()> {
        let client = &self.client;
        let open = futures::stream::iter(0..self.scaled(STREAMS)).map(|at| async move {
            let mut consumer = client.consumer(ConsumerOptions::default()).await?;
            let partition = at as i32 % PARTITIONS;
            consumer
                .assign(PERMANENT_TOPIC, partition, Position::Earliest)
                .await?;
            consumer.recv().await?;
            Ok::<_, Error>(consumer)
        });
        let open: Vec<_> = open.buffer_unordered(CONCURRENCY).try_collect().await?;
        self.counts.streams += open.len() as u64;
        Ok(())
    }

    /// Proves that backup works. On a busy host, an attempt can time out.
    async fn take_restore_point(&mut self) -> Result<()> {
        let (admin, until) = (self.client.admin(), Instant::now() + CATCH_UP_TIMEOUT);
        self.counts.restore_points = loop {
            match admin.create_restore_point(false, false).await {
                Ok(point) => break point.number,
                Err(error) if Instant::now() > until => return Err(error.into()),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        Ok(())
    }

    /// Allows the token's user to write to the permanent topic.
    pub(super) async fn authorize_token_user(&self) -> Result<()> {
        let acl = write_acl(&self.options.token.1);
        Ok(self.client.admin().alter_acls(&[acl], &[]).await?)
    }

    /// Creates, uses and deletes a password user with an ACL and a quota, and also writes with a
    /// token.
    async fn exercise_users(&mut self, day: u32) -> Result<()> {
        let (admin, name) = (self.client.admin(), format!("guest-{day}"));
        let password = format!("{:016x}", rand::random::<u64>());
        let limit = |bytes| Quota {
            user: Some(name.clone()),
            produce_bytes: bytes,
            ..Quota::default()
        };
        admin.set_password(&name, &password).await?;
        admin.alter_acls(&[write_acl(&name)], &[]).await?;
        admin.set_quota(&limit(Some(QUOTA_BYTES))).await?;
        self.write_as(Login::new(&name, &password)).await?;
        admin.set_quota(&limit(None)).await?;
        admin.alter_acls(&[], &[write_acl(&name)]).await?;
        admin.delete_user(&name).await?;
        self.write_as(Login::token(&self.options.token.0)).await?;
        self.counts.users += 1;
        Ok(())
    }

    async fn write_as(&self, login: Login) -> Result<()> {
        let ca = self.options.certificates.join("ca.pem");
        let trust = ClientTls::new(Some(&ca), None);
        let trust = trust.map_err(|error| Error::Invalid(error.to_string()))?;
        let client = Client::connect(self.reach(trust).login(Some(login))).await?;
        let producer = client.producer(ProducerOptions::default()).await?;
        let record = ProducerRecord::value(PERMANENT_TOPIC, "as a user");
        producer.send(record).await?.await?;
        Ok(producer.close().await?)
    }

    /// Returns the brokers that may be restarted, which are all but the first.
    pub(super) fn others(&self) -> Vec<i32> {
        self.cluster.specs().skip(1).map(|spec| spec.id).collect()
    }

    async fn restart_another(&mut self, iteration: u32) -> Result<()> {
        let others = self.others();
        let id = others[iteration as usize % others.len()];
        match (iteration as usize / others.len()).is_multiple_of(2) {
            true => self.cluster.kill(id)?,
            false => drop(self.cluster.terminate(id, STOP_TIMEOUT).await?),
        }
        self.cluster.restart(id)?;
        self.cluster.process(id)?.wait_ready(START_TIMEOUT).await?;
        self.counts.restarts += 1;
        self.wait_in_sync().await
    }

    /// Adds a broker, moves replicas to it and back, then removes the broker and discards its data.
    async fn change_brokers(&mut self) -> Result<()> {
        let rack = self.cluster.racks().into_iter().next();
        let id = self.cluster.join(rack.as_deref())?;
        self.cluster.wait_ready(START_TIMEOUT).await?;
        let admin = self.client.admin();
        let balanced = admin.balance(false).await?.operation;
        wait_done(&self.client, "the balancing", balanced).await?;
        let leaving = admin.decommission_broker(id, false).await?;
        wait_done(&self.client, "the decommissioning", leaving).await?;
        self.cluster.terminate(id, STOP_TIMEOUT).await?;
        admin.remove_broker(id).await?;
        let home = self.cluster.specs().find(|spec| spec.id == id);
        let home = home
            .and_then(|spec| spec.data_dir.parent())
            .map(std::path::Path::to_owned);
        self.cluster.remove(id)?;
        if let Some(home) = home {
            let failed = Error::io(format!("deleting {}", home.display()));
            std::fs::remove_dir_all(home).map_err(failed)?;
        }
        self.counts.brokers += 1;
        self.wait_in_sync().await
    }
}

fn write_acl(user: &str) -> Acl {
    Acl::allow(
        user,
        AclOperation::Write,
        AclResource::Topic,
        PERMANENT_TOPIC,
    )
}
