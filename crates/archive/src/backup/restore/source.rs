//! Finds the backup that a restore reads, and chooses its point.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_record::Limits;
use timberline_replication::replicas::LocalReplicas;
use timberline_replication::tier::TierStore;
use timberline_state::metadata::plan::BACKUP_LEVEL;
use timberline_state::topic::name::is_internal;
use timberline_state::transactions::api::{Participant, Settings};
use timberline_state::transactions::{TOPIC as TRANSACTIONS_TOPIC, Transactions};
use timberline_tier::Error;
use timberline_tier::backup::{
    Archive, Choice, Inventory, Point, PointId, PointList, PointStatus, SavedLog, SavedTopic,
};
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use crate::backup::history;

/// A running source takes its next point within its interval, plus as much again up to this.
const POINT_DELAY_MS_MAX: u64 = 10_000;
/// How long the search for a complete point may take.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);
/// A point that is older than the wanted one by more than this does not replace it.
const FALLBACK_MS_MAX: i64 = 3_600_000;

pub(super) fn rejected(message: impl Into<String>) -> ApiError {
    ApiError::new(Reason::RestoreRejected, message.into())
}

/// Not retriable, so that a wrong URL or key is reported at once.
pub(super) fn unreadable(error: Error) -> ApiError {
    match error {
        Error::NoPoint(message) => ApiError::new(Reason::NoRestorePoint, message),
        Error::Unavailable(_) => rejected(format!("cannot read the backup: {error}")),
        _ => rejected(format!(
            "the restore point is damaged, so choose an earlier time: {error}"
        )),
    }
}

/// Like [`unreadable`], with the notes about the choice of the point.
pub(super) fn unreadable_with(error: Error, notes: &[String]) -> ApiError {
    let mut error = unreadable(error);
    error
        .message
        .extend(notes.iter().map(|note| format!("; {note}")));
    error
}

fn store(replicas: &LocalReplicas) -> Result<&TierStore, ApiError> {
    if replicas.metadata.table().feature_level() < BACKUP_LEVEL {
        return Err(rejected(format!(
            "a restore requires feature level {BACKUP_LEVEL}; see `timberline cluster level`"
        )));
    }
    let store = replicas.tier.store.as_ref();
    store.ok_or_else(|| {
        rejected("a restore needs a store for the restored records; set tier.url on all brokers")
    })
}

/// A cluster's backup.
pub(super) struct Source {
    pub(super) archive: Archive,
    pub(super) is_own: bool,
    list: PointList,
    /// Earlier points are from before the cluster last became the primary.
    first_point: u64,
    now_ms: i64,
}

/// The parts of a point that a restore reads.
pub(super) struct Needs<'a> {
    pub(super) topics: &'a (dyn Fn(&SavedTopic) -> bool + Sync),
    pub(super) users: bool,
    /// Whether a point that is named is checked too, although it is used in any case.
    pub(super) checks_named: bool,
}

impl Source {
    /// The backup at a URL, or this cluster's if that is empty.
    pub(super) async fn find(replicas: &LocalReplicas, url: &str) -> Result<Source, ApiError> {
        let (store, now_ms) = (store(replicas)?, replicas.clock.now_ms());
        let (mut archive, mut list) = (Archive::own(&store.bucket), None);
        let mut first_point = replicas.metadata.table().role().first_point;
        if !url.is_empty() {
            let location = store.location.at(url);
            let found = Archive::find(&location, archive.cluster()).await;
            let found = found.map_err(unreadable)?;
            if found.cluster() != archive.cluster() {
                list = Some(found.list(now_ms).await.map_err(unreadable)?);
                let published: Option<pb::PublishedRole> =
                    found.role().await.map_err(unreadable)?;
                first_point = published
                    .and_then(|at| at.role)
                    .map_or(0, |role| role.first_point);
                archive = found;
            }
        }
        Ok(Source {
            archive,
            is_own: list.is_none(),
            list: list.unwrap_or_else(|| history::list(replicas.metadata.table().backup())),
            first_point,
            now_ms,
        })
    }

    /// The backup of a standby's primary, whose point is already chosen.
    pub(super) fn of_primary(replicas: &LocalReplicas, archive: &Archive) -> Source {
        Source {
            archive: archive.clone(),
            is_own: false,
            list: PointList::default(),
            first_point: 0,
            now_ms: replicas.clock.now_ms(),
        }
    }

