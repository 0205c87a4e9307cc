//! A place in a partition, from which a caller reads on: at the partition's leader or, if it says so, at a replica near to it.
//!
//! `following`: whether a reader may stay with a replica that does not lead.
//!
//! **Invariant.** Nothing above the high watermark is given out, and the end of the log is told only by a leader that has just been
//! confirmed (INV-3).

mod following;

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use timberline_proto::error::{ApiError, Reason};
use timberline_state::access::Rights;
use timberline_storage::{
    AbortedOutcome, AbortedTransaction, ColdLookup, ColdRead, Cursor, ReadOutcome,
    leave_out_aborted,
};
use uuid::Uuid;

use self::following::{Following, refusal};
use super::{Doubt, Operation, Resource, Session, blocking};
use crate::core::Core;
use crate::partition::{Ends, Partition, Signal, TopicHandle};
use crate::refusals;

/// Empty reads below the high watermark, one after the other, until the reader fails. The log start may move while a
/// read is under way, and the next read says so; what is still missing then is missing for good.
const EMPTY_READS_MAX: u8 = 3;

/// What a reader wants of transactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// All that is in the log.
    #[default]
    Uncommitted,
    /// What was committed, as far as all transactions have ended.
    Committed,
    /// As far as all transactions have ended, and a list of those that were aborted: [`Reader::take_aborted`].
    Listed,
}

/// How to read.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    /// Where to begin.
    pub offset: i64,
    /// Any replica that is in sync may serve it, not the leader alone.
    pub any_replica: bool,
    /// What of transactions.
    pub isolation: Isolation,
}

/// What a look at a partition gives.
pub enum Next {
    /// Batches from the reader's place on; the first may begin before it.
    Batches(Vec<Bytes>),
    /// Nothing now. The bell rings when that has changed.
    CaughtUp,
    /// There is something, and no bytes were asked for.
    HeldBack,
    /// What comes next has to be read from the disk first: then ask again.
    Cold(Cold),
    /// The place lies behind the end, as far as is known here. Ends when that is confirmed: then ask again after
    /// [`Reader::end_is_confirmed`]. After an error the reader has to go.
    Unsure(Doubt),
    /// It moved while it was looked at: ask again.
    Again,
}

/// A read from the disk.
pub struct Cold(ColdWork);

enum ColdWork {
    Records(ColdRead),
    /// Which transactions were aborted; the answer goes to the reader.
    Aborted((i64, i64), ColdLookup, Arc<Mutex<Option<Aborted>>>),
}

/// Transactions that were aborted and have records between two offsets.
struct Aborted {
    from: i64,
    to: i64,
    found: Vec<AbortedTransaction>,
}

impl Cold {
    /// To be called where it may block.
    ///
    /// # Errors
    /// `DATA_DAMAGED`, and others of the disk.
    pub fn run(self) -> Result<(), ApiError> {
        let done = match self.0 {
            ColdWork::Records(read) => read.run(),
            ColdWork::Aborted((from, to), lookup, answer) => lookup.run().map(|found| {
                *answer.lock() = Some(Aborted { from, to, found });
            }),
        };
        done.map_err(|error| refusals::from_storage(&error))
    }
}

/// See the module.
pub struct Reader {
    core: Arc<Core>,
    partition: Arc<Partition>,
    cursor: Cursor,
    /// Any replica may serve it; `None`: only the leader.
    following: Option<Following>,
    /// It is registered with the partition and has not been rung.
    waiting: bool,
    /// Reads since the last data that found nothing though there must be something.
    empty_reads: u8,
    /// A majority confirmed the lead since the place was found behind the end.
    end_confirmed: bool,
    /// What it reads goes out as it is.
    counts: bool,
    isolation: Isolation,
    /// Of [`Isolation::Listed`], since the caller took them last.
    aborted: Vec<AbortedTransaction>,
    /// What the last [`ColdWork::Aborted`] found.
    looked_up: Arc<Mutex<Option<Aborted>>>,
    /// Who reads, until it may not any more.
    permit: Option<Permit>,
}

