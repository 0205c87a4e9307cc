//! Compares the local store with a map, using batches and values of varying size and range
//! deletions, and opens the files of release 0.1.5.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::snapshot::FileId;
use crate::state::{Label, LocalStore};

/// Local stores that release 0.1.5 wrote with redb 2.6.4: after it closed the file, and while the
/// file was open, as a kill leaves it. Each maps `key 0000` to `value 0`, and so on up to 999.
pub(super) const REDB_2_FILES: [&[u8]; 2] = [
    include_bytes!("../../tests/fixtures/local-redb2-closed.gz"),
    include_bytes!("../../tests/fixtures/local-redb2-killed.gz"),
];

pub(super) fn unpack(fixture: &[u8], path: &Path) {
    let mut file = std::fs::File::create(path).unwrap();
    std::io::copy(&mut flate2::read::GzDecoder::new(fixture), &mut file).unwrap();
}

#[test]
fn a_file_of_redb_2_opens_whole_and_accepts_writes() {
    let label = |number| Label {
        history: 7,
        newest: FileId { epoch: 3, number },
    };
    for fixture in REDB_2_FILES {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("store");
        unpack(fixture, &path);
        let mut local = LocalStore::open(&path).unwrap();
        assert_eq!(local.label(), Some(label(2)));
        let added = local.write(label(3), |put| put(b"key 1000", Some(b"value 1000")));
        added.unwrap();
        drop(local);

        let local = LocalStore::open(&path).unwrap();
        assert_eq!(local.label(), Some(label(3)));
        for number in 0..=1000 {
            let value = local.get(format!("key {number:04}").as_bytes(), <[u8]>::to_vec);
            assert_eq!(value.unwrap(), Some(format!("value {number}").into()));
        }
    }
}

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
