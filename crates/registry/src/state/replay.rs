//! Applies the topic's records. Except for conflicting IDs, compaction must not change the result.

use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::{Contested, ENTRY_BYTES, STORED_BYTES_MAX, State};
use crate::record::{Key, Record, Registration, decode_config, decode_mode, number};
use crate::settings::unsupported_setting;

/// Replay ignores the records beyond this size, which only another writer can cause.
const REPLAYED_BYTES_MAX: usize = 2 * STORED_BYTES_MAX;
/// Maximum number of unsupported records that are remembered.
const UNSUPPORTED_MAX: usize = 1000;

impl State {
    /// Applies the topic's next record.
    pub fn apply(&mut self, offset: i64, key: &[u8], value: Option<&[u8]>) {
        self.replay_or_report(offset, key, value);
        while let Some(freed) = self.freed.pop() {
            let mut waiting = Vec::from_iter(
                self.contested
                    .values()
                    .filter(|one| one.id == freed)
                    .cloned(),
            );
            waiting.sort_by_key(|one| one.offset);
            for mut one in waiting {
                if let (true, Some(value)) = (one.is_deleted, &mut one.record.value)
                    && let Ok(Value::Object(mut json)) = serde_json::from_slice(value)
                {
                    json.insert("deleted".to_owned(), true.into());
                    *value = Value::Object(json).to_string().into_bytes();
                }
                self.replay_or_report(one.offset, &one.record.key, one.record.value.as_deref());
            }
        }
    }

    fn replay_or_report(&mut self, offset: i64, key: &[u8], value: Option<&[u8]>) {
        self.unsupported.remove(&xxh3_64(key));
        if let (Err(problem), Some(_)) = (self.replay(offset, key, value), value) {
            // The records beyond the limit share an entry that no tombstone removes.
            let entry = if self.unsupported.len() < UNSUPPORTED_MAX {
                xxh3_64(key)
            } else {
                0
            };
            self.unsupported.insert(entry, (offset, problem));
        }
    }

    fn replay(&mut self, offset: i64, spelling: &[u8], value: Option<&[u8]>) -> Result<(), String> {
        let key = Key::decode(spelling)?;
        let was_cleared = self.cleared.remove(&key);
        if let Some(Contested { record: old, .. }) = self.contested.remove(&key) {
            self.entry_bytes -=
                ENTRY_BYTES + old.key.len() + old.value.map_or(0, |value| value.len());
        }
        let Some(value) =
            value.filter(|value| !value.is_empty() && *value != b"null" && key != Key::Noop)
        else {
            let existed = self.remove(&key) || was_cleared;
            let mut others = self.spellings.remove(&key).unwrap_or_default();
            others.remove(spelling);
            if !others.is_empty() || existed && key.encode() != spelling {
                self.cleared.insert(key.clone());
            }
            if !others.is_empty() {
                self.spellings.insert(key, others);
            }
            return Ok(());
        };
        // Compaction lets even a malformed value replace the earlier one.
        let json: Value = serde_json::from_slice(value)
            .map_err(|_| "the value is not JSON")
            .inspect_err(|_| _ = self.remove(&key))?;
        // Even an unsupported schema has used its ID.
        self.highest_id = self.highest_id.max(number(&json, "id").unwrap_or(0));
        if self.stored_bytes() > REPLAYED_BYTES_MAX {
            return Err("the registry is full".to_owned());
        }
        if matches!(key, Key::Schema(..) | Key::Config(_) | Key::Mode(_))
            && key.encode() != spelling
        {
            self.spellings
                .entry(key.clone())
                .or_default()
                .insert(spelling.to_vec());
        }
        match key {
            Key::Schema(ref subject, version) => {
                let registration =
                    Registration::decode(&json).inspect_err(|_| _ = self.remove(&key))?;
                let previous = self.version(subject, version);
                let id = registration.id;
                let differs = self.schemas.get(&id).is_some_and(|known| {
                    !known.definition.has_text_of(&registration.definition)
                        || !known.definition.has_contract_of(&registration.definition)
                });
                if !self.add_version(subject.clone(), version, registration) {
                    let record = Record {
                        key: spelling.to_vec(),
                        value: Some(value.to_vec()),
                    };
                    self.entry_bytes += ENTRY_BYTES + spelling.len() + value.len();
                    self.contested.insert(
                        key,
                        Contested {
                            id,
                            offset,
                            record,
                            is_deleted: false,
                        },
                    );
                    return Err(format!("the ID {id} already belongs to another schema"));
                }
                if let Some(lost) = previous.filter(|old| !self.schemas.contains_key(&old.id)) {
                    return Err(format!(
                        "it replaces the only version with the ID {}",
                        lost.id
                    ));
                }
                if differs {
                    return Err(format!(
                        "an earlier record has another schema, metadata or rules for the ID {id}"
                    ));
                }
            }
            Key::Config(scope) => {
                let config = decode_config(&json)?;
                let unsupported = unsupported_setting(&config);
                self.configs.insert(scope, config);
                unsupported.map_or(Ok(()), |name| {
                    Err(format!("the setting `{name}` is not supported"))
                })?;
            }
            Key::Mode(scope) => {
                if scope.is_none() {
                    self.highest_before_import = number(&json, "usedId").unwrap_or(0);
                    self.kept_before_import = json["keptId"]
                        .as_i64()
                        .map_or(self.highest_before_import, |id| id as i32);
                }
                self.modes.insert(scope, decode_mode(&json)?);
            }
            Key::DeleteSubject(subject) => {
                let last = number(&json, "version")?;
                let versions = self
                    .subjects
                    .get_mut(&subject)
                    .into_iter()
                    .flat_map(|versions| versions.range_mut(..=last));
                versions.for_each(|(_, version)| version.is_deleted = true);
                for (key, Contested { is_deleted, .. }) in &mut self.contested {
                    *is_deleted |= matches!(key, Key::Schema(name, number) if *name == subject && *number <= last);
                }
            }
            Key::ClearSubject(scope) => {
                let subjects = self
                    .subjects
                    .keys()
                    .filter(|name| scope.as_ref().is_none_or(|only| only == *name));
                let all = subjects.flat_map(|name| {
                    self.versions(name, true)
                        .filter(|(_, version)| version.is_deleted)
                        .map(|(number, _)| (name.clone(), number))
                });
                for (subject, number) in Vec::from_iter(all) {
                    self.remove_version(&subject, number);
                    self.cleared.insert(Key::Schema(subject, number));
                }
            }
            Key::HighestId => {
                self.reserved_id = number(&json, "id")?;
                self.reserved_at = Some(offset);
            }
            Key::Noop => {}
        }
        Ok(())
    }
}
