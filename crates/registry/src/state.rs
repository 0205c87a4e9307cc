//! The subjects, schemas and settings that the registry's topic describes.
//!
//! **Invariants.** Each version's ID is in `schemas`. Replay parses no schema, because after
//! compaction a schema can precede one that it references.

mod fingerprints;
mod replay;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Arc, OnceLock};

use lru::LruCache;
use parking_lot::Mutex;
use serde_json::{Value, json};
use timberline_schema::{Schema, SchemaId};

pub(crate) use self::fingerprints::Equality;
use crate::definition::Definition;
use crate::record::{Key, Record, Registration};
use crate::settings::{Config, IMPORT, READ_ONLY_OVERRIDE, READ_WRITE};

/// No more is added to a registry of this size.
pub(crate) const STORED_BYTES_MAX: usize = 256 << 20;
/// What a version or a setting costs besides its text.
const ENTRY_BYTES: usize = 1024;
/// Maximum number of cleared keys that one batch deletes.
const DELETED_MAX: usize = 100;

/// The registry's content.
#[derive(Default)]
pub struct State {
    /// No subject is empty.
    pub(crate) subjects: BTreeMap<String, BTreeMap<i32, Version>>,
    pub(crate) schemas: HashMap<i32, Stored>,
    pub(crate) configs: HashMap<Option<String>, Config>,
    pub(crate) modes: HashMap<Option<String>, &'static str>,
    pub(crate) highest_id: i32,
    /// The highest ID that survives any deletion and compaction.
    reserved_id: i32,
    /// The offset of the record that reserved it.
    reserved_at: Option<i64>,
    /// The highest ID when the global mode became `IMPORT`.
    pub(crate) highest_before_import: i32,
    /// The highest ID that had a schema then.
    pub(crate) kept_before_import: i32,
    /// Removed keys that could return after compaction: `CLEAR_SUBJECT` has left them without a
    /// tombstone, or theirs has only one of the spellings.
    cleared: HashSet<Key>,
    pub(crate) compiled: Mutex<Compiled>,
    fingerprints: Mutex<fingerprints::Fingerprints>,
    /// The subject and version of each reference, and the ID that has it.
    referenced: BTreeSet<(String, i32, i32)>,
    by_guid: BTreeSet<(u128, i32)>,
    by_words: BTreeSet<(u64, i32)>,
    /// Other registries' spellings of keys. Compaction compares bytes, so each needs a tombstone.
    spellings: HashMap<Key, BTreeSet<Vec<u8>>>,
    /// The offset and problem of records, by a hash of the key.
    unsupported: HashMap<u64, (i64, String)>,
    /// The versions whose ID another schema has. They are applied once the ID is free, as they would
    /// be after compaction.
    contested: HashMap<Key, Contested>,
    /// IDs that were removed since `contested` was last examined.
    freed: Vec<i32>,
    entry_bytes: usize,
}

#[derive(Clone)]
struct Contested {
    id: i32,
    offset: i64,
    record: Record,
    /// Whether its subject was deleted later.
    is_deleted: bool,
}

#[derive(Clone, Copy)]
pub(crate) struct Version {
    pub(crate) id: i32,
    pub(crate) is_deleted: bool,
}

pub(crate) struct Stored {
    pub(crate) definition: Definition,
    pub(crate) guid: u128,
    /// See [`Registration::has_foreign_maps`].
    pub(crate) has_foreign_maps: bool,
    /// The subjects and versions that have this schema.
    pub(crate) uses: BTreeSet<(String, i32)>,
    /// Without and with normalization.
    pub(crate) identities: [OnceLock<u128>; 2],
    pub(crate) java_identity: OnceLock<Option<u128>>,
}

/// The recently used parsed schemas.
pub(crate) struct Compiled {
    pub(crate) schemas: LruCache<i32, Arc<Schema>>,
    pub(crate) bytes: usize,
}

impl Default for Compiled {
    fn default() -> Compiled {
        Compiled {
            schemas: LruCache::unbounded(),
            bytes: 0,
        }
    }
}

/// Figures for status reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Subjects with a version that is not deleted.
    pub subjects: usize,
    /// Distinct IDs.
    pub schemas: usize,
    /// The approximate size.
    pub stored_bytes: usize,
    /// Records that could not be applied in full, and that no later record has replaced.
    pub unsupported_records: usize,
    /// The offset and problem of the first of them, or else a schema that has lost a reference.
    pub first_unsupported: Option<String>,
}

impl State {
    /// Returns whether the key had a value.
    fn remove(&mut self, key: &Key) -> bool {
        match key {
            Key::Schema(subject, number) => self
                .version(subject, *number)
                .inspect(|_| self.remove_version(subject, *number))
                .is_some(),
            Key::Config(scope) => self.configs.remove(scope).is_some(),
            Key::Mode(scope) => self.modes.remove(scope).is_some(),
            _ => false,
        }
    }

