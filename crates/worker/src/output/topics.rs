//! Output to topics. The checkpoint is the group's offset and its metadata, committed in the same
//! transaction.
//!
//! Each partition has a transactional ID. Acquiring it ends the previous owner's transaction and
//! fences that owner, so a worker that commits has always read the latest checkpoint.

use std::sync::Arc;

use timberline_client::{
    OffsetCommit, ProducerRecord, Reason, TopicSelection, TransactionOptions, TransactionalProducer,
};

use super::dead_letter::content_bytes;
use super::{Checkpoint, DeadLetter, Ledger, Member, Pending};
use crate::error::{Error, Result};
use crate::io::Io;

pub(super) struct TopicLedger {
    member: Member,
    partition: i32,
    dead_letters: Arc<str>,
    producer: TransactionalProducer,
    io: Io,
}

pub(super) fn size_bytes(record: &ProducerRecord) -> usize {
    size_of::<ProducerRecord>() + content_bytes(&record.key, &record.value, &record.headers)
}

impl TopicLedger {
    pub(super) fn open(
        member: &Member,
        partition: i32,
        dead_letters: &Arc<str>,
        io: &Io,
    ) -> Result<TopicLedger> {
        let id = format!("{}/{partition}", member.group);
        let producer = member
            .client
            .transactional_producer(id, TransactionOptions::default());
        Ok(TopicLedger {
            member: member.clone(),
            partition,
            dead_letters: Arc::clone(dead_letters),
            producer: io.wait_running(producer)??,
            io: io.clone(),
        })
    }
}

impl Ledger<ProducerRecord> for TopicLedger {
    fn read(&mut self) -> Result<Option<Checkpoint>> {
        let selection = [TopicSelection {
            topic: self.member.topic.to_string(),
            partitions: vec![self.partition],
        }];
        let admin = self.member.client.admin();
        let offsets = admin.stable_group_offsets(&self.member.group, &selection);
        Ok(self.io.wait_running(offsets)??.pop().and_then(|committed| {
            Some(Checkpoint {
                offset: committed.offset?,
                snapshot: committed.metadata,
            })
        }))
    }

    fn commit(
        &mut self,
        _: Option<&Checkpoint>,
        next: &Checkpoint,
        pending: Pending<ProducerRecord>,
    ) -> Result<()> {
        let (member, partition) = (&self.member, self.partition);
        let origin = format!("{}/{partition}", member.topic);
        let letters = pending.dead_letters.into_iter();
        let letters = letters.map(|letter| to_record(letter, &self.dead_letters, &origin));
        let offset = OffsetCommit::new(Arc::clone(&member.topic), partition, next.offset);
        let offset = offset.metadata(&next.snapshot).rewind();
        let committed = self.io.wait(Box::pin(async {
            let mut transaction = self.producer.transaction().await?;
            for record in pending.outputs.into_iter().chain(letters) {
                transaction.send(record).await?;
            }
            let state = member.state.borrow().clone();
            transaction
                .commit_member_offsets(&member.group, &state, [offset])
                .await?;
            transaction.commit().await
        }))?;
        committed.map_err(|error| match error.reason() {
            Some(Reason::ProducerFenced | Reason::MemberFenced | Reason::NotAssigned) => {
                Error::Fenced { partition }
            }
            _ => error.into(),
        })
    }
}

fn to_record(letter: DeadLetter, topic: &Arc<str>, origin: &str) -> ProducerRecord {
    let mut record = ProducerRecord::new(Arc::clone(topic));
    (record.key, record.value, record.headers) = (letter.key, letter.value, letter.headers);
    let mut add = |name: &str, value: String| {
        record
            .headers
            .push((format!("dead-letter.{name}"), Some(value.into())))
    };
    add("kind", letter.kind.as_str().to_owned());
    add("reason", letter.reason);
    add("origin", format!("{origin}/{}", letter.offset));
    add("timestamp", letter.timestamp_ms.to_string());
    if letter.is_truncated {
        add("truncated", "true".to_owned());
    }
    record
}
