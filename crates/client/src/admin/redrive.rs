//! [`Admin`] methods that return dead letters to their queue or consumer group.

use std::num::NonZeroU32;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{self, MissingOriginal};
use tokio::time::{Instant, sleep_until};

use crate::ConfigSource;
use crate::admin::Admin;
use crate::admin::queues::DEAD_LETTER_TOPIC;
use crate::error::Result;

/// Maximum number of dead letters per request, and in the result of a dry run.
const PAGE_RECORDS: u64 = 1_000;
const SELECTED_MAX: usize = 10_000;
/// A redrive with a rate sends about this many requests per second.
const PAGES_PER_SECOND: u32 = 5;

/// The result of a redrive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Redrive {
    /// Originals that were made available again.
    pub reopened: i64,
    /// Copies that were appended in place of missing originals.
    pub republished: i64,
    /// Dead letters that were skipped because their originals are missing.
    pub skipped: i64,
    /// The dead letters that a selection by key has left out because their key was not copied.
    pub unknown_keys: i64,
    /// For each partition of the dead-letter topic in which the redrive stopped, the reason.
    pub stopped: Vec<String>,
    /// In a dry run, the number of dead letters that match.
    pub matched: i64,
    /// In a dry run, the first 10,000 of them.
    pub selected: Vec<v1::DeadLetterSummary>,
}

/// Which dead letters a redrive returns, and how fast. A dead letter must meet all conditions. The
/// default returns all at once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RedriveOptions {
    /// What to do if an original is gone.
    pub missing: MissingOriginal,
    /// Only this key.
    pub key: Option<Bytes>,
    /// Only reasons that contain this text.
    pub reason: Option<String>,
    /// Only dead letters from this time on, in milliseconds since the Unix epoch.
    pub since_ms: Option<i64>,
    /// Only those before this time.
    pub until_ms: Option<i64>,
    /// Only originals in this topic.
    pub topic: Option<String>,
    /// Only originals in this partition.
    pub partition: Option<i32>,
    /// Only originals at these offsets, of which there may be 1,000. If empty, any offset.
    pub offsets: Vec<i64>,
    /// At most this many.
    pub limit: Option<u64>,
    /// At most this many per second.
    pub rate: Option<NonZeroU32>,
    /// Lists the dead letters and changes nothing.
    pub dry_run: bool,
}

impl RedriveOptions {
    fn request(&self, group: &str, partition: i32) -> v1::RedriveSelectionRequest {
        v1::RedriveSelectionRequest {
            redrive: Some(v1::RedriveQueueRequest {
                group_id: group.to_owned(),
                partition,
                end_offset: None,
                missing: self.missing.into(),
            }),
            validate_only: self.dry_run,
            key: self.key.clone(),
            reason: self.reason.clone().unwrap_or_default(),
            since_ms: self.since_ms,
            until_ms: self.until_ms,
            source_topic: self.topic.clone().unwrap_or_default(),
            source_partition: self.partition,
            source_offsets: self.offsets.clone(),
            ..v1::RedriveSelectionRequest::default()
        }
    }

    /// The size of the next page, which is 0 at the limit.
    fn page_size(&self, done: u64) -> u64 {
        let rate = self.rate.filter(|_| !self.dry_run);
        let paced = rate.map_or(PAGE_RECORDS, |rate| {
            (rate.get() / PAGES_PER_SECOND).max(1).into()
        });
        let left = self
            .limit
            .map_or(u64::MAX, |limit| limit.saturating_sub(done));
        paced.min(left).min(PAGE_RECORDS)
    }
}

impl Redrive {
    fn add(&mut self, page: v1::RedriveQueueResponse) {
        self.reopened += page.reopened;
        self.republished += page.republished;
        self.skipped += page.skipped;
        self.unknown_keys += page.unknown_keys;
        self.matched += page.selected.len() as i64;
        self.stopped
            .extend(Some(page.stopped).filter(|cause| !cause.is_empty()));
        let room = SELECTED_MAX.saturating_sub(self.selected.len());
        self.selected.extend(page.selected.into_iter().take(room));
    }

    fn handled(&self) -> u64 {
        (self.reopened + self.republished + self.skipped + self.matched).unsigned_abs()
    }
}