/// That a caller may read a topic, by the rules as they were.
struct Permit {
    session: Session,
    topic: Arc<TopicHandle>,
    rights: Arc<Rights>,
}

impl Permit {
    /// Asks again when the rules have changed.
    fn check(&mut self) -> Result<(), ApiError> {
        let rights = self.session.core().metadata.rights();
        if !Arc::ptr_eq(&rights, &self.rights) {
            let topic = Resource::Topic(&self.topic.name);
            self.session.allow(Operation::Read, topic)?;
            self.rights = rights;
        }
        Ok(())
    }
}

impl Session {
    /// A place in a partition. What is read there counts as sent to a consumer.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, `NOT_LEADER`, `NO_LEADER`, `INVALID_ARGUMENT`. See [`Session::doubt`].
    pub fn read(
        &self,
        topic_id: &[u8],
        partition: i32,
        reading: Reading,
    ) -> Result<Reader, ApiError> {
        // Before the right is asked for: what changes meanwhile is asked for again.
        let rights = self.core().metadata.rights();
        let topic = self.topic_by_id(Operation::Read, topic_id)?;
        let reader = Reader::new(self.core(), &topic, partition, reading)?;
        Ok(Reader {
            counts: true,
            permit: Some(Permit {
                session: self.clone(),
                topic,
                rights,
            }),
            ..reader
        })
    }
}

impl Reader {
    pub(super) fn new(
        core: &Arc<Core>,
        topic: &Arc<TopicHandle>,
        number: i32,
        reading: Reading,
    ) -> Result<Reader, ApiError> {
        let (following, partition) = match reading.any_replica {
            false => (None, core.readable(topic, number)?),
            true => {
                let (following, partition) = Following::begin(core, topic, number)?;
                (Some(following), partition)
            }
        };
        if reading.offset < 0 {
            return Err(ApiError::invalid(
                "offset",
                "an offset must not be negative",
            ));
        }
        Ok(Reader {
            core: Arc::clone(core),
            cursor: partition.log.cursor(reading.offset),
            partition,
            following,
            waiting: false,
            empty_reads: 0,
            end_confirmed: false,
            counts: false,
            isolation: reading.isolation,
            aborted: Vec::new(),
            looked_up: Arc::default(),
            permit: None,
        })
    }

    /// The topic's id.
    pub fn topic(&self) -> Uuid {
        self.partition.topic
    }

    /// The partition's number.
    pub fn partition(&self) -> i32 {
        self.partition.number
    }

    /// The leader's term, as clients know it.
    pub fn leader_epoch(&self) -> i32 {
        self.partition.leader_epoch()
    }

    /// Whether the partition is led here.
    pub fn leads(&self) -> bool {
        self.partition.lead().here
    }

    /// Reads on from another place.
    pub fn go_to(&mut self, offset: i64) {
        self.cursor = self.partition.log.cursor(offset);
        self.end_confirmed = false;
    }

    /// The offset that it wants next.
    pub fn offset(&self) -> i64 {
        self.cursor.offset()
    }

    /// The partition's ends.
    pub fn ends(&self) -> Ends {
        self.partition.ends()
    }

    /// The end of the log at the reader's isolation level.
    pub fn end(&self) -> i64 {
        let ends = self.partition.ends();
        match self.isolation {
            Isolation::Uncommitted => ends.high_watermark,
            Isolation::Committed | Isolation::Listed => ends.stable,
        }
    }

    /// Transactions that were aborted and have records among those that were read, for who leaves them out itself.
    pub fn take_aborted(&mut self) -> Vec<AbortedTransaction> {
        std::mem::take(&mut self.aborted)
    }

    /// Whether it may stay only as long as [`Reader::look`] says so, and no bell tells when that ends: it follows any replica, or reads one
    /// that takes no more writes while no other leader is known.
    pub fn needs_looks(&self) -> bool {
        self.following.is_some() || !self.leads()
    }

