//! One cluster's restore points in a store: finding, publishing, reading and verifying them.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use uuid::Uuid;

use super::format::{
    LogEntry, POINTS, PackIndex, PackRef, PointId, PointInfo, PointStatus, SavedTopic, Secrets,
};
use super::saved::SavedLog;
use crate::bucket::{Bucket, BucketOptions, PartitionId, Source};
use crate::damage::Damage;
use crate::error::{Error, Result};
use crate::format::{TAIL_LEN_MAX, corrupt, decode_tail, encode_tail, tail_crc};
use crate::manifest::Objects;
use crate::runtime::blocking;
use crate::store::open::Location;
use crate::store::sources::Stores;

/// Pack indexes that are read at a time.
pub(super) const CONCURRENT_READS: usize = 8;
/// One call of [`Point::verify`] ends after this many objects or downloaded bytes.
const VERIFY_OBJECTS_MAX: u64 = 256;
const VERIFY_BYTES_MAX: u64 = 256 << 20;

/// A cluster's restore points.
#[derive(Clone)]
pub struct Archive {
    pub(super) bucket: Arc<Bucket>,
    pub(super) cluster: String,
    url: String,
}

impl Archive {
    /// The points of the bucket's own cluster.
    pub fn own(bucket: &Arc<Bucket>) -> Archive {
        Archive {
            bucket: Arc::clone(bucket),
            cluster: bucket.cluster.clone(),
            url: String::new(),
        }
    }

    /// The points of a cluster at `url`, or in the bucket's own store if that is empty.
    ///
    /// # Errors
    /// The URL or the credentials cannot be used.
    pub fn of(bucket: &Arc<Bucket>, url: &str, cluster: &str) -> Result<Archive> {
        bucket.store.attach(url, cluster)?;
        Ok(Archive {
            bucket: Arc::clone(bucket),
            cluster: cluster.to_owned(),
            url: url.to_owned(),
        })
    }

    /// Opens a store read-only, and finds the one cluster other than `except` that has points in
    /// it. The URL may end with a cluster ID to select one.
    ///
    /// # Errors
    /// [`Error::NoPoint`] if the URL is invalid or has the points of no cluster or of several.
    pub async fn find(location: &Location, except: &str) -> Result<Archive> {
        let given = location.url.trim_end_matches('/');
        let named = given.rsplit_once('/');
        let named = named.filter(|(_, last)| last.parse::<Uuid>().is_ok());
        let mut found = None;
        if let Some((url, cluster)) = named {
            found = Archive::find_at(location, url, Some(cluster), except).await?;
        }
        // The store's own URL may end with a UUID too.
        if found.is_none() {
            found = Archive::find_at(location, given, None, except).await?;
        }
        found.ok_or_else(|| Error::NoPoint(format!("there are no restore points in {given}")))
    }

    /// Opens a store read-only, for the objects of a cluster that may have no points.
    ///
    /// # Errors
    /// [`Error::NoPoint`] if the URL is invalid.
    pub async fn at(location: &Location, cluster: &str) -> Result<Archive> {
        Archive::of(
            &Archive::open_store(location, "").await?,
            &location.url,
            cluster,
        )
    }

    async fn open_store(location: &Location, own: &str) -> Result<Arc<Bucket>> {
        let (location, checked) = (location.at(&location.url), location.at(&location.url));
        let opened = blocking(move || checked.check_directory().and_then(|()| checked.open()));
        let service = opened.await?.map_err(|error| match error.key {
            "tier.url" => Error::NoPoint(format!("invalid URL: {}", error.message)),
            _ => Error::NoPoint(error.to_string()),
        })?;
        let store = Stores::new(Arc::new(service), location, None);
        Ok(Bucket::new(store, own, None, BucketOptions::default()))
    }

    async fn find_at(
        location: &Location,
        url: &str,
        named: Option<&str>,
        except: &str,
    ) -> Result<Option<Archive>> {
        let bucket = Archive::open_store(&location.at(url), except).await?;
        let mut clusters = match named {
            Some(cluster) => vec![cluster.to_owned()],
            None => bucket.other_clusters().await?,
        };
        clusters.sort();
        let mut found = Vec::new();
        for cluster in clusters {
            let archive = Archive::of(&bucket, url, &cluster)?;
            if !archive.points().await?.is_empty() {
                found.push(archive);
            }
        }
        if found.len() > 1 {
            let urls: Vec<_> = found.iter().map(Archive::url_with_cluster).collect();
            return Err(Error::NoPoint(format!(
                "several clusters have restore points there; specify one of {}",
                urls.join(", ")
            )));
        }
        Ok(found.pop())
    }

    /// The store's URL, or an empty string for the bucket's own.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The cluster ID.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The URL that selects this cluster's points.
    pub fn url_with_cluster(&self) -> String {
        format!("{}/{}", self.url, self.cluster)
    }

    /// The name of a point's own object.
    pub fn point_name(&self, id: PointId) -> String {
        id.name(&self.cluster)
    }