impl Admin {
    /// Returns the dead letters that have not been redriven yet to the queue, with no attempts
    /// used. Other groups do not see them again.
    ///
    /// Cancel-safe: the next redrive continues, and repeats at most a thousand records.
    ///
    /// # Errors
    /// `INVALID_CONFIG` without a dead-letter topic, `UNKNOWN_GROUP`, `PERMISSION_DENIED`;
    /// `GROUP_FULL` if the workers must catch up first.
    pub fn redrive_queue<'a>(
        &'a self,
        group: &'a str,
        missing: MissingOriginal,
    ) -> BoxFuture<'a, Result<Redrive>> {
        Box::pin(async move {
            let options = RedriveOptions {
                missing,
                ..RedriveOptions::default()
            };
            self.redrive_selection(group, &options).await
        })
    }

    /// Like [`redrive_queue`](Self::redrive_queue), for some of the dead letters or at a limited
    /// rate. The others await a later redrive.
    ///
    /// # Errors
    /// The same as that method's; `NOT_SUPPORTED` below
    /// [`QUEUE_OPERATIONS_LEVEL`](crate::QUEUE_OPERATIONS_LEVEL).
    pub fn redrive_selection<'a>(
        &'a self,
        group: &'a str,
        options: &'a RedriveOptions,
    ) -> BoxFuture<'a, Result<Redrive>> {
        Box::pin(async move {
            let config = self.describe_queue_config(group).await?;
            let topic = config
                .iter()
                .find(|entry| entry.key == DEAD_LETTER_TOPIC && !entry.value.is_empty());
            let Some(topic) = topic else {
                self.describe_queue(group).await?;
                return Err(ApiError::new(
                    Reason::InvalidConfig,
                    "the queue has no dead-letter topic",
                )
                .into());
            };
            // The default topic is created for the first dead letter.
            if topic.source() == ConfigSource::Default
                && self.describe_queue(group).await?.awaiting_redrive == Some(0)
            {
                return Ok(Redrive::default());
            }
            self.redrive_from(&topic.value, group, options).await
        })
    }

    /// Lists the dead letters that [`Client::process`](crate::Client::process) has written for a group, or returns
    /// them to it. Its members handle the originals again, now or when they next run; other groups do not.
    ///
    /// Cancel-safe: the next redrive continues, and repeats no record that it has not republished.
    ///
    /// # Errors
    /// `INVALID_CONFIG` if no member has named a dead-letter topic, `UNKNOWN_GROUP`, `PERMISSION_DENIED`;
    /// `GROUP_FULL` or `OVERLOADED` if the members must catch up first.
    pub fn redrive_group<'a>(
        &'a self,
        group: &'a str,
        options: &'a RedriveOptions,
    ) -> BoxFuture<'a, Result<Redrive>> {
        Box::pin(async move {
            let topic = self.describe_group(group, false).await?.dead_letter_topic;
            let topic =
                topic.ok_or_else(timberline_proto::procedures::no_dead_letter_topic_of_group)?;
            self.redrive_from(&topic, group, options).await
        })
    }

    async fn redrive_from(
        &self,
        topic: &str,
        group: &str,
        options: &RedriveOptions,
    ) -> Result<Redrive> {
        let (mut total, mut due) = (Redrive::default(), Instant::now());
        for partition in &self.client.fetch_topic(topic).await?.info.partitions {
            let mut request = options.request(group, partition.partition);
            while let size @ 1.. = options.page_size(total.handled()) {
                sleep_until(due).await;
                request.max_records = size as i32;
                let began = Instant::now();
                let page = self.redrive_page(options, &request).await?;
                if let Some(rate) = options.rate {
                    let returned = (page.reopened + page.republished) as u32;
                    due = began + Duration::from_secs(1) * returned / rate.get();
                }
                request.from_offset = page.next_offset;
                request.redrive.get_or_insert_default().end_offset = Some(page.end_offset);
                let is_last = !page.stopped.is_empty() || page.next_offset >= page.end_offset;
                total.add(page);
                if is_last {
                    break;
                }
            }
        }
        Ok(total)
    }

    async fn redrive_page(
        &self,
        options: &RedriveOptions,
        request: &v1::RedriveSelectionRequest,
    ) -> Result<v1::RedriveQueueResponse> {
        let plain = RedriveOptions {
            missing: options.missing,
            ..RedriveOptions::default()
        };
        match request.redrive.clone().filter(|_| *options == plain) {
            // This call works at every feature level that has queues.
            Some(all) => self.call(all).await,
            None => self.call(request.clone()).await,
        }
    }
}
