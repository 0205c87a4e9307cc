//! One of the twins: a log, and the work that a broker does for it.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::{StreamExt, stream};
use timberline_record::{Batch, Limits};
use timberline_storage::disk::FaultDisk;
use timberline_storage::{
    Ages, CompactionPolicy, JOURNAL_BYTES_MIN, LogConfig, Pass, RaftLog, ReplicaId, ReplicaSpec,
    Store, StoreOptions, plan_compaction, remove_aborted,
};
use timberline_tier::backup::{Archive, Cut, PackRef, PointId, PointInfo, Retained, SavedTopic};
use timberline_tier::bugs::Bug;
use timberline_tier::{Bucket, BucketOptions, Error, History, Leader, Policy, Remote, Step};

use super::SEGMENT_BYTES;
use super::model::{Model, Served, Write};
use crate::checker::{Check, ensure};
use crate::tiering::run;
use crate::tiering::store::{FaultyStore, Harm};

const SPEC: ReplicaSpec = ReplicaSpec {
    replica: ReplicaId(1),
    topic: uuid::Uuid::from_u128(1),
    partition: 0,
};
const COMPACTION: CompactionPolicy = CompactionPolicy {
    dirty_ratio_min: 0.1,
    lag_ms_min: 0,
    lag_ms_max: None,
    tombstone_ms: 10_000,
};
const DELETE_DELAY_MS: u64 = 3_000;
/// A leader that needs more steps at a time is in a loop.
const STEPS_MAX: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    NoStore,
    Backup,
    Tiered,
}

/// The newest restore point, and what the log served then.
struct Point {
    id: PointId,
    pack: PackRef,
    retained: Retained,
    served: Served,
}

pub(super) struct Replica {
    pub(super) kind: Kind,
    pub(super) coverage: BTreeMap<&'static str, u64>,
    disk: Arc<FaultDisk>,
    store: Store,
    log: Arc<RaftLog>,
    objects: Arc<FaultyStore>,
    bucket: Arc<Bucket>,
    leader: Leader,
    point: Option<Point>,
    /// The result of the last complete read, and the high watermark then.
    served: (Served, i64),
}

fn text(error: impl Display) -> String {
    error.to_string()
}

fn open(disk: &Arc<FaultDisk>) -> Check<Store> {
    let options = StoreOptions {
        journal_bytes: JOURNAL_BYTES_MIN,
        ..StoreOptions::default()
    };
    let opened = Store::open(disk.clone(), Path::new("/data"), options);
    Ok(opened.map_err(text)?.store)
}

fn add_records(served: &mut Served, batch: &Batch, from: i64) -> Check {
    for record in batch.records(&Limits::stored()).map_err(text)? {
        let record = record.map_err(text)?;
        if record.offset >= from && !batch.header().is_control() {
            served.insert(record.offset, record.value.map(|value| value.to_vec()));
        }
    }
    Ok(())
}

impl Replica {
    pub(super) fn new(kind: Kind, seed: u64, bug: Option<Bug>) -> Check<Replica> {
        let disk = Arc::new(FaultDisk::new(seed));
        let store = open(&disk)?;
        let log = store
            .create_replica(SPEC, LogConfig::default())
            .map_err(text)?;
        let objects = Arc::new(FaultyStore::new(seed, Harm::None));
        let options = BucketOptions {
            first_sequence: 1,
            block_bytes: 16 << 10,
            part_bytes: 64 << 10,
            page_rows: 4,
            bug,
        };
        let bucket = Bucket::new(objects.clone(), "cluster", None, options);
        let replica = Replica {
            kind,
            coverage: BTreeMap::new(),
            leader: Leader::new(Remote::new(&bucket, &log), 1),
            disk,
            store,
            log,
            objects,
            bucket,
            point: None,
            served: Default::default(),
        };
        replica.fail_store(0);
        Ok(replica)
    }

    fn count(&mut self, event: &'static str) {
        *self.coverage.entry(event).or_default() += 1;
    }

    fn remote(&self) -> Remote {
        Remote::new(&self.bucket, &self.log)
    }

    pub(super) fn log_start(&self) -> i64 {
        self.log.segments().log_start()
    }

    pub(super) fn served_bytes(&self) -> u64 {
        let values = self.served.0.values().flatten();
        values.map(|value| value.len() as u64).sum()
    }

    /// Makes this percentage of the store's requests fail.
    pub(super) fn fail_store(&self, percent: u64) {
        let mut state = self.objects.state();
        (state.failures, state.is_calm) = (percent, percent == 0);
    }

    fn commit(&self) {
        self.log.commit_to(self.log.last_index());
    }

    pub(super) fn append(&mut self, writes: &[Write], model: &Model) -> Check {
        self.configure(model);
        for write in writes {
            let (log, term) = (&self.log, self.leader.term());
            let appended = match write {
                Write::Batch(batch) => log.append_batch(term, batch, model.now_ms),
                Write::Marker(marker) => log.append_marker(term, marker, model.now_ms),
            };
            appended.map_err(text)?;
            self.commit();
        }
        Ok(())
    }