    /// Lists the points by number.
    ///
    /// # Errors
    /// The store's error.
    pub async fn points(&self) -> Result<Vec<PointId>> {
        let directory = format!("{}/{POINTS}", self.cluster);
        let listed: Vec<_> = self.bucket.store.list(&directory).try_collect().await?;
        let points = listed
            .iter()
            .filter_map(|object| PointId::parse(&object.name));
        let mut points: Vec<_> = points.collect();
        points.sort();
        Ok(points)
    }

    /// Reads an object that is only a tail.
    pub(super) async fn read<T: Message + Default>(
        &self,
        name: &str,
        crc: Option<u32>,
    ) -> Result<T> {
        let bytes = self.bucket.get(name, None, TAIL_LEN_MAX).await?;
        decode_tail(name, &bytes, crc.unwrap_or_else(|| tail_crc(&bytes)))
    }

    /// Writes an object that is only a tail, and reads it back. Returns its checksum.
    pub(super) async fn write<T: Message + Default>(&self, name: &str, content: &T) -> Result<u32> {
        let tail = encode_tail(content)?;
        self.bucket.put(name, tail.clone()).await?;
        let read = self.read::<T>(name, Some(tail_crc(&tail))).await;
        read.map_err(|error| Error::Unavailable(format!("a write was lost: {error}")))?;
        Ok(tail_crc(&tail))
    }

    pub(super) async fn read_pack(&self, pack: &PackRef) -> Result<Vec<LogEntry>> {
        let name = pack.id.name(&self.cluster);
        let range = pack.bytes.saturating_sub(pack.tail_len.into())..pack.bytes;
        let index = self
            .bucket
            .tail::<PackIndex>(&name, (range, pack.tail_crc), Source::Store);
        Ok(Arc::unwrap_or_clone(index.await?).logs)
    }

    /// Checks that this broker can read the packs that other brokers wrote.
    ///
    /// # Errors
    /// The store's error, or [`Error::Unavailable`] with the broker whose pack is missing.
    pub async fn check_packs(&self, packs: Vec<PackRef>) -> Result<()> {
        let reads = stream::iter(packs).map(|pack| async move {
            let unreadable = |error| {
                Error::Unavailable(format!(
                    "cannot read what broker {} wrote: {error}",
                    pack.broker
                ))
            };
            self.read_pack(&pack).await.map(drop).map_err(unreadable)
        });
        let reads = reads.buffered(CONCURRENT_READS).boxed();
        reads.try_collect().await
    }

    /// Writes a point whose packs are complete, which makes it restorable.
    ///
    /// # Errors
    /// The store's error.
    pub async fn publish(&self, mut info: PointInfo, users: Option<Bytes>) -> Result<()> {
        if let Some(users) = users {
            let name = info.id.secrets_name(&self.cluster);
            info.secrets_crc = Some(self.write(&name, &Secrets { users }).await?);
        }
        self.write(&info.id.name(&self.cluster), &info).await?;
        self.bucket.store.confirm().await
    }

    /// Reads a point's own object.
    ///
    /// # Errors
    /// [`Error::BadObject`], or the store's error, also for a newer format.
    pub async fn info(&self, id: PointId) -> Result<PointInfo> {
        let name = id.name(&self.cluster);
        let info: PointInfo = self.read(&name, None).await?;
        if info.id != id {
            return Err(corrupt(&name));
        }
        Ok(info)
    }

    /// Reads a point and the indexes of its packs.
    ///
    /// # Errors
    /// As [`Archive::info`].
    pub async fn open(&self, id: PointId) -> Result<Point> {
        let (point, damage) = self.open_readable(id).await?;
        damage.map_or(Ok(point), Err)
    }

    /// Like [`Archive::open`], but omits the logs of damaged packs, and returns the error of one.
    ///
    /// # Errors
    /// As [`Archive::info`].
    pub async fn open_readable(&self, id: PointId) -> Result<(Point, Option<Error>)> {
        let info = self.info(id).await?;
        let reads =
            stream::iter(info.packs.clone()).map(|pack| async move { self.read_pack(&pack).await });
        let packs: Vec<_> = reads.buffered(CONCURRENT_READS).boxed().collect().await;
        let (mut logs, mut damage) = (HashMap::new(), None);
        for pack in packs {
            match pack {
                Err(error @ Error::BadObject(_)) => damage = Some(error),
                pack => logs.extend(pack?.into_iter().map(|log| (log.id(), log))),
            }
        }
        let archive = self.clone();
        Ok((
            Point {
                archive,
                info,
                logs,
            },
            damage,
        ))
    }
}

/// A restore point.
pub struct Point {
    pub(super) archive: Archive,
    pub(super) info: PointInfo,
    pub(super) logs: HashMap<PartitionId, LogEntry>,
}

/// The position of a verification.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// Counts the partitions of all topics.
    pub log: u64,
    /// The offset in that log.
    pub offset: i64,
}

/// The result of verifying a part of a point.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Checked {
    /// The number of segment objects and extents checked.
    pub objects: u64,
    /// Their total size.
    pub bytes: u64,
    /// What is missing or corrupt, with the topic and partition.
    pub damage: Vec<(String, u32, Damage)>,
    /// Where to continue, unless everything was checked.
    pub next: Option<Cursor>,
}

