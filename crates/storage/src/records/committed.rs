//! Filters aborted transactions for `read_committed` consumers.

use std::collections::BTreeSet;

use bytes::Bytes;
use timberline_record::BatchHeader;

use crate::records::aborted::AbortedTransaction;

/// Removes each aborted transaction's batches, from its first offset to the producer's next marker.
/// Markers are retained.
pub fn remove_aborted(mut aborted: Vec<AbortedTransaction>, batches: &mut Vec<Bytes>) {
    aborted.sort_by_key(|one| std::cmp::Reverse(one.first));
    let mut producers = BTreeSet::new();
    batches.retain(|batch| {
        let Ok(header) = BatchHeader::decode(batch) else {
            return true;
        };
        while let Some(next) = aborted.pop_if(|one| one.first <= header.last_offset()) {
            producers.insert(next.producer_id);
        }
        if header.is_control() {
            producers.remove(&header.producer_id);
            return true;
        }
        !(header.is_transactional() && producers.contains(&header.producer_id))
    });
}

#[cfg(test)]
mod tests {
    use timberline_record::{BatchBuilder, BatchOptions, ProducerStamp};

    use super::*;

    fn batch(offset: i64, producer: i64, transactional: bool, control: bool) -> Bytes {
        let mut builder = BatchBuilder::with_options(BatchOptions {
            transactional,
            control,
            ..BatchOptions::default()
        });
        builder.append(1, None, Some(b"x"), &[]).unwrap();
        let stamp = ProducerStamp {
            id: producer,
            epoch: 0,
            base_sequence: 0,
        };
        let batch = builder.build(Some(stamp)).unwrap();
        let header = batch.stamped_header(offset, 1);
        [&header[..], &batch.body()].concat().into()
    }

    #[test]
    fn only_records_of_aborted_transactions_are_removed() {
        let mut batches = vec![
            batch(0, 1, true, false),
            batch(1, 2, true, false),
            batch(2, 1, true, true),
            batch(3, 1, true, false),
            batch(4, 1, false, false),
            batch(5, 1, true, true),
            batch(6, 1, true, false),
            batch(7, 2, true, true),
        ];
        let aborted =
            [(1, 3), (2, 1)].map(|(producer_id, first)| AbortedTransaction { producer_id, first });
        remove_aborted(aborted.to_vec(), &mut batches);
        let left = batches
            .iter()
            .map(|batch| BatchHeader::decode(batch).unwrap().base_offset);
        assert_eq!(left.collect::<Vec<_>>(), [0, 2, 4, 5, 6, 7]);
    }
}
