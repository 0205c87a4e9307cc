//! `timberline queue records`, `queue retry` and `queue discard`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use clap::Args;
use clap_complete::ArgValueCandidates;
use serde_json::{Value, json};
use timberline_client::v1::{
    QueuePartition, QueueRecordAction, QueueRecordState, UnfinishedRecord,
};
use timberline_client::{Admin, Reason, RecordFilter};
use timberline_json as json;

use super::{failure, warn};
use crate::complete::{queues, topics};
use crate::confirm::confirm_for;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, present, print, printable};
use crate::values::{count, millis, show_duration};

/// The number of records that `retry --all` lists at a time.
const PAGE_RECORDS: usize = 1_000;

/// Some of a queue's partitions.
#[derive(Debug, Args)]
struct Scope {
    #[arg(add = ArgValueCandidates::new(queues))]
    queue: String,
    /// Only this topic of the queue. With --offset, required if there are several.
    #[arg(long, add = ArgValueCandidates::new(topics))]
    topic: Option<String>,
    /// Only this partition. With --offset, required if there are several.
    #[arg(long, value_name = "N")]
    partition: Option<i32>,
}

/// List unfinished records with their keys, attempts, holders and next attempts.
///
/// A record is unread (not yet reached), ready (waits for a worker), locked, retrying (in back-off),
/// blocked (by an earlier record with its key) or dead (waits to be copied to the dead-letter topic).
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline queue records emails
  timberline queue records emails --state retrying --limit 1000 -o jsonl
  timberline queue records invoices --key customer-7")]
pub(super) struct ListArgs {
    #[command(flatten)]
    scope: Scope,
    /// Only records in this state.
    #[arg(long, value_parser = ["unread", "ready", "locked", "retrying", "blocked", "dead"])]
    state: Option<String>,
    /// Only records with this key.
    #[arg(long)]
    key: Option<OsString>,
    /// Begin at this offset.
    #[arg(long, value_name = "OFFSET", default_value_t = 0)]
    from: i64,
    /// List at most this many records.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    limit: u32,
    #[command(flatten)]
    common: AdminArgs,
}

/// End the back-off of records now. Their attempts so far still count.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline queue retry emails --partition 0 --offset 41
  timberline queue retry emails --all")]
pub(super) struct RetryArgs {
    #[command(flatten)]
    scope: Scope,
    /// The records' offsets, separated by commas.
    #[arg(
        long = "offset",
        value_name = "N,…",
        value_delimiter = ',',
        required_unless_present = "all"
    )]
    offsets: Vec<i64>,
    /// All records that are in back-off.
    #[arg(long, conflicts_with_all = ["offsets", "force"])]
    all: bool,
    /// Also take a record from its worker, which may still be processing it.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// Finish records without processing them. They stay in the topic, for other groups.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline queue discard emails --partition 0 --offset 41 --yes
  timberline queue discard emails --offset 41,42 --dead-letter")]
pub(super) struct DiscardArgs {
    #[command(flatten)]
    scope: Scope,
    /// The records' offsets, separated by commas.
    #[arg(
        long = "offset",
        value_name = "N,…",
        value_delimiter = ',',
        required = true
    )]
    offsets: Vec<i64>,
    /// Copy them to the dead-letter topic, from which a redrive can return them.
    #[arg(long)]
    dead_letter: bool,
    /// Also take a record from its worker, which may still be processing it.
    #[arg(long)]
    force: bool,
    /// Skip the confirmation prompt.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: AdminArgs,
}

impl Scope {
    async fn partitions(&self, admin: &Admin) -> Result<Vec<QueuePartition>, Failure> {
        let mut partitions = admin
            .describe_queue(&self.queue)
            .await
            .map_err(failure)?
            .partitions;
        partitions.retain(|at| {
            self.topic.as_ref().is_none_or(|topic| *topic == at.topic)
                && self.partition.is_none_or(|number| number == at.partition)
        });
        match partitions.is_empty() {
            true => Err(
                Failure::failed(format!("queue {} reads no such partition", self.queue))
                    .next("See its partitions with `timberline queue describe QUEUE`."),
            ),
            false => Ok(partitions),
        }
    }