    /// The selected points, newest first.
    pub(super) fn select(&self, choice: Choice) -> Result<Vec<&PointStatus>, ApiError> {
        self.list.select(choice, self.now_ms).map_err(unreadable)
    }

    /// If the source may be running, its newest point and the seconds until the next one is overdue.
    pub(super) fn activity(&self, interval_ms: u64) -> Option<(PointId, i64)> {
        let newest = self.list.points.last().filter(|_| !self.is_own)?.id;
        let due_ms = newest.time_ms + (interval_ms + interval_ms.min(POINT_DELAY_MS_MAX)) as i64;
        (due_ms > self.now_ms).then(|| (newest, (due_ms - self.now_ms) / 1000 + 1))
    }

    /// The newest selected point that has everything that is needed, or else the newest one with its
    /// damage. Adds the reasons to `notes`.
    ///
    /// # Errors
    /// `NO_RESTORE_POINT`, or `RESTORE_REJECTED` if the store fails.
    pub(super) async fn choose(
        &self,
        choice: Choice,
        needs: Needs<'_>,
        notes: &mut Vec<String>,
    ) -> Result<PointStatus, ApiError> {
        let selected = self.select(choice)?;
        let mut chosen = selected.first().copied().cloned().unwrap_or_default();
        if !choice.names(chosen.id) || needs.checks_named {
            // Earlier points may need the objects that are known to be corrupt.
            let mut inventory = Inventory::on_demand(&self.archive);
            for range in &chosen.corrupt {
                let topic = Uuid::from_slice(&range.topic_id).unwrap_or_default();
                inventory.suspect((topic, range.partition), range.from..range.to);
            }
            let search = Search {
                inventory,
                deadline: Instant::now() + SEARCH_TIMEOUT,
                needs,
            };
            chosen = search.run(chosen, &selected[1..], notes).await?;
        }
        if chosen.id.number < self.first_point && !choice.names(chosen.id) {
            let message = format!(
                "restore {} is from before the cluster last became the primary, and lacks what the other cluster has accepted since. Restore from that cluster's URL, or name this point with --at {}",
                chosen.id.describe(),
                chosen.id.number
            );
            return Err(ApiError::new(Reason::NoRestorePoint, message));
        }
        let is_skipped = |point: &&PointStatus| {
            point.id.time_ms > selected[0].id.time_ms
                && choice.at_ms >= Some(point.id.time_ms)
                && choice.number.is_none()
                && point.abandoned_ms > 0
        };
        if let Some(skipped) = self.list.points.iter().rfind(is_skipped) {
            notes.push(format!(
                "the later {} is skipped, because a rollback has abandoned it",
                skipped.id.describe()
            ));
        }
        if chosen.is_abandoned() {
            notes.push(format!(
                "point {} belongs to a history that a rollback has abandoned",
                chosen.id.number
            ));
        } else if !self.is_own
            && !choice.names(chosen.id)
            && self.list.may_be_abandoned(chosen.id, selected[0].id)
        {
            notes.push(format!(
                "it is unknown whether a rollback has abandoned point {}, because the object backup/status is missing, corrupt or outdated",
                chosen.id.number
            ));
        }
        Ok(chosen)
    }
}

/// Names and IDs. A topic that was created again under its name has other records.
type Topics = BTreeSet<(String, Bytes)>;

/// A search for a complete point.
struct Search<'a> {
    inventory: Inventory,
    deadline: Instant,
    needs: Needs<'a>,
}

