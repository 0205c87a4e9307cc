//! The places that one client reads from, and what was found there for the answer under way.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use timberline_node::{Ends, Isolation, Next, Reader, Reading, Signal};
use timberline_proto::error::{ApiError, Reason};
use uuid::Uuid;

use super::{Client, Code, Records, fetch};
use crate::kafka::error;

/// Names a place; never used again, so that a late bell can't mean its successor.
type Key = u64;

/// What a client wants of a partition.
pub(super) struct Wish<'a> {
    pub(super) offset: i64,
    pub(super) max_bytes: usize,
    pub(super) leader_epoch: i32,
    pub(super) any_replica: bool,
    /// It reads committed transactions only.
    pub(super) committed: bool,
    pub(super) rack: &'a str,
}

/// Bytes of an answer.
pub(super) struct Budget {
    pub(super) bytes: usize,
    pub(super) taken: usize,
}

impl Budget {
    pub(super) fn is_used_up(&self) -> bool {
        self.taken > 0 && self.taken >= self.bytes
    }
}

struct FetchedPartition {
    topic: (String, Uuid),
    partition: i32,
    offset: i64,
    max_bytes: usize,
    reader: Option<Reader>,
    // For the answer under way.
    found: Vec<Bytes>,
    refused: Option<(Code, Option<ApiError>)>,
    /// Somebody nearer has it.
    nearer: Option<i32>,
    /// The ends as the client was told last.
    told: Option<Ends>,
    // To open it again.
    leader_epoch: i32,
    any_replica: bool,
    committed: bool,
    /// It is in the line.
    queued: bool,
}

/// See the module.
#[derive(Default)]
pub(super) struct Places {
    next_key: Key,
    all: BTreeMap<Key, FetchedPartition>,
    keys: HashMap<(String, Uuid, i32), Key>,
    /// Places that may have something, in turn.
    line: VecDeque<Key>,
    /// Refused with the last answer. A client that stays with them names them no more.
    closed: Vec<Key>,
    /// Whether the metadata could be confirmed for the request under way, once that was asked.
    certain: Option<Result<(), ApiError>>,
    bell: Option<Arc<Signal>>,
}

impl Places {
    fn bell(&mut self) -> Arc<Signal> {
        Arc::clone(self.bell.get_or_insert_with(Signal::new))
    }

    fn queue(&mut self, key: Key) {
        if let Some(place) = self.all.get_mut(&key)
            && !std::mem::replace(&mut place.queued, true)
        {
            self.line.push_back(key);
        }
    }

    /// Opens again what was refused last time and is still wanted as it was.
    pub(super) async fn reopen(&mut self, client: &Client, rack: &str) {
        for key in std::mem::take(&mut self.closed) {
            // Forgotten, or wanted anew.
            let Some(place) = self.all.get(&key) else {
                continue;
            };
            let ((name, id), partition) = (place.topic.clone(), place.partition);
            let wish = Wish {
                offset: place.offset,
                max_bytes: place.max_bytes,
                leader_epoch: place.leader_epoch,
                any_replica: place.any_replica,
                committed: place.committed,
                rack,
            };
            self.want(client, (&name, id), partition, &wish).await;
        }
    }

    pub(super) fn forget(&mut self, (name, id): (&str, Uuid), partition: i32) {
        let key = self.keys.remove(&(name.to_owned(), id, partition));
        let bell = self.bell();
        if let Some(key) = key
            && let Some(mut place) = self.all.remove(&key)
            && let Some(reader) = &mut place.reader
        {
            reader.leave(&bell, key);
        }
    }

    /// The client wants to read on from here.
    pub(super) async fn want(
        &mut self,
        client: &Client,
        (name, id): (&str, Uuid),
        partition: i32,
        wish: &Wish<'_>,
    ) {
        let known = self.keys.get(&(name.to_owned(), id, partition)).copied();
        if let Some(key) = known
            && let Some(place) = self.all.get_mut(&key)
            && let Some(reader) = &place.reader
            && reader.offset() == wish.offset
            && place.committed == wish.committed
        {
            (place.offset, place.max_bytes) = (wish.offset, wish.max_bytes);
            return self.queue(key);
        }
        self.forget((name, id), partition);
        let key = self.next_key;
        self.next_key += 1;
        let mut place = FetchedPartition {
            topic: (name.to_owned(), id),
            partition,
            offset: wish.offset,
            max_bytes: wish.max_bytes,
            reader: None,
            found: Vec::new(),
            refused: None,
            nearer: None,
            told: None,
            leader_epoch: wish.leader_epoch,
            any_replica: wish.any_replica,
            committed: wish.committed,
            queued: false,
        };
        let max = client.session.config().limits.fetch_assignments_max;
        let opened = match self.all.len() < max {
            true => open(client, &place, wish, &mut self.certain).await,
            false => Err(ApiError::new(
                Reason::Overloaded,
                format!("a client reads at most {max} partitions at a time"),
            )),
        };
        match opened {
            Ok(reader) => {
                place.refused = other_epoch(wish.leader_epoch, &reader);
                if reader.leads() {
                    let topic = reader.topic();
                    place.nearer = client.session.nearer(topic, partition, wish.rack);
                }
                place.reader = Some(reader);
            }
            Err(why) => place.refused = Some(refusal(&place, why)),
        }
        self.keys.insert((name.to_owned(), id, partition), key);
        self.all.insert(key, place);
        self.queue(key);
    }