    async fn single(&self, admin: &Admin) -> Result<QueuePartition, Failure> {
        let only = <[QueuePartition; 1]>::try_from(self.partitions(admin).await?);
        let [partition] = only.map_err(|_| {
            Failure::usage("an offset is ambiguous among the queue's partitions")
                .next("Add --partition, and --topic if the queue has several.")
        })?;
        Ok(partition)
    }
}

fn record_value((at, record): &(&QueuePartition, UnfinishedRecord)) -> Value {
    json::merged(
        json!({"topic": at.topic, "partition": at.partition}),
        json::of(record),
    )
}

fn record_row((at, record): &(&QueuePartition, UnfinishedRecord)) -> Vec<String> {
    let remaining = millis(record.remaining_ms()).as_millis().div_ceil(1_000);
    let remaining = show_duration(Duration::from_secs(remaining as u64));
    let detail = match (record.state(), present(&record.holder), record.blocked_by) {
        (_, Some(holder), _) => Some(format!("held by {holder}; the lock expires in {remaining}")),
        (QueueRecordState::Retrying, ..) => Some(format!("next attempt in {remaining}")),
        (.., blocker) => blocker.map(|offset| format!("waits for offset {offset}")),
    };
    let details = Vec::from_iter(detail.into_iter().chain(present(&record.problem)));
    let key = match (&record.key, present(&record.problem)) {
        (Some(key), _) if key.len() < record.key_bytes as usize => json::key_text(key) + "…",
        (Some(key), _) => json::key_text(key),
        (None, Some(_)) => "?".to_owned(),
        (None, None) => "-".to_owned(),
    };
    vec![
        at.topic.clone(),
        at.partition.to_string(),
        record.offset.to_string(),
        record.attempts.to_string(),
        record.state().as_str().to_owned(),
        printable(&key),
        printable(&details.join("; ")),
    ]
}

pub(super) async fn list(args: ListArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let partitions = args.scope.partitions(&admin).await?;
    let mut filter = RecordFilter::default();
    filter.from_offset = args.from;
    filter.state = args.state.as_deref().and_then(QueueRecordState::parse);
    filter.key = args.key.map(|key| key.into_vec().into());
    let (limit, mut records, mut failed) = (args.limit as usize, Vec::new(), None);
    for at in &partitions {
        // One more than the limit shows whether the list is complete.
        let Some(wanted @ 1..) = (limit + 1).checked_sub(records.len()) else {
            break;
        };
        let listed = match &at.error {
            Some(error) => Err(error.clone().into()),
            None => {
                admin
                    .list_queue_records(
                        &args.scope.queue,
                        (&at.topic, at.partition),
                        &filter,
                        wanted,
                    )
                    .await
            }
        };
        match listed {
            Ok(listed) => records.extend(listed.into_iter().map(|record| (at, record))),
            Err(error) if error.reason() == Some(Reason::UnknownPartition) && at.lag == Some(0) => {
            }
            Err(error) => {
                failed = Some(failure(error).while_doing(&format!(
                    "the records of {}/{} are missing",
                    at.topic, at.partition
                )))
            }
        }
    }
    let is_cut = records.len() > limit;
    records.truncate(limit);
    print(
        args.common.output,
        &records.iter().map(record_value).collect(),
        || {
            let headers = [
                "TOPIC",
                "PARTITION",
                "OFFSET",
                "ATTEMPTS",
                "STATE",
                "KEY",
                "DETAIL",
            ];
            columns(
                &headers,
                &headers[1..4],
                records.iter().map(record_row).collect(),
            )
        },
    )?;
    if is_cut {
        warn(&format!(
            "only the first {limit} records are shown; see --limit, --partition and --from"
        ));
    }
    failed.map_or(Ok(()), Err)
}

/// The records that a command has changed, and why it has left others.
#[derive(Default)]
struct Outcome {
    changed: usize,
    errors: Vec<String>,
}

