//! Encoding and decoding of group records.

use std::sync::Arc;

use prost::Message;
use thiserror::Error;
use timberline_proto::internal::GroupRedriveChange;

use super::{Committed, InTransaction, MemberRecord, Record, assignor_code};
use crate::groups::assign::Assignor;
use crate::groups::core::classic::api::{GenerationRecord, MemberRecord as ClassicMember};
use crate::groups::limits::{PARTITIONS_MAX, is_id};
use crate::groups::parts::{PartitionSet, TopicId, Tp};

/// The encoding version of this binary.
const VERSION: u8 = 1;
/// A record kind that belongs to no group.
const TRANSACTION_ENDED: u8 = 14;
/// The flag in a record's kind byte that marks the record as part of a snapshot.
const IN_SNAPSHOT: u8 = 0x80;

/// A decoding error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Malformed {
    #[error("a group record is truncated")]
    Short,
    #[error("a group record has version {0}, but this binary supports {VERSION}")]
    Version(u8),
    #[error("a group record has unknown kind {0}")]
    Kind(u8),
    #[error("a group record has an invalid {0}")]
    Field(&'static str),
}

type Result<T> = std::result::Result<T, Malformed>;

impl Record {
    /// Encodes the record with its snapshot flag.
    pub fn encode(&self, in_snapshot: bool) -> Vec<u8> {
        if let Record::Unreadable { bytes, .. } = self {
            let mut bytes = bytes.to_vec();
            if let Some(kind) = bytes.get_mut(1) {
                *kind = *kind & !IN_SNAPSHOT | if in_snapshot { IN_SNAPSHOT } else { 0 };
            }
            return bytes;
        }
        let mut out = Writer(vec![VERSION]);
        let kind = self.kind() | if in_snapshot { IN_SNAPSHOT } else { 0 };
        out.0.push(kind);
        match self {
            Record::Group {
                group,
                epoch,
                assignor,
                empty_since_ms,
            } => {
                out.text(group);
                out.signed(*epoch);
                out.number(assignor_code(*assignor));
                out.optional(*empty_since_ms);
            }
            Record::Member { group, member } => {
                out.text(group);
                out.member(member);
            }
            Record::MemberRemoved { group, member } => {
                out.text(group);
                out.text(member);
            }
            Record::Grant {
                group,
                member,
                epoch,
                added,
                removed,
            } => {
                out.text(group);
                out.text(member);
                out.signed(*epoch);
                out.parts(added);
                out.parts(removed);
            }
            Record::Offset {
                group,
                tp,
                committed,
            } => {
                out.text(group);
                out.topic(tp.topic);
                out.number(tp.partition.into());
                out.committed(committed);
            }
            Record::PendingOffset {
                transaction: group,
                of,
                tp,
                committed,
            } => {
                out.text(group);
                out.transaction(*of);
                out.topic(tp.topic);
                out.number(tp.partition.into());
                out.committed(committed);
            }
            Record::TransactionEnded {
                transaction: of,
                commits,
                at_ms,
            } => {
                out.transaction(*of);
                out.number(u64::from(*commits));
                out.signed(*at_ms);
            }
            Record::OffsetDeleted {
                group,
                topic,
                partition,
            } => {
                out.text(group);
                out.topic(*topic);
                out.optional(partition.map(i64::from));
            }
            Record::GroupDeleted { group } => out.text(group),
            Record::Generation { group, generation } => {
                out.text(group);
                out.generation(generation);
            }
            Record::Redrives { group, change } => {
                out.text(group);
                out.blob(change);
            }
            Record::Revision(revision) => out.number(*revision),
            Record::Mark
            | Record::SnapshotBegin
            | Record::SnapshotEnd
            | Record::Unreadable { .. } => {}
        }
        out.0
    }

