//! `kafka-consumer-groups --reset-offsets`.

use clap::Args;
use timberline_text::{UnixTime, parse_iso_duration};

use super::cluster::check;
use super::offsets::{EARLIEST, LATEST, Offsets};
use super::routing::{Partition, Router};
use crate::failure::Failure;
use crate::output::warn;
use crate::values::unix_ms;

#[derive(Debug, Args)]
pub(super) struct ResetArgs {
    /// Repeatable.
    #[arg(long, group = "scope", value_name = "TOPIC[:PARTITION,…]")]
    topic: Vec<String>,
    #[arg(long, group = "scope")]
    all_topics: bool,
    #[arg(long, group = "position")]
    to_earliest: bool,
    #[arg(long, group = "position")]
    to_latest: bool,
    #[arg(long, group = "position")]
    to_current: bool,
    #[arg(long, group = "position", value_name = "OFFSET")]
    to_offset: Option<i64>,
    #[arg(
        long,
        group = "position",
        value_name = "N",
        allow_negative_numbers = true
    )]
    shift_by: Option<i64>,
    /// In UTC, unless it has an offset.
    #[arg(long, group = "position", value_name = "YYYY-MM-DDThh:mm:ss.sss", value_parser = parse_datetime)]
    to_datetime: Option<i64>,
    #[arg(long, group = "position", value_name = "PnDTnHnMnS", value_parser = parse_age)]
    by_duration: Option<i64>,
    /// Without this option, the new offsets are only shown.
    #[arg(long)]
    execute: bool,
    #[arg(long, conflicts_with = "execute")]
    dry_run: bool,
}

/// As in Kafka's tool, a time without a zone is in UTC.
fn parse_datetime(text: &str) -> Result<i64, String> {
    let time = UnixTime::parse_zoned(text).or_else(|| UnixTime::parse_zoned(&format!("{text}Z")));
    let expected = || "expected a time such as 2026-11-23T12:00:00.000".to_owned();
    time.map(UnixTime::floor_ms).ok_or_else(expected)
}

/// The time that lies a duration in ISO 8601 back.
fn parse_age(text: &str) -> Result<i64, String> {
    let age = parse_iso_duration(text).ok_or("expected a duration such as PT15M or P1DT2H")?;
    Ok(unix_ms(std::time::SystemTime::now()) - age.as_millis() as i64)
}

impl ResetArgs {
    pub(super) fn partitions(
        &self,
        router: &Router,
        committed: &Offsets,
    ) -> Result<Vec<Partition>, Failure> {
        let mut all = Vec::from_iter(
            committed
                .keys()
                .filter(|(topic, _)| self.all_topics && router.topics.contains_key(topic))
                .cloned(),
        );
        for selection in &self.topic {
            let mut parts = selection.split([':', ',']);
            let (mut found, numbers) = (
                router.partitions(parts.next().unwrap_or_default()),
                Vec::from_iter(parts),
            );
            found.retain(|(_, number)| {
                numbers.is_empty() || numbers.contains(&&*number.to_string())
            });
            if found.len() < numbers.len().max(1) {
                return Err(Failure::failed(format!("{selection} does not exist")));
            }
            all.extend(found);
        }
        Ok(all)
    }

    /// The new offset, which may be outside the log.
    async fn offset(
        &self,
        router: &mut Router,
        partition: &Partition,
        committed: Option<i64>,
    ) -> Result<i64, Failure> {
        if let Some(ms) = self.to_datetime.or(self.by_duration) {
            return router
                .offset_at(partition, ms.max(0))
                .await
                .map(|offset| if offset < 0 { i64::MAX } else { offset });
        }
        if let Some(shift) = self.shift_by {
            let missing = || {
                Failure::failed(format!(
                    "{}-{} has no committed offset to shift",
                    partition.0, partition.1
                ))
            };
            return committed
                .map(|offset| offset.saturating_add(shift))
                .ok_or_else(missing);
        }
        let given = self
            .to_offset
            .or(self.to_earliest.then_some(0))
            .or(self.to_latest.then_some(i64::MAX));
        Ok(given
            .or(committed.filter(|_| self.to_current))
            .unwrap_or(i64::MAX))
    }

    pub(super) async fn apply(&self, router: &mut Router, group: &str) -> Result<Offsets, Failure> {
        let (committed, mut offsets) = (router.committed(group).await?, Offsets::new());
        for partition in self.partitions(router, &committed)? {
            let offset = self
                .offset(router, &partition, committed.get(&partition).copied())
                .await?;
            let (start, end) = (
                router.offset_at(&partition, EARLIEST).await?,
                router.offset_at(&partition, LATEST).await?,
            );
            offsets.insert(partition, offset.min(end).max(start));
        }
        if self.execute {
            check(router.commit(group, None, &offsets).await?, None)?;
        } else if !self.dry_run {
            warn("nothing is changed without --execute");
        }
        Ok(offsets)
    }
}
