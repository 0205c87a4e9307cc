//! Checks default expiry of producer state (one day) and of empty groups' offsets (one week).
//!
//! Each producer writes one batch and each group commits once. Both must survive for their
//! retention in true time and eventually expire.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use timberline_record::BatchHeader;
use timberline_state::groups::core::api::{CommitItem, Effect, GroupResponse, Input, Now};
use timberline_state::groups::core::{Groups, Replay};
use timberline_state::groups::limits::Settings;
use timberline_state::groups::parts::{TopicId, Tp};
use timberline_state::groups::record::Record;
use timberline_state::groups::topics::{TopicView, Topics};
use timberline_state::machine::StateMachine;
use timberline_storage::{RaftLog, SequenceCheck};

use super::{DAY, NEAR};
use crate::checker::{Check, ensure};

const WEEK: i64 = 7 * DAY;
const TOPIC: TopicId = TopicId(7);

/// A producer's only batch.
struct Sent {
    at: i64,
    offset: i64,
    header: BatchHeader,
}

/// The producers and groups of one broker.
#[derive(Default)]
pub(super) struct ExpiryChecker {
    sent: Vec<Sent>,
    /// The records in the group coordinator's log.
    records: Vec<Vec<u8>>,
    groups: Option<Groups>,
    /// The true time at which each group committed.
    committed: BTreeMap<Arc<str>, i64>,
}

fn topics() -> Arc<Topics> {
    let mut topics = Topics::new(1);
    topics.insert(TopicView {
        id: TOPIC,
        name: "t".into(),
        internal: false,
        is_hidden: false,
        racks: vec![Box::default()],
    });
    Arc::new(topics)
}

impl ExpiryChecker {
    /// Simulates broker startup: restores consumer groups from the coordinator's log, and stops
    /// tracking batches that the partition log lost.
    pub(super) fn start(&mut self, log: &RaftLog, now: Now) {
        self.sent
            .retain(|sent| sent.offset < log.segments().end_offset());
        let mut replay = Replay::new(Arc::new(Settings::default()));
        for record in &self.records {
            match Record::read(record) {
                Ok((record, in_snapshot)) => replay.apply(record, in_snapshot),
                Err(_) => replay.skip("a record that can't be read"),
            }
        }
        self.groups = Some(replay.finish(now, topics()));
        self.take();
    }

    /// Commits all records and returns the new responses.
    fn take(&mut self) -> Vec<GroupResponse> {
        let Some(output) = self.groups.as_mut().map(Groups::take_output) else {
            return Vec::new();
        };
        let records = output.records.into_iter();
        self.records.extend(records.map(|(record, _)| record));
        let effects = output.effects.into_iter();
        let responses = effects.filter_map(|effect| match effect {
            Effect::Respond { response, .. } => Some(response),
            Effect::Send { .. } => None,
        });
        responses.collect()
    }

    fn request(&mut self, now: Now, input: Input) -> Vec<GroupResponse> {
        if let Some(groups) = &mut self.groups {
            groups.input(now, input);
        }
        self.take()
    }

    /// Records a batch from a new producer, and commits an offset for a new group.
    pub(super) fn write(&mut self, at: i64, header: &BatchHeader, offset: i64, now: Now) -> Check {
        self.sent.push(Sent {
            at,
            offset,
            header: *header,
        });
        let group: Arc<str> = format!("g{}", self.sent.len()).into();
        let item = CommitItem {
            tp: Tp {
                topic: TOPIC,
                partition: 0,
            },
            offset,
            leader_epoch: None,
            metadata: "".into(),
            rewind: false,
            deletes: false,
            allows_unassigned: false,
            validation_error: None,
        };
        let commit = Input::Commit {
            call: 1,
            group: Arc::clone(&group),
            member: None,
            items: vec![item],
        };
        let responses = self.request(now, commit);
        let is_done =
            matches!(responses.as_slice(), [GroupResponse::Items(items)] if items[0].is_ok());
        ensure!(is_done, "a commit was answered with {responses:?}");
        self.committed.insert(group, at);
        Ok(())
    }

    /// Checks that unexpired state still exists.
    pub(super) fn check_expiry(&mut self, at: i64, log: &RaftLog, now: Now) -> Check {
        log.expire_producers(&now.ages);
        let young = |since: i64, retention: i64| at - since < retention - 2 * NEAR;
        for sent in self
            .sent
            .iter()
            .rev()
            .take_while(|sent| young(sent.at, DAY))
        {
            let found = log.check_producer(&sent.header);
            ensure!(
                matches!(found, SequenceCheck::Duplicate { base_offset, .. } if base_offset == sent.offset),
                "a batch of {} s ago is not known any more: {found:?}",
                (at - sent.at) / 1000
            );
        }
        let groups = self.remaining_groups(now)?;
        for (group, since) in &self.committed {
            ensure!(
                !young(*since, WEEK) || groups.contains(group),
                "{group} is gone, which committed {} s ago",
                (at - since) / 1000
            );
        }
        Ok(())
    }

    /// The groups that remain after a full expiry sweep.
    fn remaining_groups(&mut self, now: Now) -> Result<BTreeSet<Arc<str>>, String> {
        if let Some(groups) = &mut self.groups {
            groups.tick(now);
        }
        self.take();
        let prefix = String::new();
        let responses = self.request(now, Input::List { call: 2, prefix });
        match responses.into_iter().next() {
            Some(GroupResponse::Groups(all)) => {
                Ok(all.into_iter().map(|summary| summary.group).collect())
            }
            other => Err(format!("a list of groups was answered with {other:?}")),
        }
    }

    /// Checks that all state older than `before` has expired, and returns the count.
    pub(super) fn check_expired(
        &mut self,
        before: i64,
        log: &RaftLog,
        now: Now,
    ) -> Result<u64, String> {
        let old = self.sent.iter().filter(|sent| sent.at < before);
        for sent in old.clone() {
            let found = log.check_producer(&sent.header);
            ensure!(
                found == SequenceCheck::Accept,
                "a batch of long ago is known: {found:?}"
            );
        }
        let forgotten = old.count() as u64;
        let groups = self.remaining_groups(now)?;
        let old = self.committed.iter().filter(|(_, at)| **at < before);
        for (group, _) in old {
            ensure!(!groups.contains(group), "{group} is there for ever");
        }
        Ok(forgotten)
    }
}
