//! A coordinator test harness with a manually committed log.

use std::collections::BTreeMap;
use std::sync::Arc;

use timberline_record::Ages;

use crate::groups::core::api::*;
use crate::groups::core::{Groups, Replay};
use crate::groups::error::Error;
use crate::groups::limits::Settings;
use crate::groups::parts::{PartitionSet, TopicId, Tp};
use crate::groups::record::Record;
use crate::groups::subscription::Subscription;
use crate::groups::topics::{TopicView, Topics};
use crate::machine::{Output, StateMachine};

/// The output of one step.
pub(super) struct Appended {
    /// Each record, and whether it must be written atomically with the previous one.
    records: Vec<(Vec<u8>, bool)>,
    effects: Vec<Effect>,
}

pub(super) struct World {
    pub(super) now: Now,
    pub(super) settings: Arc<Settings>,
    pub(super) topics: Arc<Topics>,
    pub(super) core: Groups,
    /// The committed records.
    pub(super) log: Vec<Vec<u8>>,
    /// Uncommitted records, with the effects that wait for them.
    pub(super) pending: Vec<Appended>,
    /// Replays every appended record.
    reader: Replay,
    /// Messages sent and not yet consumed.
    pub(super) delivered: BTreeMap<Link, Vec<Message>>,
    pub(super) responses: BTreeMap<Call, GroupResponse>,
    next: u64,
}

pub(super) fn topics(revision: u64, of: &[(&str, u128, usize)]) -> Arc<Topics> {
    let mut topics = Topics::new(revision);
    for (name, id, partitions) in of {
        topics.insert(TopicView {
            id: TopicId(*id),
            name: Arc::from(*name),
            internal: name.starts_with("__"),
            is_hidden: false,
            racks: vec![Box::default(); *partitions],
        });
    }
    Arc::new(topics)
}

pub(super) fn tp(topic: u128, partition: u32) -> Tp {
    Tp {
        topic: TopicId(topic),
        partition,
    }
}

pub(super) fn join(group: &str, id: &str, to: &str) -> Join {
    Join {
        votes: false,
        group: group.into(),
        returning: None,
        new_id: id.into(),
        instance: None,
        subscription: Subscription::new(vec![to.to_owned()], None).unwrap(),
        allows_missing_topics: false,
        assignor: None,
        session_ms: 0,
        rebalance_ms: 0,
        poll_ms: 0,
        client_id: "c".into(),
        address: "".into(),
        rack: "".into(),
        owned: PartitionSet::default(),
    }
}

pub(super) fn item(tp: Tp, offset: i64) -> CommitItem {
    CommitItem {
        deletes: false,
        allows_unassigned: false,
        tp,
        offset,
        leader_epoch: None,
        metadata: Box::default(),
        rewind: false,
        validation_error: None,
    }
}

impl World {
    pub(super) fn new(topics: Arc<Topics>) -> World {
        World::with(topics, Settings::default())
    }

    pub(super) fn with(topics: Arc<Topics>, settings: Settings) -> World {
        let settings = Arc::new(settings);
        let now = Now {
            mono_ms: 1,
            wall_ms: 1_700_000_000_000,
            ages: Ages::at(1_700_000_000_000),
        };
        let mut core = Replay::new(Arc::clone(&settings)).finish(now, Arc::clone(&topics));
        core.take_output();
        World {
            reader: Replay::new(Arc::clone(&settings)),
            now,
            core,
            settings,
            topics,
            log: Vec::new(),
            pending: Vec::new(),
            delivered: BTreeMap::new(),
            responses: BTreeMap::new(),
            next: 0,
        }
    }