    /// Looks again at the places that are not read from their leaders: no bell rings when their replicas hear nothing new, or when somebody
    /// else leads.
    pub(super) fn revisit(&mut self) {
        let mut keys = Vec::new();
        for (key, place) in &mut self.all {
            let Some(reader) = place.reader.as_ref().filter(|reader| !reader.leads()) else {
                continue;
            };
            if place.refused.is_none() {
                place.refused = other_epoch(place.leader_epoch, reader);
            }
            keys.push(*key);
        }
        keys.into_iter().for_each(|key| self.queue(key));
    }

    /// Ends when there may be something new.
    pub(super) async fn news(&mut self) {
        let bell = self.bell();
        let mut rang = Vec::new();
        std::future::poll_fn(|context| bell.poll(context, &mut rang)).await;
        self.rang(rang);
    }

    fn rang(&mut self, keys: Vec<Key>) {
        for key in keys {
            // A late bell of a place that was given up means nothing.
            let place = self.all.get_mut(&key);
            let reader = place.and_then(|place| place.reader.as_mut());
            if reader.is_some_and(Reader::rang) {
                self.queue(key);
            }
        }
    }

    /// Looks at all places that may have something. True: the client should know at once.
    pub(super) async fn look(&mut self, client: &Client, budget: &mut Budget) -> bool {
        let bell = self.bell();
        let mut is_urgent = false;
        // What is read to its end now is looked at again with the next request, if that asks for it; before it, what had no room.
        let (mut later, mut no_room) = (Vec::new(), Vec::new());
        while let Some(key) = self.line.pop_front() {
            let Some(place) = self.all.get_mut(&key) else {
                continue;
            };
            place.queued = false;
            if place.refused.is_some() || place.nearer.is_some() {
                is_urgent = true;
                later.push(key);
                continue;
            }
            if !place.found.is_empty() || budget.is_used_up() {
                later.push(key);
                continue;
            }
            let room = place
                .max_bytes
                .min(budget.bytes - budget.taken.min(budget.bytes));
            match place.read(room.max(1), &bell, key).await {
                Ok(0) => {}
                // Only the first batch of an answer may be larger than the client allows.
                Ok(bytes) if budget.taken > 0 && bytes > room => {
                    place.found.clear();
                    no_room.push(key);
                }
                Ok(bytes) => {
                    client.session.count_bytes(0, bytes);
                    budget.taken += bytes;
                    later.push(key);
                }
                Err(why) => {
                    is_urgent = true;
                    place.refused = Some(refusal(place, why));
                    later.push(key);
                }
            }
        }
        let again = no_room.into_iter().chain(later);
        again.for_each(|key| self.queue(key));
        is_urgent
    }

    /// The answer: all places, or those with news. What it says is forgotten here.
    pub(super) fn answer(
        &mut self,
        client: &Client,
        all: bool,
        committed_only: bool,
    ) -> (Vec<fetch::FetchableTopicResponse>, Vec<fetch::NodeEndpoint>) {
        let mut topics: Vec<fetch::FetchableTopicResponse> = Vec::new();
        let mut endpoints: Vec<fetch::NodeEndpoint> = Vec::new();
        let bell = self.bell();
        self.certain = None;
        for (key, place) in &mut self.all {
            let ends = place.reader.as_ref().map(Reader::ends);
            let has_news = !place.found.is_empty()
                || place.refused.is_some()
                || place.nearer.is_some()
                || place.told != ends;
            if !all && !has_news {
                continue;
            }
            let data = place.data(ends, committed_only);
            if let Some((_, Some(why))) = &place.refused
                && let Some((leader, _)) = error::leader_in(why)
                && endpoints.iter().all(|one| one.node_id != leader)
            {
                endpoints.extend(client.endpoint_of(leader).map(|one| fetch::NodeEndpoint {
                    node_id: one.id,
                    host: one.host,
                    port: one.port,
                    rack: one.rack,
                }));
            }
            if place.refused.take().is_some() || place.nearer.take().is_some() {
                if let Some(mut reader) = place.reader.take() {
                    reader.leave(&bell, *key);
                }
                self.closed.push(*key);
            }
            match topics.last_mut() {
                Some(last) if (&last.topic, last.topic_id) == (&place.topic.0, place.topic.1) => {
                    last.partitions.push(data);
                }
                _ => topics.push(fetch::FetchableTopicResponse {
                    topic: place.topic.0.clone(),
                    topic_id: place.topic.1,
                    partitions: vec![data],
                }),
            }
        }
        (topics, endpoints)
    }
}