impl PointInfo {
    /// The URLs of the other clusters whose objects the point needs, and that of `cluster` if it has
    /// inherited its own objects from one of them. `url` is that of the point's own store.
    pub fn sources(&self, url: &str, cluster: &str) -> Vec<String> {
        let others = (self.topics.iter()).flat_map(|topic| {
            topic
                .origins
                .iter()
                .skip_while(|origin| origin.cluster == cluster)
        });
        let urls = others.map(|origin| {
            let store = if origin.url.is_empty() || origin.cluster == cluster {
                url
            } else {
                &origin.url
            };
            format!("{}/{}", store.trim_end_matches('/'), origin.cluster)
        });
        urls.collect::<BTreeSet<_>>().into_iter().collect()
    }
}

impl Point {
    /// The cluster's points.
    pub fn archive(&self) -> &Archive {
        &self.archive
    }

    /// The content of the point's own object.
    pub fn info(&self) -> &PointInfo {
        &self.info
    }

    /// Reads the users, if there are any.
    ///
    /// # Errors
    /// [`Error::BadObject`], or the store's error.
    pub async fn users(&self) -> Result<Option<Bytes>> {
        let Some(crc) = self.info.secrets_crc else {
            return Ok(None);
        };
        let name = self.info.id.secrets_name(&self.archive.cluster);
        let secrets: Secrets = self.archive.read(&name, Some(crc)).await?;
        Ok(Some(secrets.users))
    }

    /// One of the point's logs.
    ///
    /// # Errors
    /// The point lacks the log, or an origin's URL cannot be used.
    pub fn log(&self, topic: &SavedTopic, partition: u32) -> Result<SavedLog> {
        let (archive, id) = (&self.archive, (topic.uuid(), partition));
        let entry = self.logs.get(&id);
        let (entry, pointer) = (entry.zip(entry.and_then(LogEntry::pointer)))
            .ok_or_else(|| corrupt(&self.info.id.name(&archive.cluster)))?;
        let objects = Objects::of_cluster(&archive.bucket, &archive.cluster, id);
        Ok(SavedLog {
            objects: objects.with_origins(&self.origins(topic))?,
            cluster: archive.cluster.clone(),
            entry: entry.clone(),
            pointer,
        })
    }

    /// A topic's origins, with URLs that are valid wherever this point's is.
    pub fn origins(&self, topic: &SavedTopic) -> Vec<crate::Origin> {
        let mut origins = topic.origins.clone();
        // A restored log begins with a term above those of its origins, and an added one does not.
        let below_term = origins.first().map_or(0, |origin| origin.below_term);
        let is_added = |number: &u32| {
            let entry = self.logs.get(&(topic.uuid(), *number));
            entry.is_some_and(|entry| entry.term < below_term)
        };
        let added = origins
            .first()
            .and_then(|_| (0..topic.partitions).find(is_added));
        for origin in &mut origins {
            origin.partitions = origin.partitions.into_iter().chain(added).min();
            if origin.url.is_empty() {
                origin.url.clone_from(&self.archive.url);
            }
        }
        origins
    }

    /// Checks a bounded part of the point, bypassing all caches: tails, manifests and indexes, and
    /// with `is_deep` every record.
    ///
    /// # Errors
    /// The store's error. Damage to a log is part of the result.
    pub async fn verify(&self, from: Cursor, is_deep: bool) -> Result<Checked> {
        let mut checked = Checked::default();
        let topics = self.info.topics.iter();
        let logs =
            topics.flat_map(|topic| (0..topic.partitions).map(move |number| (topic, number)));
        let logs: Vec<_> = logs.collect();
        for (log, (topic, partition)) in (0..).zip(logs).skip(from.log as usize) {
            let saved = self.log(topic, partition)?;
            let mut next = Some(if log == from.log { from.offset } else { 0 });
            while let Some(offset) = next {
                if checked.objects >= VERIFY_OBJECTS_MAX
                    || is_deep && checked.bytes >= VERIFY_BYTES_MAX
                {
                    checked.next = Some(Cursor { log, offset });
                    return Ok(checked);
                }
                let verified = saved.verify(offset, is_deep).await?;
                let damage = verified.damage.into_iter();
                (checked.damage)
                    .extend(damage.map(|damage| (topic.name.clone(), partition, damage)));
                checked.objects += verified.segments;
                checked.bytes += verified.bytes;
                next = verified.next_offset;
            }
        }
        Ok(checked)
    }

    /// The corruption that the point's status records, in the form of [`Checked::damage`].
    pub fn recorded_damage(&self, status: &PointStatus) -> Vec<(String, u32, Damage)> {
        let damage = status.corrupt.iter().filter_map(|range| {
            let topic = self.info.topics.iter().find(|at| at.id == range.topic_id)?;
            let damage = Damage {
                offsets: range.from..range.to,
                is_manifest: range.from == range.to,
                is_corrupt: true,
                what: "an earlier check found corruption; --deep reads the records again"
                    .to_owned(),
            };
            Some((topic.name.clone(), range.partition, damage))
        });
        damage.collect()
    }
}