impl Search<'_> {
    /// Returns the point with its present damage, and its needed topics if they can be read. `None`
    /// after the deadline.
    async fn check(
        &self,
        status: &PointStatus,
    ) -> Result<Option<(PointStatus, Option<Topics>)>, ApiError> {
        let check = self
            .inventory
            .check(status.id, self.needs.topics, self.needs.users);
        let Ok(checked) = timeout_at(self.deadline, check).await else {
            return Ok(None);
        };
        let (point, losses) = checked.map_err(unreadable)?;
        let topics = point.iter().flat_map(|point| &point.info().topics);
        let topics = topics.filter(|topic| (self.needs.topics)(topic));
        let mut topics: BTreeSet<_> = topics.map(|at| (at.name.clone(), at.id.clone())).collect();
        // Only reading every byte shows corruption, which the source may have done.
        let is_corrupt =
            (status.corrupt.iter()).any(|at| topics.iter().any(|(_, id)| *id == at.topic_id));
        topics.retain(|(name, _)| !is_internal(name));
        let known = is_corrupt.then(|| status.damage.clone());
        let damage = losses.into_iter().next().map(|loss| loss.what).or(known);
        let damage = damage.unwrap_or_default();
        Ok(Some((
            PointStatus {
                damage,
                ..status.clone()
            },
            point.map(|_| topics),
        )))
    }

    /// An earlier point replaces the wanted one only if it is recent and has the same topics.
    async fn run(
        &self,
        wanted: PointStatus,
        earlier: &[&PointStatus],
        notes: &mut Vec<String>,
    ) -> Result<PointStatus, ApiError> {
        let Some((wanted, wanted_topics)) = self.check(&wanted).await? else {
            notes.push(
                "the point is too large to be checked first; `timberline backup verify` checks it"
                    .to_owned(),
            );
            return Ok(wanted);
        };
        if wanted.damage.is_empty() {
            return Ok(wanted);
        }
        let incomplete = format!("{} is incomplete: {}", wanted.id.describe(), wanted.damage);
        let mut alternative = None;
        for status in earlier {
            let Some((point, topics)) = self.check(status).await? else {
                break;
            };
            if point.damage.is_empty() {
                let name = point.id.describe();
                let is_recent = wanted.id.time_ms - point.id.time_ms <= FALLBACK_MS_MAX;
                let topics = topics.unwrap_or_default();
                let lacking = (wanted_topics.iter()).find_map(|all| all.difference(&topics).next());
                alternative = Some(match lacking {
                    Some((topic, _)) if topics.iter().any(|(name, _)| name == topic) => {
                        format!(
                            "{name} is the newest complete one, but has an earlier topic {topic}"
                        )
                    }
                    Some((topic, _)) => {
                        format!("{name} is the newest complete one, but lacks topic {topic}")
                    }
                    None if wanted_topics.is_none() => {
                        format!("{name} is the newest complete one, but may lack topics")
                    }
                    None if !is_recent => {
                        format!("{name} is the newest complete one, but much older")
                    }
                    None => {
                        notes.push(format!(
                            "{name} is the newest complete one; the later {incomplete}"
                        ));
                        return Ok(point);
                    }
                });
                break;
            }
        }
        notes.extend([incomplete].into_iter().chain(alternative));
        Ok(wanted)
    }
}

/// Passes the value of each record in a coordinator's log to `apply`.
pub(super) async fn read_records(log: SavedLog, mut apply: impl FnMut(&[u8])) -> Result<(), Error> {
    let mut offset = log.offsets().start;
    loop {
        let batches = log.read(offset).await?;
        if batches.is_empty() {
            return Ok(());
        }
        for batch in batches {
            let records = batch.records(&Limits::stored());
            let records = records.and_then(Iterator::collect::<Result<Vec<_>, _>>);
            let records = records.map_err(|error| Error::BadObject(error.to_string().into()))?;
            for record in records.into_iter().filter(|record| record.offset >= offset) {
                apply(&record.value.unwrap_or_default());
            }
            offset = batch.header().next_offset();
        }
    }
}

/// The participants of the transactions that were decided to commit, with their producers.
pub(super) async fn committing(point: &Point) -> Result<Vec<(i64, Participant)>, Error> {
    let replay = |log: SavedLog| async move {
        let mut state = Transactions::new(Arc::new(Settings::new(u32::MAX, i64::MAX)));
        // The coordinator skips inconsistent records too.
        read_records(log, |record| {
            let _ = state.replay(record);
        })
        .await?;
        Ok::<_, Error>(state.committing().collect::<Vec<_>>())
    };
    let (mut topics, mut logs) = (point.info().topics.iter(), Vec::new());
    if let Some(topic) = topics.find(|topic| topic.name == TRANSACTIONS_TOPIC) {
        for partition in 0..topic.partitions {
            logs.push(replay(point.log(topic, partition)?));
        }
    }
    Ok(futures::future::try_join_all(logs).await?.concat())
}
