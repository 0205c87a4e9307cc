//! Reads a restore point from the store, and compares it with what was committed at its moment
//! (INV-15).

use std::collections::BTreeMap;

use bytes::Bytes;
use timberline_record::{Batch, Limits};
use timberline_state::transactions::api::Participant;
use timberline_tier::Error;
use timberline_tier::backup::{Archive, Point, SavedLog, SavedTopic, commits_at_restore};

use super::backup::Moment;
use super::{bug, run};
use crate::checker::{Check, ensure};
use crate::transactions::values;
use crate::world::World;

/// The key of a commit marker.
const COMMIT: [u8; 4] = [0, 0, 0, 1];

impl World {
    pub(super) fn restore(&mut self, moment: &Moment) -> Check {
        let was_calm = std::mem::replace(&mut self.tiering.store.state().is_calm, true);
        let archive = Archive::own(&self.tiering.bucket(&self.settings));
        let number = moment.id.number;
        let point =
            run(archive.open(moment.id)).map_err(|error| format!("point {number}: {error}"))?;
        let mut restored = BTreeMap::new();
        for group in 0..self.groups.len() {
            let values = self.restore_log(&point, moment, group);
            let values =
                values.map_err(|reason| format!("point {number}, g{group}: {reason} (INV-15)"))?;
            restored.insert(group as u32, values);
        }
        self.tiering.backup.restored.push(restored);
        self.tiering.store.state().is_calm = was_calm;
        self.tiering.count("restores");
        Ok(())
    }

    /// Returns the values of the committed transactions.
    fn restore_log(&mut self, point: &Point, moment: &Moment, group: usize) -> Check<Vec<u64>> {
        let (topic, partition) = self.groups[group].spec;
        let topic = SavedTopic {
            known_id: Default::default(),
            id: Bytes::copy_from_slice(topic.as_bytes()),
            ..SavedTopic::default()
        };
        let unreadable = |error: Error| error.to_string();
        let log = point.log(&topic, partition).map_err(unreadable)?;
        let (offsets, history) = (log.offsets(), self.checker.history(group));
        let (mut batches, mut offset) = (Vec::new(), offsets.start);
        ensure!(
            offsets == moment.offsets[group],
            "it has {offsets:?}, and {:?} was committed",
            moment.offsets[group]
        );
        loop {
            let read = run(log.read(offset)).map_err(unreadable)?;
            let Some(last) = read.last() else { break };
            let bytes: Vec<_> = read.iter().map(|batch| batch.bytes().clone()).collect();
            history.read(0, offset, &bytes)?;
            offset = last.header().next_offset();
            batches.extend(read);
        }
        match &history.compacted {
            Some(model) => model.check_table(offsets, &batches)?,
            None => ensure!(offset == offsets.end, "its records end at {offset}"),
        }
        if log.pointer().is_some() {
            self.tiering.count("restores with objects");
        }
        let decided = moment
            .committing
            .iter()
            .filter_map(|(producer, participant)| {
                matches!(participant, Participant::Records(id, _) if *id == topic.uuid())
                    .then_some(*producer)
            });
        self.committed_values(&log, batches, &decided.collect::<Vec<_>>())
    }

    fn committed_values(
        &mut self,
        log: &SavedLog,
        batches: Vec<Batch>,
        decided: &[i64],
    ) -> Check<Vec<u64>> {
        let (mut open, mut committed) = (BTreeMap::<i64, (i64, Vec<u64>)>::new(), Vec::new());
        for batch in batches
            .iter()
            .filter(|batch| batch.header().is_transactional())
        {
            let header = batch.header();
            let transaction = open
                .entry(header.producer_id)
                .or_insert((header.base_offset, Vec::new()));
            transaction.1.extend(values(batch.bytes().clone()));
            if header.is_control() {
                let marker = batch
                    .records(&Limits::stored())
                    .ok()
                    .and_then(|mut all| all.next()?.ok());
                let commits = marker
                    .and_then(|marker| marker.key)
                    .is_some_and(|key| key == COMMIT[..]);
                let ended = open.remove(&header.producer_id).filter(|_| commits);
                committed.extend(ended.into_iter().flat_map(|(_, values)| values));
            }
        }
        let uploaded = log.pointer().map_or(0, |pointer| pointer.uploaded);
        for (producer, (first, values)) in open {
            // A restored log knows only the transactions that it replays.
            ensure!(
                first >= uploaded,
                "the open transaction at {first} is not in the tail"
            );
            if decided.contains(&producer) {
                self.tiering.count("restores with decided transactions");
            }
            if commits_at_restore(producer, decided, bug(&self.settings)) {
                committed.extend(values);
            }
        }
        Ok(committed)
    }

    /// The committed values of each point that was restored, by group.
    pub(crate) fn restored_values(&self) -> &[BTreeMap<u32, Vec<u64>>] {
        &self.tiering.backup.restored
    }
}