    /// The subject's highest version that a schema references. It may no longer exist.
    pub(crate) fn highest_referenced(&self, subject: &str) -> i32 {
        let bound = |number| (subject.to_owned(), number, number);
        self.referenced
            .range(bound(0)..=bound(i32::MAX))
            .next_back()
            .map_or(0, |(_, version, _)| *version)
    }

    /// Returns false if the ID belongs to another schema.
    fn add_version(&mut self, subject: String, number: i32, new: Registration) -> bool {
        let Registration {
            id,
            guid,
            has_foreign_maps,
            definition,
            is_deleted,
        } = new;
        let is_known = self
            .schemas
            .get(&id)
            .is_some_and(|known| known.definition == definition);
        let existing = self
            .subjects
            .get_mut(&subject)
            .and_then(|versions| versions.get_mut(&number));
        if let Some(version) = existing.filter(|version| version.id == id && is_known) {
            version.is_deleted = is_deleted;
            return true;
        }
        self.remove_version(&subject, number);
        if self
            .schemas
            .get(&id)
            .is_some_and(|known| !known.definition.has_text_of(&definition))
        {
            return false;
        }
        let stored = self.schemas.entry(id).or_insert_with(|| {
            let guid = guid.unwrap_or_else(|| definition.guid());
            self.by_guid.insert((guid, id));
            self.referenced.extend(
                definition
                    .references
                    .iter()
                    .map(|one| (one.subject.clone(), one.version, id)),
            );
            self.by_words.insert((definition.word_hash(), id));
            self.entry_bytes += definition.bytes();
            Stored {
                definition,
                guid,
                has_foreign_maps,
                uses: BTreeSet::new(),
                identities: Default::default(),
                java_identity: OnceLock::new(),
            }
        });
        stored.uses.insert((subject.clone(), number));
        if self
            .versions(&subject, true)
            .next_back()
            .is_some_and(|(last, _)| number < last)
        {
            self.fingerprints.get_mut().remove(&subject);
        }
        self.entry_bytes += ENTRY_BYTES + 2 * subject.len();
        self.subjects
            .entry(subject)
            .or_default()
            .insert(number, Version { id, is_deleted });
        true
    }

    fn remove_version(&mut self, subject: &str, number: i32) {
        let Some(versions) = self.subjects.get_mut(subject) else {
            return;
        };
        let Some(Version { id, .. }) = versions.remove(&number) else {
            return;
        };
        if versions.is_empty() {
            self.subjects.remove(subject);
        }
        self.entry_bytes -= ENTRY_BYTES + 2 * subject.len();
        self.fingerprints.get_mut().remove(subject);
        // Parsed schemas include their references.
        *self.compiled.get_mut() = Compiled::default();
        let Some(stored) = self.schemas.get_mut(&id) else {
            return;
        };
        stored.uses.remove(&(subject.to_owned(), number));
        if stored.uses.is_empty() {
            self.by_guid.remove(&(stored.guid, id));
            for one in &stored.definition.references {
                self.referenced
                    .remove(&(one.subject.clone(), one.version, id));
            }
            self.by_words.remove(&(stored.definition.word_hash(), id));
            self.entry_bytes -= stored.definition.bytes();
            self.schemas.remove(&id);
            self.freed.push(id);
        }
    }

    /// The records that give a key this value, under all its spellings.
    pub(crate) fn records(&self, key: &Key, value: Option<Value>) -> Vec<Record> {
        let others = self.spellings.get(key).into_iter().flatten().cloned();
        let value = value.map(|value| value.to_string().into_bytes());
        let mut keys = Vec::from_iter(others);
        keys.push(key.encode());
        keys.into_iter()
            .map(|key| Record {
                key,
                value: value.clone(),
            })
            .collect()
    }

    /// Reserves IDs that records may have, although their schemas are gone. An unfinished import
    /// must not count them as its own.
    pub(crate) fn retire(&self, id: i32) -> Vec<Record> {
        let mut records = self.reserve(id);
        if self.mode(None) == IMPORT {
            let mode = json!({"mode": IMPORT, "usedId": id.max(self.highest_before_import), "keptId": self.kept_before_import});
            records.extend(self.records(&Key::Mode(None), Some(mode)));
        }
        records
    }

    /// The record that keeps the IDs up to this one, and all assigned ones, from being assigned.
    pub(crate) fn reserve(&self, id: i32) -> Vec<Record> {
        self.records(
            &Key::HighestId,
            Some(json!({"id": id.max(self.highest_id)})),
        )
    }

    /// What the owner must append so that no ID is assigned twice: another registry may have deleted
    /// the highest one or cleared versions, and up to `lost` may be missing from the log.
    pub fn reservation(&self, lost: i32) -> Vec<Record> {
        let is_kept =
            self.highest_id <= self.reserved_id || self.schemas.contains_key(&self.highest_id);
        let cleared = self.cleared.iter().take(DELETED_MAX);
        let mut records = Vec::from_iter(cleared.flat_map(|key| self.records(key, None)));
        if !is_kept || lost > 0 {
            records.extend(self.retire(self.highest_id.saturating_add(lost)));
        }

        records
    }