    pub(super) fn roll(&self) -> Check {
        self.log.roll().map_err(text)
    }

    /// Makes everything durable, and deletes the segments that are no longer needed.
    fn checkpoint(&self) -> Check {
        let store = &self.store;
        while let Some(commit) = store.begin_group_commit(false).group_commit {
            store.run_group_commit(&commit).map_err(text)?;
            store.finish_group_commit(commit);
        }
        while let Some(seal) = store.begin_seal() {
            store.run_seal(seal).map_err(text)?;
        }
        (0..self.log.segments().count()).for_each(|_| store.read_next_age());
        store.checkpoint_now(false).map_err(text)
    }

    pub(super) fn restart(&mut self) -> Check {
        self.checkpoint()?;
        self.disk = Arc::new(self.disk.fork(self.leader.term()));
        self.disk.kill();
        self.store = open(&self.disk)?;
        self.log = self.store.log(SPEC.replica).ok_or("the log is gone")?;
        self.commit();
        self.leader = Leader::new(self.remote(), self.leader.term() + 1);
        Ok(())
    }

    fn configure(&self, model: &Model) {
        self.log.set_config(LogConfig {
            segment_bytes: SEGMENT_BYTES,
            retention_bytes: model.topic.bytes,
            retention_ms: model.topic.ms,
            ..LogConfig::default()
        });
    }

    fn has_evicted(&self) -> bool {
        self.log.tier().pointer.local_start > self.log_start()
    }

    fn policy(&self, model: &Model, wanted_below: i64) -> Policy {
        let (topic, is_tiered) = (
            model.topic,
            self.kind == Kind::Tiered && model.topic.is_tiered,
        );
        Policy {
            uploads: is_tiered,
            backs_up: true,
            wanted_below,
            has_store_level: true,
            deletes: !is_tiered && self.has_evicted(),
            local_bytes: Some(topic.local_bytes),
            retention_bytes: topic.bytes,
            retention_ms: topic.ms,
            ..Policy::default()
        }
    }

    /// Requires a reason for each record that was deleted since the log started at `before`.
    fn check_deletion(&self, model: &Model, before: i64) -> Check {
        let (served, read_below) = &self.served;
        let existed = |offset: &i64| offset >= read_below || served.contains_key(offset);
        let newest = (before..self.log_start()).rev().find(existed);
        newest.map_or(Ok(()), |offset| model.check_deletion(offset + 1))
    }

    /// Performs the leader's steps until none is due or the store fails.
    fn tier(&mut self, model: &Model, wanted_below: i64) -> Check {
        let ages = Ages::at(model.now_ms);
        for _ in 0..STEPS_MAX {
            let (policy, start) = (self.policy(model, wanted_below), self.log_start());
            let Some(step) = self.leader.next_step(&policy, &ages) else {
                return Ok(());
            };
            let update = match run(self.leader.prepare(step.clone(), &policy, &ages)) {
                Ok(update) => update,
                Err(Error::Unavailable(_)) if !self.objects.state().is_calm => return Ok(()),
                Err(error) => return Err(format!("{step:?}: {error}")),
            };
            let Some(update) = update else { continue };
            let appended = self
                .log
                .append_tier(self.leader.term(), &update, model.now_ms);
            appended.map_err(text)?;
            self.commit();
            match step {
                Step::Evict(_) => self.count("evictions"),
                Step::Merge(_) => self.count("merges"),
                _ => {}
            }
            // Turning tiering off deletes the evicted records.
            let is_given_up = self.log_start() == update.previous.pointer.local_start;
            if self.log_start() > start && !(step == Step::Delete && is_given_up) {
                let checked = self.check_deletion(model, start);
                checked.map_err(|reason| format!("{step:?}: {reason}"))?;
            }
        }
        Err("the leader's steps do not end".to_owned())
    }

    fn compact(&mut self, model: &Model) -> Check {
        let (log, now_ms) = (Arc::clone(&self.log), model.now_ms);
        if let Some(decision) = plan_compaction(&log, &COMPACTION, now_ms, &Ages::at(now_ms), &[]) {
            (log.append_decision(self.leader.term(), &decision, now_ms)).map_err(text)?;
            self.commit();
        }
        self.checkpoint()?;
        while let Some(mut pass) = Pass::begin(&log) {
            while pass.step().map_err(text)?.is_some() {}
            self.count("compactions");
            drop(pass);
            self.checkpoint()?;
            self.check_records(model)?;
        }
        Ok(())
    }