/// Opens a partition for reading; what it denies rests on confirmed metadata.
async fn open(
    client: &Client,
    place: &FetchedPartition,
    wish: &Wish<'_>,
    certain: &mut Option<Result<(), ApiError>>,
) -> Result<Reader, ApiError> {
    let session = &client.session;
    let reading = Reading {
        offset: wish.offset,
        any_replica: wish.any_replica,
        isolation: match wish.committed {
            true => Isolation::Listed,
            false => Isolation::Uncommitted,
        },
    };
    let try_once = || {
        let (name, id) = &place.topic;
        let id = match id.is_nil() {
            true => session.topic_id(name).unwrap_or_default(),
            false => *id,
        };
        session.read(id.as_bytes(), place.partition, reading)
    };
    let why = match try_once() {
        Ok(reader) => return Ok(reader),
        Err(why) => why,
    };
    match session.doubt(&why) {
        Some(doubt) => {
            // Once for all places: each would wait as long.
            if certain.is_none() {
                *certain = Some(doubt.await);
            }
            certain.clone().unwrap_or(Ok(()))?;
            try_once()
        }
        None => Err(why),
    }
}

/// What a client is told that knows another leader's epoch: it looks for the leader.
fn other_epoch(known: i32, reader: &Reader) -> Option<(Code, Option<ApiError>)> {
    let epoch = reader.leader_epoch();
    match known {
        known if known < 0 || known == epoch => None,
        known if known < epoch => Some((Code::FencedLeaderEpoch, None)),
        _ => Some((Code::UnknownLeaderEpoch, None)),
    }
}

fn refusal(place: &FetchedPartition, why: ApiError) -> (Code, Option<ApiError>) {
    let code = match error::code(&why) {
        Code::UnknownTopicOrPartition if !place.topic.1.is_nil() => Code::UnknownTopicId,
        Code::InvalidRequest => Code::OffsetOutOfRange,
        // Clients repeat a fetch after few codes, and give up after most others.
        Code::RequestTimedOut | Code::CoordinatorNotAvailable => Code::KafkaStorageError,
        code => code,
    };
    (code, Some(why))
}

impl FetchedPartition {
    /// Reads what is there, from the disk where it has to be; the bytes found.
    async fn read(
        &mut self,
        max_bytes: usize,
        bell: &Arc<Signal>,
        key: Key,
    ) -> Result<usize, ApiError> {
        let Some(reader) = &mut self.reader else {
            return Ok(0);
        };
        if reader.offset() != self.offset {
            // What was sent was not taken.
            reader.go_to(self.offset);
        }
        if reader.needs_looks() {
            reader.look(bell, key).map_err(|why| reader.refusal(why))?;
        }
        loop {
            match reader.next(max_bytes, bell, key) {
                Ok(Next::Batches(batches)) => {
                    let bytes = batches.iter().map(Bytes::len).sum();
                    self.found = batches;
                    return Ok(bytes);
                }
                Ok(Next::CaughtUp | Next::HeldBack) => return Ok(0),
                Ok(Next::Again) => {}
                Ok(Next::Cold(read)) => {
                    let done = tokio::task::spawn_blocking(move || read.run()).await;
                    // A thread that is gone: only while the runtime stops.
                    done.unwrap_or(Ok(())).map_err(|why| reader.refusal(why))?;
                }
                Ok(Next::Unsure(confirmed)) => {
                    confirmed.await?;
                    reader.end_is_confirmed();
                }
                Err(why) => return Err(reader.refusal(why)),
            }
        }
    }

    fn data(&mut self, ends: Option<Ends>, committed_only: bool) -> fetch::PartitionData {
        let mut data = fetch::PartitionData {
            partition_index: self.partition,
            high_watermark: -1,
            aborted_transactions: committed_only.then(|| {
                let aborted = self.reader.as_mut().map(Reader::take_aborted);
                let aborted = aborted.into_iter().flatten();
                let aborted = aborted.map(|one| fetch::AbortedTransaction {
                    producer_id: one.producer_id,
                    first_offset: one.first,
                });
                aborted.collect()
            }),
            records: Some(Records(std::mem::take(&mut self.found))),
            ..fetch::PartitionData::default()
        };
        if let Some((code, why)) = &self.refused {
            data.error_code = code.number();
            if let Some((leader_id, leader_epoch)) = why.as_ref().and_then(error::leader_in) {
                data.current_leader = fetch::LeaderIdAndEpoch {
                    leader_id,
                    leader_epoch,
                };
            }
            let is_out = |why: &ApiError| why.reason == Some(Reason::OffsetOutOfRange);
            if !why.as_ref().is_some_and(is_out) {
                return data;
            }
        }
        if let Some(nearer) = self.nearer {
            data.preferred_read_replica = nearer;
        }
        if let Some(ends) = ends {
            data.high_watermark = ends.high_watermark;
            data.last_stable_offset = ends.stable;
            data.log_start_offset = ends.log_start;
            self.told = Some(ends);
        }
        data
    }
}