    /// The highest ID that was assigned or reserved.
    pub fn highest_id(&self) -> i32 {
        self.highest_id
    }

    /// The offset of the last record that reserved IDs.
    pub fn reserved_at(&self) -> Option<i64> {
        self.reserved_at
    }

    /// Why the cluster must not become the owner. Only the operator can choose between two schemas
    /// with one ID, so that problem cannot be ignored.
    pub fn promotion_problem(&self, is_forced: bool) -> Option<String> {
        if let Some(Contested { id, offset, .. }) =
            self.contested.values().min_by_key(|one| one.offset)
        {
            return Some(format!(
                "the record at offset {offset} gives the ID {id} to a second schema; write a tombstone for the wrong one"
            ));
        }
        if is_forced {
            return None;
        }
        let unsupported = self
            .summary()
            .first_unsupported
            .map(|first| format!("the topic has an unsupported record at {first}"));
        let problem = unsupported.or_else(|| self.first_unusable())?;
        Some(format!("{problem}; a forced promotion ignores that"))
    }

    pub(crate) fn stored_bytes(&self) -> usize {
        self.entry_bytes + ENTRY_BYTES * (self.configs.len() + self.modes.len())
    }

    /// Only another writer of the topic can remove a version that a live one references.
    fn first_lost_reference(&self) -> Option<String> {
        let is_used = |stored: &Stored| {
            stored
                .uses
                .iter()
                .any(|(subject, number)| self.is_live(subject, *number))
        };
        let (_, _, id) = self.referenced.iter().find(|(subject, number, id)| {
            *number > 0
                && self.version(subject, *number).is_none()
                && self.schemas.get(id).is_some_and(is_used)
        })?;
        Some(format!(
            "schema {id}: a version that it references is missing"
        ))
    }

    /// Examines every subject.
    pub fn summary(&self) -> Summary {
        let is_live = |versions: &&BTreeMap<i32, Version>| {
            versions.values().any(|version| !version.is_deleted)
        };
        Summary {
            subjects: self.subjects.values().filter(is_live).count(),
            schemas: self.schemas.len(),
            stored_bytes: self.stored_bytes(),
            unsupported_records: self.unsupported.len(),
            first_unsupported: self
                .unsupported
                .values()
                .min()
                .map(|(offset, problem)| format!("offset {offset}: {problem}"))
                .or_else(|| self.first_lost_reference()),
        }
    }

    /// A subject's versions, oldest first.
    pub(crate) fn versions(
        &self,
        subject: &str,
        with_deleted: bool,
    ) -> impl DoubleEndedIterator<Item = (i32, Version)> + use<'_> {
        let all = self.subjects.get(subject).into_iter().flatten();
        all.map(|(number, version)| (*number, *version))
            .filter(move |(_, version)| with_deleted || !version.is_deleted)
    }

    pub(crate) fn version(&self, subject: &str, number: i32) -> Option<Version> {
        self.subjects.get(subject)?.get(&number).copied()
    }

    pub(crate) fn is_live(&self, subject: &str, number: i32) -> bool {
        self.version(subject, number)
            .is_some_and(|version| !version.is_deleted)
    }

    /// The existing IDs that a record may mean. Duplicates of a schema share its GUID.
    pub fn ids(&self, id: SchemaId) -> Vec<i32> {
        match id {
            SchemaId::Id(id) => Vec::from_iter(self.schemas.contains_key(&id).then_some(id)),
            SchemaId::Guid(guid) => self
                .by_guid
                .range((guid, 0)..=(guid, i32::MAX))
                .map(|(_, id)| *id)
                .collect(),
        }
    }

    /// The IDs that may have an equal schema, lowest first.
    pub(crate) fn similar_to(
        &self,
        definition: &Definition,
    ) -> impl Iterator<Item = i32> + use<'_> {
        let words = definition.word_hash();
        self.by_words
            .range((words, 0)..=(words, i32::MAX))
            .map(|(_, id)| *id)
    }

    /// Whether a version of the subject that is not deleted has this ID.
    pub fn is_registered(&self, id: i32, subject: &str) -> bool {
        !self.versions_with(subject, [id], false).is_empty()
    }

    /// The subject's setting, or else the global one.
    pub(crate) fn setting(&self, subject: &str, name: &str) -> Option<&Value> {
        [Some(subject.to_owned()), None]
            .iter()
            .find_map(|scope| self.configs.get(scope)?.get(name))
    }

    pub(crate) fn mode(&self, subject: Option<&str>) -> &'static str {
        let global = self.modes.get(&None).copied().unwrap_or(READ_WRITE);
        let own = self.modes.get(&subject.map(str::to_owned)).copied();
        own.filter(|_| global != READ_ONLY_OVERRIDE)
            .unwrap_or(global)
    }
}