impl Outcome {
    async fn apply(
        &mut self,
        admin: &Admin,
        queue: &str,
        (at, offsets): (&QueuePartition, &[i64]),
        action: QueueRecordAction,
        force: bool,
    ) -> Result<(), Failure> {
        let mut offsets = offsets.to_vec();
        offsets.sort_unstable();
        offsets.dedup();
        let results =
            admin.alter_queue_records(queue, (&at.topic, at.partition), &offsets, action, force);
        for result in results.await.map_err(failure)? {
            match result {
                Ok(()) => self.changed += 1,
                Err(error) => self
                    .errors
                    .push(format!("{}/{}: {}", at.topic, at.partition, error.message)),
            }
        }
        Ok(())
    }

    /// Retries all records of a partition that are in back-off.
    async fn retry_all(
        &mut self,
        admin: &Admin,
        queue: &str,
        at: &QueuePartition,
    ) -> Result<(), Failure> {
        let mut filter = RecordFilter::default();
        filter.state = Some(QueueRecordState::Retrying);
        loop {
            let listed =
                admin.list_queue_records(queue, (&at.topic, at.partition), &filter, PAGE_RECORDS);
            let listed = listed.await.map_err(failure)?;
            let offsets = Vec::from_iter(listed.iter().map(|record| record.offset));
            let Some(last) = offsets.last() else {
                return Ok(());
            };
            filter.from_offset = last + 1;
            self.apply(
                admin,
                queue,
                (at, &offsets),
                QueueRecordAction::Retry,
                false,
            )
            .await?;
        }
    }

    fn report(self, common: &AdminArgs, queue: &str, result: &str) -> Result<(), Failure> {
        let value = json!({"queue": queue, "changed": self.changed, "errors": self.errors});
        print(common.output, &value, || {
            format!(
                "{result} {} of queue {queue}\n",
                count(self.changed, "record")
            )
        })?;
        self.errors.is_empty().ok_or_else(|| {
            Failure::failed(self.errors.join("\n"))
                .next("See the unfinished records with `timberline queue records QUEUE`.")
        })
    }
}

pub(super) async fn retry(args: RetryArgs) -> Result<(), Failure> {
    let (admin, queue, mut outcome) = (
        args.common.admin().await?,
        &args.scope.queue,
        Outcome::default(),
    );
    if !args.all {
        let at = args.scope.single(&admin).await?;
        outcome
            .apply(
                &admin,
                queue,
                (&at, &args.offsets),
                QueueRecordAction::Retry,
                args.force,
            )
            .await?;
        return outcome.report(&args.common, queue, "retrying");
    }
    let partitions = args.scope.partitions(&admin).await?;
    for at in partitions.iter().filter(|at| at.retrying > 0) {
        let retried = outcome.retry_all(&admin, queue, at).await;
        if retried.is_err() && outcome.changed > 0 {
            let changed = count(outcome.changed, "record");
            super::warn(&format!("retried {changed} before the following error"));
        }
        retried?;
    }
    // A record that was not changed has left its back-off by itself.
    outcome.errors.clear();
    outcome.report(&args.common, queue, "retrying")
}

pub(super) async fn discard(args: DiscardArgs) -> Result<(), Failure> {
    let (admin, queue, mut outcome) = (
        args.common.admin().await?,
        &args.scope.queue,
        Outcome::default(),
    );
    let at = args.scope.single(&admin).await?;
    let (action, result) = match args.dead_letter {
        true => (QueueRecordAction::DeadLetter, "dead-lettering"),
        false => (QueueRecordAction::Discard, "discarded"),
    };
    if !args.yes && !args.dead_letter {
        confirm_for(
            &admin,
            &args.common.client.cluster_name(),
            std::slice::from_ref(&at.topic),
            ("queue", queue),
            "finish these records without processing them",
        )
        .await?;
    }
    outcome
        .apply(&admin, queue, (&at, &args.offsets), action, args.force)
        .await?;
    outcome.report(&args.common, queue, result)
}