    /// Trims, applies retention, compacts, uploads, evicts and sweeps.
    pub(super) fn work(&mut self, model: &Model) -> Check {
        self.configure(model);
        let target = self.log.retention_target(&Ages::at(model.now_ms));
        let target = target.unwrap_or(0).max(model.trimmed);
        let start = self.log_start();
        if target > start {
            let appended = self
                .log
                .append_log_start(self.leader.term(), target, model.now_ms);
            appended.map_err(text)?;
            self.commit();
            self.check_deletion(model, start)?;
        }
        if model.topic.is_compacted && !self.has_evicted() {
            self.compact(model)?;
        }
        if self.kind != Kind::NoStore {
            self.tier(model, 0)?;
            let _ = run(self.remote().allow_eviction());
            let horizon = || self.point.as_ref()?.retained.horizon(&self.log);
            if (self.leader).is_sweep_due(model.elapsed_ms, DELETE_DELAY_MS, horizon) {
                let _ = run(self.leader.sweep(model.elapsed_ms));
            }
        }
        self.checkpoint()
    }

    /// Runs some work while the store is healthy.
    fn with_healthy_store<T>(&mut self, work: impl FnOnce(&mut Replica) -> T) -> T {
        let percent = self.objects.state().failures;
        self.fail_store(0);
        let result = work(self);
        self.fail_store(percent);
        result
    }

    fn read(&self, from: i64) -> Check<Served> {
        let history = History::new(&self.log, Ok(self.remote()), Instant::now());
        let (mut cursor, mut served) = (history.cursor(from), Served::new());
        loop {
            let (mut batches, aborted) = history.read(&mut cursor, 1 << 20).map_err(text)?;
            if batches.is_empty() {
                return Ok(served);
            }
            remove_aborted(aborted, &mut batches);
            for batch in batches {
                add_records(&mut served, &Batch::parse(batch).map_err(text)?, from)?;
            }
        }
    }

    /// Reads all records, and the local ones also while the store is down.
    pub(super) fn check_records(&mut self, model: &Model) -> Check {
        let (start, local_start) = (self.log_start(), self.log.segments().local_start());
        ensure!(
            self.kind == Kind::Tiered || start == local_start,
            "records were evicted"
        );
        self.read(local_start)?;
        let served = self.with_healthy_store(|replica| replica.read(start))?;
        let compacted = self.log.compaction().decision.goal.compact_below;
        model.check_served(&served, start..model.end(), compacted)?;
        let (before, end) = &self.served;
        let returned = served.range(..end).find(|(at, _)| !before.contains_key(at));
        ensure!(
            returned.is_none(),
            "offset {:?} has returned",
            returned.map(|at| at.0)
        );
        self.served = (served, model.end());
        Ok(())
    }

    /// Attempts a restore point, which uploads the active segment. It replaces the previous one.
    pub(super) fn take_point(&mut self, model: &Model) -> Check {
        if self.kind == Kind::NoStore {
            return Ok(());
        }
        self.tier(model, model.end())?;
        self.check_records(model)?;
        let cut = Cut {
            remote: self.remote(),
            term: self.leader.term(),
            bounds: self.log.records().bounds(),
            is_state_log: false,
        };
        let id = PointId {
            number: self.point.as_ref().map_or(1, |last| last.id.number + 1),
            time_ms: model.now_ms,
            nonce: model.elapsed_ms,
        };
        let (archive, previous) = (Archive::own(&self.bucket), self.point.as_ref());
        let taken = run(async {
            let (previous, cuts) = (previous.map(|at| at.pack), stream::iter([Ok(cut)]).boxed());
            let pack = archive.write_pack((id, 1), previous, cuts).await?;
            let info = PointInfo {
                id,
                packs: vec![pack],
                ..PointInfo::default()
            };
            archive.publish(info, None).await?;
            Ok::<_, Error>(Point {
                id,
                pack,
                retained: Retained::load(&archive, Some(id), &[]).await?,
                served: self.served.0.clone(),
            })
        });
        match taken {
            Ok(point) => self.point = Some(point),
            Err(error) => ensure!(!self.objects.state().is_calm, "no restore point: {error}"),
        }
        Ok(())
    }

    /// Requires that the last point has every record that the log served then.
    pub(super) fn restore(&mut self, _: &Model) -> Check {
        self.with_healthy_store(|replica| {
            let Some(point) = &replica.point else {
                return Ok(());
            };
            let topic = SavedTopic {
                id: Bytes::copy_from_slice(SPEC.topic.as_bytes()),
                ..SavedTopic::default()
            };
            let opened = run(Archive::own(&replica.bucket).open(point.id)).map_err(text)?;
            let (log, mut saved) = (opened.log(&topic, 0).map_err(text)?, Served::new());
            let mut offset = log.offsets().start;
            while let batches @ [.., last] = &run(log.read(offset)).map_err(text)?[..] {
                (batches.iter()).try_for_each(|batch| add_records(&mut saved, batch, offset))?;
                offset = last.header().next_offset();
            }
            let lost = (point.served.iter()).find(|(at, value)| saved.get(at) != Some(value));
            ensure!(
                lost.is_none(),
                "the point lacks offset {:?}",
                lost.map(|at| at.0)
            );
            replica.count("restored points");
            Ok(())
        })
    }
}