    pub(super) fn fresh(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Applies an input without committing its records.
    pub(super) fn input(&mut self, input: Input) {
        self.core.input(self.now, input);
        self.core.tick(self.now);
        self.collect();
    }

    pub(super) fn collect(&mut self) {
        let Output {
            records, effects, ..
        } = self.core.take_output();
        for (bytes, _) in &records {
            read(&mut self.reader, bytes);
        }
        if !records.is_empty() || !effects.is_empty() {
            self.pending.push(Appended { records, effects });
        }
    }

    /// Checks that replaying the log yields the coordinator's persistent state.
    pub(super) fn check_log(&self) {
        let (inconsistent, count) = self.reader.inconsistencies();
        assert_eq!(count, 0, "{inconsistent:?}");
        let (known, read) = (
            persisted_state(&self.core),
            persisted_state(self.reader.state()),
        );
        for (key, record) in &known {
            assert_eq!(Some(record), read.get(key), "{key} is not in the log");
        }
        for key in read.keys() {
            assert!(known.contains_key(key), "{key} is in the log alone");
        }
    }

    /// Commits all appended records and delivers the effects that waited for them.
    pub(super) fn commit(&mut self) {
        for Appended { records, effects } in std::mem::take(&mut self.pending) {
            self.log.extend(records.into_iter().map(|(bytes, _)| bytes));
            for effect in effects {
                match effect {
                    Effect::Send { link, message } => {
                        self.delivered.entry(link).or_default().push(message);
                    }
                    Effect::Respond { call, response } => {
                        let before = self.responses.insert(call, response);
                        assert!(before.is_none(), "a call is answered twice");
                    }
                }
            }
        }
    }

    pub(super) fn step(&mut self, input: Input) {
        self.input(input);
        self.commit();
    }

    pub(super) fn move_on(&mut self, ms: u64) {
        self.now.mono_ms += ms;
        self.now.wall_ms += ms as i64;
        self.now.ages.now_ms += ms as i64;
    }

    pub(super) fn pass(&mut self, ms: u64) {
        self.move_on(ms);
        self.core.tick(self.now);
        self.collect();
        self.commit();
    }

    pub(super) fn take(&mut self, link: Link) -> Vec<Message> {
        self.delivered.remove(&link).unwrap_or_default()
    }

    pub(super) fn join(&mut self, join: Join) -> Link {
        let link = self.fresh();
        let join = Box::new(join);
        self.step(Input::Join { link, join });
        link
    }

    pub(super) fn heartbeat(&mut self, link: Link, applied: Option<i64>) {
        self.step(Input::Heartbeat {
            link,
            applied,
            since_poll_ms: 0,
        });
    }

    /// Has all members apply their assignments until the group is stable. Returns each member's
    /// assignment.
    pub(super) fn settle(&mut self, links: &[Link]) -> BTreeMap<Link, (i64, PartitionSet)> {
        let mut held = BTreeMap::new();
        for _ in 0..40 {
            self.pass(50);
            for link in links {
                self.heartbeat(*link, None);
                for message in self.take(*link) {
                    if let Message::Assignment {
                        epoch,
                        partitions: parts,
                        ..
                    } = message
                    {
                        held.insert(*link, (epoch, parts));
                        self.heartbeat(*link, Some(epoch));
                    }
                }
            }
        }
        held
    }

    pub(super) fn call(&mut self, input: impl FnOnce(Call) -> Input) -> GroupResponse {
        let call = self.fresh();
        self.step(input(call));
        self.responses.remove(&call).expect("an answer")
    }

    pub(super) fn commit_as(
        &mut self,
        group: &str,
        member: Option<(&str, i64)>,
        items: Vec<CommitItem>,
    ) -> Result<Vec<Option<Error>>, Error> {
        let response = self.call(|call| Input::Commit {
            call,
            group: group.into(),
            member: member.map(|(id, epoch)| (id.into(), epoch)),
            items,
        });
        match response {
            GroupResponse::Items(items) => Ok(items
                .into_iter()
                .map(|one| one.err().map(|(_, error)| error))
                .collect()),
            GroupResponse::Failed(error) => Err(error),
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn fetch(&mut self, group: &str) -> Result<BTreeMap<Tp, i64>, Error> {
        let response = self.call(|call| Input::Fetch {
            call,
            group: group.into(),
            selection: OffsetSelection::All,
        });
        match response {
            GroupResponse::Offsets(all) => Ok(all
                .into_iter()
                .filter_map(|(tp, one)| Some((tp, one?.offset)))
                .collect()),
            GroupResponse::Failed(error) => Err(error),
            other => panic!("{other:?}"),
        }
    }

    /// Crashes the coordinator after `choose` of its pending records were committed but not
    /// acknowledged.
    pub(super) fn crash(&mut self, choose: impl FnOnce(usize) -> usize) {
        let pending = std::mem::take(&mut self.pending);
        let mut records: Vec<_> = pending.into_iter().flat_map(|one| one.records).collect();
        let mut keep = choose(records.len());
        while records.get(keep).is_some_and(|(_, bound)| *bound) {
            keep += 1;
        }
        records.truncate(keep);
        self.log.extend(records.into_iter().map(|(bytes, _)| bytes));
        self.fail_over();
    }

    /// Fails over to a new coordinator, which knows only the committed records.
    pub(super) fn fail_over(&mut self) {
        self.pending.clear();
        self.delivered.clear();
        let replay = self.replay();
        let (inconsistent, count) = replay.inconsistencies();
        assert_eq!(count, 0, "{inconsistent:?}");
        self.core = replay.finish(self.now, Arc::clone(&self.topics));
        self.reader = self.replay();
        self.collect();
    }

    pub(super) fn replay(&self) -> Replay {
        let mut replay = Replay::new(Arc::clone(&self.settings));
        self.log.iter().for_each(|bytes| read(&mut replay, bytes));
        replay
    }

    /// Writes a snapshot and trims the log, or writes only its first `keep` records.
    pub(super) fn write_snapshot(&mut self, keep: Option<usize>) {
        // The snapshot follows all records that it covers.
        self.commit();
        let mut snapshot = vec![Record::SnapshotBegin.encode(false)];
        self.core
            .each_record(|record| snapshot.push(record.encode(record.is_state())));
        snapshot.push(Record::SnapshotEnd.encode(false));
        match keep {
            Some(keep) => {
                snapshot.truncate(keep.min(snapshot.len() - 1));
                self.log.extend(snapshot);
            }
            None => self.log = snapshot,
        }
        self.reader = self.replay();
    }
}

fn read(replay: &mut Replay, bytes: &[u8]) {
    let (record, in_snapshot) = Record::read(bytes).unwrap();
    replay.apply(record, in_snapshot);
}

/// The snapshot's records, by subject.
pub(super) fn persisted_state(groups: &Groups) -> BTreeMap<String, Record> {
    let mut all = BTreeMap::new();
    groups.each_record(|record| {
        let key = match record {
            Record::Group { group, .. } => format!("{group}"),
            Record::Generation { group, .. } => format!("{group}: round"),
            Record::Member { group, member } => format!("{group}: member {}", member.id),
            Record::Grant {
                group,
                member,
                epoch,
                ..
            } => format!("{group}: what {member} got at {epoch}"),
            Record::Offset { group, tp, .. } => format!("{group}: {tp:?}"),
            Record::Unreadable { group, .. } => format!("{group}: unread {}", all.len()),
            other => format!("{other:?}"),
        };
        let before = all.insert(key, record.clone());
        assert!(before.is_none(), "{before:?} and {record:?}");
    });
    all
}
