//! A simulated day's jobs: for one permanent queue with order by key, and for short-lived queues.

use std::collections::BTreeSet;

use bytes::Bytes;
use timberline_client::{
    Client, ConfigChange, NewTopic, ProducerOptions, ProducerRecord, QueueOptions,
};
use timberline_workload::drill::{CATCH_UP_TIMEOUT, REPLICAS};
use timberline_workload::{Error, Result};

use super::{Harness, JOBS_TOPIC, PARTITIONS};

const PERMANENT_QUEUE: &str = "workers";
/// Jobs of the permanent queue per day. Each has a key of its own.
const JOBS: usize = 300;
/// Short-lived queues per day. Each runs one job.
const QUEUES: usize = 3;
/// One in this many jobs fails at its first attempt.
const FAIL_EVERY: i64 = 10;
const PREFETCH: u32 = 100;

impl Harness<'_> {
    pub(super) async fn configure_queue(&self) -> Result<()> {
        let settings = [
            ConfigChange::set("share.ordering", "key"),
            ConfigChange::set("share.retry.backoff.ms", "10"),
        ];
        let admin = self.client.admin();
        Ok(admin.alter_queue_config(PERMANENT_QUEUE, &settings).await?)
    }

    pub(super) async fn run_queues(&mut self) -> Result<()> {
        let (jobs, queues) = (self.scaled(JOBS), self.scaled(QUEUES));
        let keys = (0..jobs).map(|_| self.name("job").into()).collect();
        let names: Vec<_> = (0..queues).map(|_| self.name("queue")).collect();
        let client = &self.client;
        let short_lived = names.iter().map(|name| async move {
            let topic = NewTopic::new(name, 1).replication_factor(REPLICAS as i32);
            client.admin().create_topic(topic).await?;
            run_jobs(client, name, name, [Bytes::from("job")].into()).await?;
            client.admin().delete_topic(name, false).await?;
            Ok::<_, Error>(())
        });
        futures::try_join!(
            run_jobs(client, PERMANENT_QUEUE, JOBS_TOPIC, keys),
            futures::future::try_join_all(short_lived)
        )?;
        self.counts.jobs += (jobs + queues) as u64;
        self.counts.queues += queues as u64;
        Ok(())
    }
}

/// Submits a job for each key, and works until all are accepted.
async fn run_jobs(
    client: &Client,
    queue: &str,
    topic: &str,
    mut keys: BTreeSet<Bytes>,
) -> Result<()> {
    let producer = client.producer(ProducerOptions::default()).await?;
    let mut sent = Vec::new();
    for key in &keys {
        let record = ProducerRecord::keyed(topic, key.clone(), "job");
        sent.push(producer.send(record).await?);
    }
    futures::future::try_join_all(sent).await?;
    producer.close().await?;
    let options = QueueOptions::new(queue, topic).prefetch(PREFETCH);
    let worker = client.queue_consumer(options).await?;
    let mut acceptances = Vec::new();
    while !keys.is_empty() {
        let next = tokio::time::timeout(CATCH_UP_TIMEOUT, worker.next()).await;
        let job = next.map_err(|_| Error::Unread {
            partitions: PARTITIONS as usize,
            after: CATCH_UP_TIMEOUT,
        })??;
        if job.offset % FAIL_EVERY == 0 && job.delivery_count == 1 {
            // If the lock is lost, the job returns all the same.
            let _ = job.fail("the first attempt fails").await;
        } else {
            keys.remove(&job.key.clone().unwrap_or_default());
            acceptances.push(job.accept());
        }
    }
    // A job whose lock was lost to a leader change runs again on the next day.
    futures::future::join_all(acceptances).await;
    worker.close().await;
    Ok(())
}