    fn kind(&self) -> u8 {
        match self {
            Record::Group { .. } => 1,
            Record::Member { .. } => 2,
            Record::MemberRemoved { .. } => 3,
            Record::Grant { .. } => 4,
            Record::Offset { .. } => 5,
            Record::OffsetDeleted { .. } => 6,
            Record::GroupDeleted { .. } => 7,
            Record::Revision(_) => 8,
            Record::Mark => 9,
            Record::SnapshotBegin => 10,
            Record::SnapshotEnd => 11,
            Record::Generation { .. } => 12,
            Record::PendingOffset { .. } => 13,
            Record::TransactionEnded { .. } => TRANSACTION_ENDED,
            Record::Redrives { .. } => 15,
            Record::Unreadable { bytes, .. } => bytes.get(1).map_or(0, |kind| kind & !IN_SNAPSHOT),
        }
    }

    /// Like [`Record::decode`], but returns [`Record::Unreadable`] if only the group is readable.
    ///
    /// # Errors
    /// `Malformed`.
    pub fn read(bytes: &[u8]) -> Result<(Record, bool)> {
        Record::decode(bytes).or_else(|error| {
            let [_, kind, rest @ ..] = bytes else {
                return Err(error);
            };
            let of_none = [8, 9, 10, 11, TRANSACTION_ENDED].contains(&(kind & !IN_SNAPSHOT));
            let group = Reader(rest).text().ok();
            let group = group.filter(|group| !of_none && is_id(group));
            let bytes = bytes.into();
            let unread = group.map(|group| Record::Unreadable { group, bytes });
            Ok((unread.ok_or(error)?, kind & IN_SNAPSHOT != 0))
        })
    }

    /// Decodes a record and its snapshot flag. Allocation is bounded by the input size.
    ///
    /// # Errors
    /// `Malformed`.
    pub fn decode(bytes: &[u8]) -> Result<(Record, bool)> {
        let [version, kind, rest @ ..] = bytes else {
            return Err(Malformed::Short);
        };
        if *version != VERSION {
            return Err(Malformed::Version(*version));
        }
        let mut input = Reader(rest);
        let record = match kind & !IN_SNAPSHOT {
            1 => Record::Group {
                group: input.text()?,
                epoch: input.signed()?,
                assignor: input.assignor()?,
                empty_since_ms: input.optional()?,
            },
            2 => Record::Member {
                group: input.text()?,
                member: Box::new(input.member()?),
            },
            3 => Record::MemberRemoved {
                group: input.text()?,
                member: input.text()?,
            },
            4 => Record::Grant {
                group: input.text()?,
                member: input.text()?,
                epoch: input.signed()?,
                added: input.parts()?,
                removed: input.parts()?,
            },
            5 => Record::Offset {
                group: input.text()?,
                tp: Tp {
                    topic: input.topic()?,
                    partition: input.partition()?,
                },
                committed: input.committed()?,
            },
            6 => Record::OffsetDeleted {
                group: input.text()?,
                topic: input.topic()?,
                partition: match input.optional()? {
                    None => None,
                    Some(number) => Some(partition(number)?),
                },
            },
            7 => Record::GroupDeleted {
                group: input.text()?,
            },
            8 => Record::Revision(input.number()?),
            9 => Record::Mark,
            10 => Record::SnapshotBegin,
            11 => Record::SnapshotEnd,
            12 => Record::Generation {
                group: input.text()?,
                generation: Box::new(input.generation()?),
            },
            13 => Record::PendingOffset {
                transaction: input.text()?,
                of: input.transaction()?,
                tp: Tp {
                    topic: input.topic()?,
                    partition: input.partition()?,
                },
                committed: input.committed()?,
            },
            TRANSACTION_ENDED => Record::TransactionEnded {
                transaction: input.transaction()?,
                commits: input.number()? != 0,
                at_ms: input.signed()?,
            },
            15 => {
                let (group, change) = (input.text()?, input.blob()?);
                GroupRedriveChange::decode(&change[..]).map_err(|_| Malformed::Field("redrive"))?;
                Record::Redrives {
                    group,
                    change: change[..].into(),
                }
            }
            unknown => return Err(Malformed::Kind(unknown)),
        };
        Ok((record, kind & IN_SNAPSHOT != 0))
    }
}

