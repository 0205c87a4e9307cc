//! The encoding of producer state in footers, snapshots and checkpoints.
//!
//! State without transactions remains readable by versions that predate them. The enclosing
//! structure raises its format version if [`has_transactions`] is true.

use std::sync::Arc;

use super::{BATCHES_TRACKED, BatchMetadata, LastMarker, Producer, Producers, Transactions};
use crate::format::codec::{Malformed, Put, Reader};

/// Flag in the producer count: the last abort offset follows, and producers may have transaction
/// state.
const TRANSACTIONS: u32 = 1 << 31;
/// Flag in the epoch field: the epoch did not start at sequence 0. Older versions read only the low
/// 16 bits.
const NONZERO_START: u32 = 1 << 16;
/// Flag in the epoch field: transaction state follows the producer's batches.
const IN_TRANSACTIONS: u32 = 1 << 17;

/// Whether encoded producer state includes transactions.
pub(crate) fn has_transactions(encoded: &[u8]) -> bool {
    let first = encoded.first_chunk::<4>();
    first.is_some_and(|bytes| u32::from_le_bytes(*bytes) & TRANSACTIONS != 0)
}

/// Returns each producer's ID and place in encoded state, in order of ID. Stops at malformed bytes.
pub(super) fn spans(encoded: &[u8]) -> impl Iterator<Item = (i64, std::ops::Range<usize>)> {
    let mut at = if has_transactions(encoded) { 12 } else { 4 };
    std::iter::from_fn(move || {
        let mut reader = Reader::new(encoded.get(at..)?);
        let (id, epoch, batches) = (
            reader.i64().ok()?,
            reader.u32().ok()?,
            reader.count(32).ok()?,
        );
        // Transaction state is as long as a batch.
        reader
            .raw(32 * (batches + usize::from(epoch & IN_TRANSACTIONS != 0)))
            .ok()?;
        let end = encoded.len() - reader.rest().len();
        Some((id, std::mem::replace(&mut at, end)..end))
    })
}

impl Producers {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let mut all = self.map.values();
        let known = self.last_abort.is_some() || all.any(|one| one.transactions.is_some());
        let flag = if known { TRANSACTIONS } else { 0 };
        out.u32(self.map.len() as u32 | flag);
        if known {
            out.i64(self.last_abort.unwrap_or(-1));
        }
        for (id, producer) in &self.map {
            out.i64(*id);
            let start_flag = if producer.started_at_zero {
                0
            } else {
                NONZERO_START
            };
            let transactions = producer.transactions.as_deref();
            let follows = transactions.map_or(0, |_| IN_TRANSACTIONS);
            out.u32(u32::from(producer.epoch as u16) | start_flag | follows);
            out.u32(producer.batches.len() as u32);
            for mark in &producer.batches {
                out.u32(mark.first_sequence as u32);
                out.u32(mark.last_sequence as u32);
                out.i64(mark.base_offset);
                out.u64(mark.index);
                out.i64(mark.time_ms);
            }
            if let Some(known) = transactions {
                out.i64(known.open.unwrap_or(-1));
                out.u32(known.ended.number as u32);
                out.u64(known.ended.index);
                out.i64(known.ended.time_ms);
                out.u32(known.next_sequence as u32);
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Producers, Malformed> {
        let mut producers = Producers::default();
        let known = has_transactions(reader.rest());
        let count = reader.u32()? & !TRANSACTIONS;
        if known {
            producers.last_abort = Some(reader.i64()?).filter(|offset| *offset >= 0);
        }
        if (count as usize).saturating_mul(16) > reader.rest().len() {
            return Err(Malformed("producer count exceeds the remaining bytes"));
        }
        for _ in 0..count {
            let id = reader.i64()?;
            let epoch = reader.u32()?;
            let count = reader.count(32)?;
            if count > BATCHES_TRACKED {
                return Err(Malformed("too many batches for one producer"));
            }
            let mut marks = Vec::with_capacity(count);
            for _ in 0..count {
                marks.push(BatchMetadata {
                    first_sequence: reader.u32()? as i32,
                    last_sequence: reader.u32()? as i32,
                    base_offset: reader.i64()?,
                    index: reader.u64()?,
                    time_ms: reader.i64()?,
                });
            }
            let transactions = match epoch & IN_TRANSACTIONS {
                0 => None,
                _ => Some(Box::new(Transactions {
                    open: Some(reader.i64()?).filter(|offset| *offset >= 0),
                    ended: LastMarker {
                        number: reader.u32()? as i32,
                        index: reader.u64()?,
                        time_ms: reader.i64()?,
                    },
                    next_sequence: reader.u32()? as i32,
                })),
            };
            let producer = Producer {
                epoch: epoch as u16 as i16,
                started_at_zero: epoch & NONZERO_START == 0,
                batches: marks,
                transactions,
            };
            let standing = producer.sort_key();
            producers.map.insert(id, Arc::new(producer));
            producers.reindex(id, standing, standing);
        }
        Ok(producers)
    }
}
