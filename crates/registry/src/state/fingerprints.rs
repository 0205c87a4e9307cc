//! Finds a subject's versions by a hash of their schemas, without visiting the others.

use std::collections::HashMap;
use std::ops::Bound;

use super::{State, Version};

/// What makes two schemas equal.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Equality {
    /// See [`State::identity`].
    Own { is_normalized: bool },
    /// See [`State::java_identity`].
    Java,
}

/// Built on use, because replay parses no schema. Valid as long as versions are only appended.
pub(super) type Fingerprints = HashMap<String, HashMap<Equality, Index>>;

#[derive(Default)]
pub(super) struct Index {
    /// The last version that has been examined.
    last: Option<i32>,
    by_hash: HashMap<u128, Vec<i32>>,
    /// Versions that cannot be parsed. They may lack a reference that is added later.
    unparsed: Vec<i32>,
}

impl State {
    /// The subject's versions with this hash, oldest first.
    pub(crate) fn equal_versions(
        &self,
        subject: &str,
        (equality, hash): (Equality, u128),
        with_deleted: bool,
    ) -> Vec<(i32, Version)> {
        let Some(versions) = self.subjects.get(subject) else {
            return Vec::new();
        };
        let mut all = self.fingerprints.lock();
        let index = all
            .entry(subject.to_owned())
            .or_default()
            .entry(equality)
            .or_default();
        let new = versions.range((
            index.last.map_or(Bound::Unbounded, Bound::Excluded),
            Bound::Unbounded,
        ));
        for number in std::mem::take(&mut index.unparsed)
            .into_iter()
            .chain(new.map(|(number, _)| *number))
        {
            let id = versions[&number].id;
            let hash = match equality {
                Equality::Own { is_normalized } => self.identity(id, is_normalized),
                Equality::Java => self.java_identity_of(id),
            };
            match hash {
                Some(hash) => index.by_hash.entry(hash).or_default().push(number),
                None if self.identity(id, false).is_none() => index.unparsed.push(number),
                None => {}
            }
            index.last = index.last.max(Some(number));
        }
        self.in_order(
            subject,
            index.by_hash.get(&hash).into_iter().flatten().copied(),
            with_deleted,
        )
    }

    /// The subject's versions that have one of these IDs, oldest first.
    pub(crate) fn versions_with(
        &self,
        subject: &str,
        ids: impl IntoIterator<Item = i32>,
        with_deleted: bool,
    ) -> Vec<(i32, Version)> {
        let bound = |number| (subject.to_owned(), number);
        let stored = ids.into_iter().filter_map(|id| self.schemas.get(&id));
        let uses = stored.flat_map(|stored| stored.uses.range(bound(i32::MIN)..=bound(i32::MAX)));
        self.in_order(subject, uses.map(|(_, number)| *number), with_deleted)
    }

    fn in_order(
        &self,
        subject: &str,
        numbers: impl Iterator<Item = i32>,
        with_deleted: bool,
    ) -> Vec<(i32, Version)> {
        let versions = numbers.filter_map(|number| Some((number, self.version(subject, number)?)));
        let mut found =
            Vec::from_iter(versions.filter(|(_, version)| with_deleted || !version.is_deleted));
        found.sort_unstable_by_key(|(number, _)| *number);
        found
    }
}