    /// One look at the partition: batches of about `max_bytes`, or a registration of `bell` for when there are some. The bell tells
    /// `key`.
    ///
    /// # Errors
    /// Why it has to go; [`Reader::refusal`] makes of it what its caller is told.
    pub fn next(
        &mut self,
        max_bytes: usize,
        bell: &Arc<Signal>,
        key: u64,
    ) -> Result<Next, ApiError> {
        if let Some(permit) = &mut self.permit {
            permit.check()?;
        }
        let partition = Arc::clone(&self.partition);
        let lead = partition.lead();
        let follows = self.following.is_some() && !lead.here;
        match follows {
            true => partition.check_open()?,
            false => self.core.check_readable(&partition)?,
        }
        let log = &partition.log;
        let offset = self.cursor.offset();
        // A leader that has committed nothing yet does not know where the end is, and a follower never does.
        if offset > log.end_offset() && !follows && (lead.settled || !lead.here) {
            if !lead.here || self.end_confirmed {
                return Err(refusals::out_of_range(offset, log));
            }
            // Its successor may be further.
            let (core, led) = (Arc::clone(&self.core), [Arc::clone(&partition)]);
            let confirmed = async move {
                match core.confirm_leads(&led).await == [true] {
                    true => Ok(()),
                    false => Err(refusals::end_unknown()),
                }
            };
            return Ok(Next::Unsure(Box::pin(confirmed)));
        }
        // At the high watermark, or above it but not behind the end: it will be there.
        if offset >= self.end() {
            return Ok(self.wait(bell, key));
        }
        if max_bytes == 0 {
            return Ok(Next::HeldBack);
        }
        let known = self.looked_up.lock().take();
        let known = known.filter(|known| known.from == offset);
        // No further than what is known of.
        let end = known.as_ref().map_or(i64::MAX, |known| known.to);
        let (before, end) = (self.cursor.clone(), end.min(self.end()));
        match log.read_to(&mut self.cursor, end, max_bytes) {
            Ok(ReadOutcome::Batches(batches)) if batches.is_empty() => self.found_nothing(),
            Ok(ReadOutcome::Batches(mut batches)) => {
                if self.isolation != Isolation::Uncommitted && log.may_have_aborted(offset) {
                    let to = self.cursor.offset();
                    let aborted = match known {
                        Some(known) => Ok(AbortedOutcome::Known(known.found)),
                        None => log.aborted(offset, to),
                    };
                    match aborted {
                        Ok(AbortedOutcome::Known(aborted)) => self.leave_out(aborted, &mut batches),
                        Ok(AbortedOutcome::Cold(lookup)) => {
                            self.cursor = before;
                            let answer = Arc::clone(&self.looked_up);
                            let work = ColdWork::Aborted((offset, to), lookup, answer);
                            return Ok(Next::Cold(Cold(work)));
                        }
                        Err(error) => return Err(refusals::from_storage(&error)),
                    }
                    if batches.is_empty() {
                        return Ok(Next::Again);
                    }
                }
                self.empty_reads = 0;
                if self.counts {
                    let records = batches.iter().map(|batch| record_count(batch)).sum();
                    let bytes: usize = batches.iter().map(Bytes::len).sum();
                    self.core.metrics.sent(records, bytes as u64);
                }
                Ok(Next::Batches(batches))
            }
            Ok(ReadOutcome::Cold(read)) => {
                *self.looked_up.lock() = known;
                Ok(Next::Cold(Cold(ColdWork::Records(read))))
            }
            Err(error) => Err(refusals::from_storage(&error)),
        }
    }

    fn leave_out(&mut self, aborted: Vec<AbortedTransaction>, batches: &mut Vec<Bytes>) {
        match self.isolation {
            Isolation::Listed => self.aborted.extend(aborted),
            _ => leave_out_aborted(aborted, batches),
        }
    }

