//! The lifecycle of one topic in the metadata drill.
//!
//! The topic is created with a one-second retention, which is raised before the first record is
//! sent. A broker that uses the stale configuration therefore deletes acknowledged records.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use timberline_client::{
    Admin, ConfigChange, Error as ClientError, NewTopic, ProducerOptions, TopicId,
};
use timberline_workload::Error;
use timberline_workload::drill::tail::read_all;
use timberline_workload::drill::tracker::{DecodedValue, Tracker, recognize};
use tokio::sync::watch;

use super::load::Load;
use super::model::{Model, Ticket};
use super::notes::{DrillState, FindingKind};
use super::plan::{self, Step, TopicPlan};
use super::reader::{Readers, Stored, group_of};
use super::{REPLICAS, REQUEST_TIMEOUT, wait_for_flag};

/// Initial retention in milliseconds.
const RETENTION_FIRST_MS: i64 = 1_000;
/// Retention while the topic has records; incremented by each change.
const RETENTION_MS: i64 = 604_800_000;
/// Roll segments quickly so that retention has segments to delete.
const SEGMENT_MS: &str = "1000";

/// Creates and tests topics one after another until stopped.
pub(super) async fn run_topics(
    notes: Arc<DrillState>,
    slot: u64,
    brokers: usize,
    rate: f64,
    stopped: watch::Receiver<bool>,
) {
    let mut iteration = 0;
    while !*stopped.borrow() {
        let topic = Topic {
            plan: plan::topic(notes.seed, slot, iteration),
            notes: Arc::clone(&notes),
            replicas: REPLICAS.min(brokers) as i32,
            iteration,
            rate,
            stopped: stopped.clone(),
        };
        iteration = match topic.run_lifecycle((slot + iteration) as usize).await {
            Some(()) => iteration + 1,
            // The topic's state is unknown, so do not reuse its name.
            None => plan::next_name(iteration),
        };
    }
}

struct Topic {
    notes: Arc<DrillState>,
    plan: TopicPlan,
    replicas: i32,
    iteration: u64,
    rate: f64,
    stopped: watch::Receiver<bool>,
}

impl Topic {
    /// Runs the topic's lifecycle. Returns `None` if the outcome of a change is unknown.
    async fn run_lifecycle(mut self, first: usize) -> Option<()> {
        let client = self.notes.client(first, REQUEST_TIMEOUT).await?;
        let admin = client.admin();
        self.create(&admin).await?;
        let mut retention_ms = RETENTION_MS;
        self.configure(&admin, retention_ms).await?;

        let name = self.plan.name.clone();
        let mut total = self.plan.partitions;
        let run = rand::random();
        let producer = client
            .producer(ProducerOptions::default().linger(Duration::ZERO))
            .await;
        let producer = self.ok_or_report("making a producer", producer)?;
        let mut load = Load::new(
            Arc::clone(&self.notes),
            &name,
            self.iteration,
            run,
            self.rate,
        );
        load.grow(&producer, total);
        let notes = Arc::clone(&self.notes);
        let readers = Readers::start(notes, &name, self.iteration, run, total, self.plan.members);
        let mut known = Some(());
        for (pause, step) in std::mem::take(&mut self.plan.steps) {
            if tokio::time::timeout(pause, wait_for_flag(&self.stopped))
                .await
                .is_ok()
            {
                break;
            }
            known = match step {
                Step::Configure => {
                    retention_ms += 1;
                    self.configure(&admin, retention_ms).await
                }
                Step::Grow(more) => {
                    let grown = self.grow(&admin, total + more).await;
                    if grown.is_some() {
                        total += more;
                        load.grow(&producer, total);
                        readers.grown(total);
                    }
                    grown
                }
            };
            if known.is_none() {
                break;
            }
        }
        self.read_back(load, readers, run).await;
        self.notes.untrack_group(&group_of(&name, self.iteration));
        known?;
        self.delete(&admin).await
    }