fn partition(number: i64) -> Result<u32> {
    let number = u32::try_from(number).ok();
    let number = number.filter(|number| *number < PARTITIONS_MAX);
    number.ok_or(Malformed::Field("partition"))
}

struct Writer(Vec<u8>);

impl Writer {
    fn number(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }

    fn signed(&mut self, value: i64) {
        self.number(((value << 1) ^ (value >> 63)) as u64);
    }

    fn optional(&mut self, value: Option<i64>) {
        self.0.push(u8::from(value.is_some()));
        if let Some(value) = value {
            self.signed(value);
        }
    }

    fn text(&mut self, text: &str) {
        self.number(text.len() as u64);
        self.0.extend_from_slice(text.as_bytes());
    }

    fn optional_text(&mut self, text: Option<&str>) {
        self.0.push(u8::from(text.is_some()));
        if let Some(text) = text {
            self.text(text);
        }
    }

    fn committed(&mut self, committed: &Committed) {
        self.signed(committed.offset);
        self.optional(committed.leader_epoch.map(i64::from));
        self.signed(committed.at_ms);
        self.text(&committed.metadata);
    }

    fn transaction(&mut self, of: InTransaction) {
        self.signed(of.producer);
        self.signed(of.number.into());
    }

    fn topic(&mut self, topic: TopicId) {
        self.0.extend_from_slice(&topic.0.to_be_bytes());
    }

    /// Delta-encodes partition numbers, so consecutive ones take a byte each.
    fn parts(&mut self, parts: &PartitionSet) {
        self.number(parts.topics().count() as u64);
        for (topic, numbers) in parts.topics() {
            self.topic(topic);
            self.number(numbers.len() as u64);
            let mut before = 0;
            for number in numbers {
                self.number(u64::from(number - before));
                before = *number;
            }
        }
    }

    fn blob(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    fn generation(&mut self, round: &GenerationRecord) {
        self.signed(round.generation.into());
        self.text(&round.kind);
        self.text(&round.protocol);
        self.text(&round.leader);
        self.number(round.members.len() as u64);
        for member in &round.members {
            self.text(&member.id);
            self.optional_text(member.instance.as_deref());
            self.text(&member.client_id);
            self.text(&member.address);
            self.signed(member.session_ms);
            self.signed(member.rebalance_ms);
            self.number(member.protocols.len() as u64);
            for (name, metadata) in &member.protocols {
                self.text(name);
                self.blob(metadata);
            }
            self.number(member.topics.len() as u64);
            for topic in &member.topics {
                self.text(topic);
            }
            self.blob(&member.assignment);
            self.parts(&member.held);
        }
    }

    fn member(&mut self, member: &MemberRecord) {
        self.text(&member.id);
        self.optional_text(member.instance.as_deref());
        self.text(&member.client_id);
        self.text(&member.rack);
        self.number(member.topics.len() as u64);
        for topic in &member.topics {
            self.text(topic);
        }
        self.optional_text(member.pattern.as_deref());
        self.signed(member.session_ms);
        self.signed(member.rebalance_ms);
        self.signed(member.poll_ms);
        self.signed(member.epoch);
    }
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn bytes(&mut self, len: usize) -> Result<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(len).ok_or(Malformed::Short)?;
        self.0 = rest;
        Ok(bytes)
    }

    fn byte(&mut self) -> Result<u8> {
        Ok(self.bytes(1)?[0])
    }