    /// Nothing was read below the high watermark: looks again a few times, from a fresh position, then gives up.
    fn found_nothing(&mut self) -> Result<Next, ApiError> {
        self.empty_reads += 1;
        let offset = self.cursor.offset();
        let log = &self.partition.log;
        if self.empty_reads < EMPTY_READS_MAX {
            self.cursor = log.cursor(offset);
            return Ok(Next::Again);
        }
        // A deleted topic's log is empty.
        self.partition.check_open()?;
        let high_watermark = self.end();
        tracing::error!(replica = %self.partition.replica, offset, high_watermark,
            "no data found below the high watermark");
        let why = format!(
            "offset {offset} is below the high watermark {high_watermark}, but no data was found"
        );
        Err(ApiError::new(Reason::Internal, why)
            .with("offset", offset)
            .with("high_watermark", high_watermark))
    }

    /// Registers, then looks again: what moved in between would ring nowhere.
    fn wait(&mut self, bell: &Arc<Signal>, key: u64) -> Next {
        if !self.waiting {
            self.partition.waiters().register(bell, key);
            self.waiting = true;
        }
        if self.end() <= self.cursor.offset() {
            return Next::CaughtUp;
        }
        // It will look again by itself: the bell must not send it a second time.
        self.leave(bell, key);
        Next::Again
    }

    /// Takes its registration back, if it has one.
    pub fn leave(&mut self, bell: &Arc<Signal>, key: u64) {
        if std::mem::take(&mut self.waiting) {
            self.partition.waiters().forget(bell, key);
        }
    }

    /// The bell rang. False: for a registration that was taken back, which means nothing.
    pub fn rang(&mut self) -> bool {
        std::mem::take(&mut self.waiting)
    }

    /// See [`Next::Unsure`].
    pub fn end_is_confirmed(&mut self) {
        self.end_confirmed = true;
    }

    /// Looks whether a reader that [needs looks](Reader::needs_looks) may stay. True: there is more to read, and no bell rang for it.
    ///
    /// # Errors
    /// As [`Reader::next`].
    pub fn look(&mut self, bell: &Arc<Signal>, key: u64) -> Result<bool, ApiError> {
        let offset = self.cursor.offset();
        match &mut self.following {
            Some(following) => following.check(&self.core, &self.partition, offset)?,
            None => self.core.check_readable(&self.partition)?,
        }
        // A snapshot that became the log rings nowhere.
        let missed = self.waiting && offset < self.end();
        if missed {
            self.leave(bell, key);
        }
        Ok(missed)
    }

    /// What its caller is told of an error.
    pub fn refusal(&self, error: ApiError) -> ApiError {
        // What is wrong with a follower's copy, or too early for it, is not so everywhere.
        let elsewhere = self.following.is_some() && !self.partition.lead().here;
        let final_anywhere = matches!(
            error.reason,
            Some(Reason::UnknownTopic | Reason::PermissionDenied | Reason::Unauthenticated)
        );
        match elsewhere && !final_anywhere {
            true => refusal(&self.core, &self.partition),
            false => self.core.damage_first(&self.partition, error),
        }
    }

    /// What is there now, read from the disk where it has to be; `None` at the end.
    ///
    /// # Errors
    /// As [`Reader::next`].
    pub(super) async fn there(
        &mut self,
        max_bytes: usize,
        bell: &Arc<Signal>,
    ) -> Result<Option<Vec<Bytes>>, ApiError> {
        loop {
            match self.next(max_bytes, bell, 0)? {
                Next::Batches(batches) => return Ok(Some(batches)),
                Next::CaughtUp | Next::HeldBack => return Ok(None),
                Next::Cold(read) => blocking(move || read.run()).await??,
                Next::Unsure(confirmed) => {
                    confirmed.await?;
                    self.end_confirmed = true;
                }
                Next::Again => {}
            }
        }
    }
}

/// Records of a stored batch, out of its header: 4 bytes, big-endian, at 57.
fn record_count(batch: &[u8]) -> u64 {
    batch
        .get(57..61)
        .and_then(|bytes| bytes.try_into().ok())
        .map_or(0, |bytes| u64::from(u32::from_be_bytes(bytes)))
}
