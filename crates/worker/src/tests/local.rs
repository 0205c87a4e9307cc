//! Compares the local store with a map, using batches and values of varying size and range
//! deletions.

use std::collections::BTreeMap;
use std::ops::Bound;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::snapshot::FileId;
use crate::state::{Label, LocalStore};

#[test]
fn local_store_matches_a_map() {
    let directory = tempfile::tempdir().unwrap();
    let mut local = LocalStore::open(&directory.path().join("store")).unwrap();
    let (mut rng, mut model) = (SmallRng::seed_from_u64(1), BTreeMap::new());
    for number in 0..80 {
        let first = rng.random_range(0..300_u16);
        let (keys, share, deletions) = (
            first..first + rng.random_range(1..200),
            rng.random(),
            rng.random(),
        );
        let mut batch = BTreeMap::new();
        for key in keys {
            let length = if rng.random_ratio(1, 20) {
                400
            } else {
                rng.random_range(0..20)
            };
            if rng.random_bool(share) {
                batch.insert(
                    key.to_string().into_bytes(),
                    (!rng.random_bool(deletions)).then(|| vec![number as u8; length]),
                );
            }
        }
        let label = Label {
            history: 1,
            newest: FileId { epoch: 1, number },
        };
        local
            .write(label, |put| {
                batch
                    .iter()
                    .try_for_each(|(key, value)| put(key, value.as_deref()))
            })
            .unwrap();
        model.extend(batch);
        model.retain(|_, value| value.is_some());

        let after = first.to_string().into_bytes();
        for (from, limit) in [
            (Bound::Unbounded, usize::MAX),
            (Bound::Excluded(&after[..]), 7),
        ] {
            let mut found = Vec::new();
            let mut keep = |key: &[u8], value: Option<&[u8]>| {
                found.push((key.to_vec(), value.map(<[u8]>::to_vec)));
                Ok(())
            };
            local.scan(from, limit, &mut keep).unwrap();
            let expected = model.range::<[u8], _>((from, Bound::Unbounded)).take(limit);
            assert!(
                found.iter().map(|(key, value)| (key, value)).eq(expected),
                "batch {number}"
            );
        }
        for key in (0..20).map(|_| rng.random_range(0..500).to_string().into_bytes()) {
            assert_eq!(
                local.get(&key, <[u8]>::to_vec).unwrap(),
                model.get(&key).cloned().flatten()
            );
        }
    }
}