    async fn create(&self, admin: &Admin) -> Option<()> {
        let TopicPlan {
            name, partitions, ..
        } = &self.plan;
        let ticket = self
            .notes
            .model(|model| model.create(name, *partitions, RETENTION_FIRST_MS));
        let new = NewTopic::new(name, *partitions as i32)
            .replication_factor(self.replicas)
            .config("retention.ms", RETENTION_FIRST_MS.to_string())
            .config("segment.ms", SEGMENT_MS);
        let made = admin.create_topic(new).await;
        let info = self.ok_or_report(&format!("creating {name}"), made)?;
        self.acknowledged(&ticket, Some(info.id()));
        self.notes.count(|counts| counts.topics += 1);
        Some(())
    }

    async fn configure(&self, admin: &Admin, retention_ms: i64) -> Option<()> {
        let name = &self.plan.name;
        let ticket = self
            .notes
            .model(|model| model.configure(name, retention_ms))?;
        let change = ConfigChange::set("retention.ms", retention_ms.to_string());
        let changed = admin.alter_config(name, &[change], false).await;
        self.ok_or_report(&format!("configuring {name}"), changed)?;
        self.acknowledged(&ticket, None);
        Some(())
    }

    async fn grow(&self, admin: &Admin, total: i64) -> Option<()> {
        let name = &self.plan.name;
        let ticket = self.notes.model(|model| model.grow(name, total))?;
        let grown = admin.add_partitions(name, total as i32, false).await;
        self.ok_or_report(&format!("adding partitions to {name}"), grown)?;
        self.acknowledged(&ticket, None);
        Some(())
    }

    async fn delete(&self, admin: &Admin) -> Option<()> {
        let name = &self.plan.name;
        let ticket = self.notes.model(|model| model.delete(name))?;
        let deleted = admin.delete_topic(name, false).await;
        self.ok_or_report(&format!("deleting {name}"), deleted)?;
        self.acknowledged(&ticket, None);
        Some(())
    }

    fn acknowledged(&self, ticket: &Ticket, id: Option<TopicId>) {
        self.notes.model(|model| model.acknowledged(ticket, id));
        self.notes.count(|counts| counts.changes += 1);
    }

    /// Reports any error as a failure, because client timeouts are longer than the injected faults.
    fn ok_or_report<T>(&self, doing: &str, outcome: Result<T, ClientError>) -> Option<T> {
        let failed = |error: &ClientError| self.notes.failed(doing, error);
        outcome.inspect_err(failed).ok()
    }

    /// Stops the load, reads the whole topic, and compares its records with those that were
    /// acknowledged and those that the consumers received.
    async fn read_back(&self, load: Load, readers: Readers, run: u64) {
        let name = &self.plan.name;
        let mut books = load.finish().await;
        let mut stored = vec![BTreeMap::new(); books.len()];
        match self.read_all(&mut books, &mut stored, run).await {
            Some(()) => {
                for (partition, books) in books.iter().enumerate() {
                    let label = format!("{name}/{partition}");
                    self.notes.read_back(&label, &books.verdict());
                }
                readers.finish(Some(&stored)).await;
            }
            None => readers.finish(None).await,
        }
    }

    async fn read_all(&self, books: &mut [Tracker], stored: &mut [Stored], run: u64) -> Option<()> {
        let name = &self.plan.name;
        let requested_at = self.notes.model(Model::now);
        let client = self
            .notes
            .client(self.iteration as usize + 1, REQUEST_TIMEOUT)
            .await?;
        let partitions = books.len();
        let note = |partition: i32, offset, value: &[u8]| {
            let at = partition as usize;
            if let (Some(books), Some(stored)) = (books.get_mut(at), stored.get_mut(at)) {
                books.read(value, offset);
                if let DecodedValue::Record { number, .. } = recognize(run, value) {
                    stored.insert(offset, number);
                }
            }
        };
        let doing = format!("reading {name} back");
        match read_all(&client, name, partitions, note).await {
            Ok(()) => return Some(()),
            Err(Error::Client(error)) => {
                self.notes
                    .record_rejection(&doing, name, requested_at, &error)
            }
            Err(error) => self
                .notes
                .add_finding(FindingKind::Error, format!("{doing}: {error}")),
        }
        None
    }
}