    fn number(&mut self) -> Result<u64> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                break;
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(Malformed::Field("number"))
    }

    fn signed(&mut self) -> Result<i64> {
        let value = self.number()?;
        Ok((value >> 1) as i64 ^ -((value & 1) as i64))
    }

    fn flag(&mut self) -> Result<bool> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed::Field("flag")),
        }
    }

    fn optional(&mut self) -> Result<Option<i64>> {
        Ok(match self.flag()? {
            true => Some(self.signed()?),
            false => None,
        })
    }

    fn str(&mut self) -> Result<&'a str> {
        let len = usize::try_from(self.number()?).map_err(|_| Malformed::Short)?;
        let bytes = self.bytes(len)?;
        std::str::from_utf8(bytes).map_err(|_| Malformed::Field("text"))
    }

    fn text(&mut self) -> Result<Arc<str>> {
        self.str().map(Arc::from)
    }

    fn topic(&mut self) -> Result<TopicId> {
        let bytes = self.bytes(16)?.try_into().map_err(|_| Malformed::Short)?;
        Ok(TopicId(u128::from_be_bytes(bytes)))
    }

    fn partition(&mut self) -> Result<u32> {
        let number = i64::try_from(self.number()?);
        partition(number.map_err(|_| Malformed::Field("partition"))?)
    }

    fn assignor(&mut self) -> Result<Assignor> {
        let code = self.number()?;
        let mut all = Assignor::ALL.into_iter();
        let known = all.find(|assignor| assignor_code(*assignor) == code);
        known.ok_or(Malformed::Field("assignor"))
    }

    fn parts(&mut self) -> Result<PartitionSet> {
        let mut parts = PartitionSet::default();
        for _ in 0..self.number()? {
            let topic = self.topic()?;
            let mut at = 0_u64;
            for _ in 0..self.number()? {
                at = at.saturating_add(self.number()?);
                let partition = partition(i64::try_from(at).unwrap_or(i64::MAX))?;
                parts.insert(Tp { topic, partition });
            }
        }
        Ok(parts)
    }

    fn transaction(&mut self) -> Result<InTransaction> {
        Ok(InTransaction {
            producer: self.signed()?,
            number: i32::try_from(self.signed()?)
                .map_err(|_| Malformed::Field("transaction's number"))?,
        })
    }

    fn committed(&mut self) -> Result<Committed> {
        Ok(Committed {
            offset: self.signed()?,
            leader_epoch: match self.optional()? {
                None => None,
                Some(epoch) => {
                    Some(i32::try_from(epoch).map_err(|_| Malformed::Field("leader epoch"))?)
                }
            },
            at_ms: self.signed()?,
            metadata: self.str()?.into(),
        })
    }

    fn blob(&mut self) -> Result<bytes::Bytes> {
        let len = usize::try_from(self.number()?).map_err(|_| Malformed::Short)?;
        Ok(bytes::Bytes::copy_from_slice(self.bytes(len)?))
    }

    /// Reads a list whose elements each take at least one byte.
    fn list<T>(&mut self, each: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut list = Vec::new();
        for _ in 0..self.number()? {
            list.push(each(self)?);
        }
        Ok(list)
    }

    fn generation(&mut self) -> Result<GenerationRecord> {
        Ok(GenerationRecord {
            generation: i32::try_from(self.signed()?)
                .map_err(|_| Malformed::Field("generation"))?,
            kind: self.text()?,
            protocol: self.text()?,
            leader: self.text()?,
            members: self.list(Reader::classic_member)?,
        })
    }

    fn classic_member(&mut self) -> Result<ClassicMember> {
        Ok(ClassicMember {
            id: self.text()?,
            instance: match self.flag()? {
                true => Some(self.text()?),
                false => None,
            },
            client_id: self.text()?,
            address: self.text()?,
            session_ms: self.signed()?,
            rebalance_ms: self.signed()?,
            protocols: self.list(|input| Ok((input.text()?, input.blob()?)))?,
            topics: self.list(Reader::text)?,
            assignment: self.blob()?,
            held: self.parts()?,
        })
    }

    fn member(&mut self) -> Result<MemberRecord> {
        Ok(MemberRecord {
            id: self.text()?,
            instance: match self.flag()? {
                true => Some(self.text()?),
                false => None,
            },
            client_id: self.text()?,
            rack: self.text()?,
            topics: {
                let mut topics = Vec::new();
                for _ in 0..self.number()? {
                    topics.push(self.str()?.to_owned());
                }
                topics
            },
            pattern: match self.flag()? {
                true => Some(self.str()?.to_owned()),
                false => None,
            },
            session_ms: self.signed()?,
            rebalance_ms: self.signed()?,
            poll_ms: self.signed()?,
            epoch: self.signed()?,
        })
    }
}
