//! Registers and imports versions.

use serde_json::{Value, json};
use timberline_schema::{SchemaId, excerpt};

use super::candidate::check_size;
use super::{Call, Outcome};
use crate::access::Right;
use crate::definition::{Definition, parse_guid};
use crate::error::{Result, fail};
use crate::record::{Key, Record, Registration};
use crate::request::parse_body;
use crate::settings::IMPORT;
use crate::state::Version;

/// Maximum number of other subjects' schemas that are parsed to find an equal one.
const SIMILAR_MAX: usize = 1000;

/// The records to append, and the version.
type Registered = (Vec<Record>, Value);

/// Clients send 0 or -1 for a number that the registry is to choose.
fn requested(json: &Value, name: &str) -> Result<Option<i32>> {
    match json[name].as_i64().map(i32::try_from) {
        Some(Ok(number)) => Ok((number > 0).then_some(number)),
        _ if json[name].is_null() => Ok(None),
        _ => fail!(UNPROCESSABLE, "`{name}` must be a 32-bit integer"),
    }
}

fn after(number: i32) -> Result<i32> {
    match number.checked_add(1) {
        Some(next) => Ok(next),
        None => fail!(NOT_PERMITTED, "No ID or version is left after {number}"),
    }
}

impl Call<'_> {
    pub(super) fn register(&self, subject: &str) -> Result<Outcome> {
        self.access.require(Right::Write(subject))?;
        let mut json = parse_body(self.body)?;
        for name in ["schemaTagsToAdd", "schemaTagsToRemove"] {
            if json[name].as_array().is_some_and(|tags| !tags.is_empty()) {
                fail!(
                    NOT_PERMITTED,
                    "`{name}` is not supported; put the tags into the schema or its metadata"
                );
            }
        }
        // A request may change only the metadata or the rules.
        let has_only_contract = json["schema"].is_null()
            && (json["metadata"].is_object() || json["ruleSet"].is_object());
        if has_only_contract && let Ok((_, latest)) = self.latest(subject, false) {
            let previous = self.schema(latest.id)?;
            for name in ["schemaType", "references", "schema"] {
                json[name] = previous[name].clone();
            }
        }
        let (records, mut response) = self.find_or_add(subject, &json)?;
        // Clients cache this in place of what they sent, and expect the same notation.
        response["schema"] = json["schema"].take();
        if self.request.basic_fields {
            response = json!({"id": response["id"]});
        }
        Ok(Outcome::after(records, &response))
    }

    fn find_or_add(&self, subject: &str, json: &Value) -> Result<Registered> {
        let (id, version) = (requested(json, "id")?, requested(json, "version")?);
        let is_import = self.state.mode(Some(subject)) == IMPORT;
        if let (Some(id), true) = (id, is_import) {
            return self.import(subject, json, id, version);
        }
        let fits = |(number, found): &(i32, Version)| {
            id.is_none_or(|id| id == found.id) && version.is_none_or(|version| version == *number)
        };
        let definition = self.definition(json)?;
        if let Some(found) = self.identical(subject, &definition).filter(fits) {
            return self.unchanged(subject, found);
        }
        let mut candidate = self.candidate(subject, definition)?;
        let known = self.existing(subject, &candidate, false);
        if let Some(found) = known
            .or_else(|| self.equivalent(subject, &candidate, false))
            .filter(fits)
        {
            return self.unchanged(subject, found);
        }
        if let Ok((_, previous)) = self.latest(subject, false) {
            candidate
                .definition
                .inherit_contract(&self.state.schemas[&previous.id].definition);
        }
        if let Some(found) = self.existing(subject, &candidate, false).filter(fits) {
            return self.unchanged(subject, found);
        }
        let writable = self.check_writable(Some(subject));
        if (writable.is_err() || is_import)
            && let Some(found) = self
                .existing_with_other_indexes(subject, &candidate, false)
                .filter(fits)
        {
            return self.unchanged(subject, found);
        }
        writable?;
        // An assigned ID could collide with those that are still to be imported.
        if is_import || id.is_some() || self.state.mode(None) == IMPORT {
            fail!(
                NOT_PERMITTED,
                "A new version needs an ID in the mode IMPORT, and cannot have one in other modes"
            );
        }
        let number = self.next_version(subject)?;
        if version.is_some_and(|version| version != number) {
            fail!(INVALID_SCHEMA, "The subject's next version is {number}");
        }
        self.check_storable(&candidate.definition)?;
        let problems = self.problems(subject, &candidate, None);
        if !problems.is_empty() {
            fail!(
                INCOMPATIBLE,
                "The schema is incompatible with an earlier schema of subject '{}'. {}",
                excerpt(subject),
                problems.join("; ")
            );
        }
        let own = self
            .with_schema_of(subject, &candidate, true)
            .into_iter()
            .map(|(_, version)| version.id);
        let equal = own
            .chain(
                self.state
                    .similar_to(&candidate.definition)
                    .take(SIMILAR_MAX),
            )
            .find(|id| {
                candidate
                    .definition
                    .has_contract_of(&self.state.schemas[id].definition)
                    && self.has_schema_of(*id, &candidate)
            });
        let registration = match equal {
            Some(id) => self.registration_of(id, false),
            None => Registration {
                id: after(self.state.highest_id)?,
                guid: self.unused_guid(&candidate.definition),
                has_foreign_maps: false,
                definition: candidate.definition,
                is_deleted: false,
            },
        };
        self.add(subject, number, &registration)
    }

    /// A GUID does not cover the format, and one text can be both Avro and JSON Schema.
    fn unused_guid(&self, definition: &Definition) -> Option<u128> {
        // Nor does it cover the content of references, which may differ from a deleted schema's.
        let highest = self.state.highest_id.unsigned_abs();
        let may_be_reused =
            !definition.references.is_empty() && self.state.schemas.len() < highest as usize;
        let salt = if may_be_reused {
            u128::from(highest) << 64
        } else {
            0
        };
        (definition.guid() ^ salt..=u128::MAX)
            .find(|guid| self.state.ids(SchemaId::Guid(*guid)).is_empty())
    }

    fn check_storable(&self, definition: &Definition) -> Result<()> {
        if let Some(deleted) = definition
            .references
            .iter()
            .find(|one| !self.state.is_live(&one.subject, one.version))
        {
            fail!(
                INVALID_SCHEMA,
                "Invalid schema: the referenced version {} of subject '{}' is deleted",
                deleted.version,
                excerpt(&deleted.subject)
            );
        }
        // The stored text is not the one that was parsed.
        check_size(definition)?;
        self.state.parse(definition).map(drop)
    }

    /// Keeps the text as it is, even if it cannot be parsed here, because its source has served it.
    fn import(
        &self,
        subject: &str,
        json: &Value,
        id: i32,
        version: Option<i32>,
    ) -> Result<Registered> {
        self.access.require(Right::Administer)?;
        let (definition, is_deleted) = (Definition::from_json(json)?, json["deleted"] == true);
        check_size(&definition)?;
        // A deleted version may have outlived its references.
        if !is_deleted {
            self.state.require_references(&definition, self.access)?;
        }
        let is_equal = |known: &Definition| {
            let identity = || {
                self.state
                    .parse(&definition)
                    .map(|parsed| definition.identity(&parsed, false))
            };
            *known == definition
                || known.has_contract_of(&definition)
                    && identity()
                        .is_ok_and(|identity| Some(identity) == self.state.identity(id, false))
        };
        let registration = match self.state.schemas.get(&id) {
            Some(known) if is_equal(&known.definition) => self.registration_of(id, is_deleted),
            Some(_) => fail!(
                NOT_PERMITTED,
                "The ID {id} already belongs to another schema"
            ),
            None => Registration {
                id,
                guid: json["guid"].as_str().and_then(parse_guid),
                has_foreign_maps: definition.has_maps(),
                definition,
                is_deleted,
            },
        };
        let with_id = || {
            Some(
                self.state
                    .versions(subject, false)
                    .rfind(|(_, version)| version.id == id)?
                    .0,
            )
        };
        let number = version
            .or_else(with_id)
            .map_or_else(|| self.next_version(subject), Ok)?;
        match self.state.version(subject, number) {
            Some(found) if found.id != id => fail!(
                NOT_PERMITTED,
                "Version {number} of subject '{}' already has the ID {}",
                excerpt(subject),
                found.id
            ),
            Some(found) if found.is_deleted == is_deleted => {
                self.unchanged(subject, (number, found))
            }
            _ => self.add(subject, number, &registration),
        }
    }

    fn next_version(&self, subject: &str) -> Result<i32> {
        let latest = self.latest(subject, true).map_or(0, |(number, _)| number);
        after(latest.max(self.state.highest_referenced(subject)))
    }

    pub(super) fn registration_of(&self, id: i32, is_deleted: bool) -> Registration {
        let stored = &self.state.schemas[&id];
        Registration {
            id,
            guid: Some(stored.guid),
            has_foreign_maps: stored.has_foreign_maps,
            definition: stored.definition.clone(),
            is_deleted,
        }
    }

    fn unchanged(&self, subject: &str, found: (i32, Version)) -> Result<Registered> {
        Ok((Vec::new(), self.describe(subject, found)?))
    }

    fn add(&self, subject: &str, number: i32, new: &Registration) -> Result<Registered> {
        self.check_addable(subject)?;
        let mut version = new.encode(subject, number);
        let records = self.state.records(
            &Key::Schema(subject.to_owned(), number),
            Some(version.clone()),
        );
        version["guid"] = SchemaId::Guid(new.guid.unwrap_or_else(|| new.definition.guid()))
            .to_string()
            .into();
        Ok((records, version))
    }
}
