//! Parses stored schemas with their references, when they are first needed.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;
use timberline_schema::{Format, Reference, References, Schema, SchemaId, excerpt, java_identity};
use xxhash_rust::xxh3::xxh3_128;

use crate::access::{Access, Right};
use crate::definition::Definition;
use crate::error::{Error, Result, fail};
use crate::state::{State, Stored};

const CACHE_BYTES_MAX: usize = 64 << 20;

fn is_printed_here(stored: &Stored, parsed: &Schema) -> bool {
    !stored.has_foreign_maps && stored.definition.text == parsed.text()
}

impl State {
    /// `check` gets each subject before it is looked up.
    fn references(
        &self,
        of: &Definition,
        check: impl Fn(&str) -> Result<()>,
    ) -> Result<References<&str>> {
        let mut references = References::of(of.format, &of.references)?;
        while let Some(Reference {
            subject, version, ..
        }) = references.wanted()
        {
            check(subject)?;
            let target = self
                .version(subject, *version)
                .map(|version| &self.schemas[&version.id].definition);
            let Some(target) = target.filter(|target| target.format == of.format) else {
                fail!(
                    INVALID_SCHEMA,
                    "Invalid schema: the referenced version {version} of subject '{}' does not exist or has another type",
                    excerpt(subject)
                );
            };
            references.provide(target.text.as_str(), &target.references)?;
        }
        Ok(references)
    }

    pub(crate) fn require_references(&self, of: &Definition, access: &dyn Access) -> Result<()> {
        self.references(of, |subject| access.require(Right::Read(subject)))
            .map(drop)
    }

    pub(crate) fn parse(&self, definition: &Definition) -> Result<Schema> {
        let references = self.references(definition, |_| Ok(()))?;
        Ok(Schema::parse(
            definition.format,
            &definition.text,
            &references.dependencies()?,
        )?)
    }

    /// The parsed schema with this ID.
    ///
    /// # Errors
    /// It does not exist or is invalid.
    pub fn schema(&self, id: i32) -> Result<Arc<Schema>> {
        if let Some(known) = self.compiled.lock().schemas.get(&id) {
            return Ok(Arc::clone(known));
        }
        let stored = self.schemas.get(&id).ok_or_else(Error::no_schema)?;
        let mut schema = self.parse(&stored.definition)?;
        if is_printed_here(stored, &schema) {
            schema.count_maps();
        }
        let schema = Arc::new(schema);
        let mut cache = self.compiled.lock();
        if cache.schemas.put(id, Arc::clone(&schema)).is_none() {
            cache.bytes += schema.memory_bytes();
        }
        while cache.bytes > CACHE_BYTES_MAX
            && cache.schemas.len() > 1
            && let Some((_, evicted)) = cache.schemas.pop_lru()
        {
            cache.bytes -= evicted.memory_bytes();
        }
        Ok(schema)
    }

    /// The text to serve, if clients would derive wrong message indexes from the stored one.
    pub(crate) fn text_with_placeholders(&self, id: i32) -> Option<String> {
        let stored = self
            .schemas
            .get(&id)
            .filter(|stored| stored.definition.has_maps())?;
        let schema = self.schema(id).ok()?;
        is_printed_here(stored, &schema).then(|| schema.text_with_placeholders())?
    }

    /// Parses the schemas of all versions that are not deleted, and describes the first invalid one.
    pub(crate) fn first_unusable(&self) -> Option<String> {
        let live = self
            .subjects
            .keys()
            .flat_map(|subject| self.versions(subject, false));
        BTreeSet::from_iter(live.map(|(_, version)| version.id))
            .into_iter()
            .find_map(|id| {
                let error = self.parse(&self.schemas[&id].definition).err()?;
                Some(format!(
                    "schema {id} can be served, but not used for decoding or checks: {}",
                    error.message
                ))
            })
    }

    /// The ID of a schema, if the caller may read one of its subjects.
    pub(crate) fn readable_id(&self, id: SchemaId, access: &dyn Access) -> Result<i32> {
        let ids = self.ids(id);
        let uses = || {
            ids.iter().flat_map(|id| {
                self.schemas[id]
                    .uses
                    .iter()
                    .map(|(subject, _)| (*id, Right::Read(subject)))
            })
        };
        let (found, right) = uses()
            .find(|(_, right)| access.may(*right))
            .or_else(|| uses().next())
            .ok_or_else(Error::no_schema)?;
        // The denial would reveal the subject.
        access.require(right).map(|()| found).map_err(|_| {
            Error::forbidden(format!("No ACL allows reading a subject of schema {id}"))
        })
    }

    /// Like [`State::schema`], for a caller who decodes a record. Also returns the ID.
    ///
    /// # Errors
    /// The schema does not exist or is invalid, or the caller may not read it or its references.
    pub fn schema_for(&self, id: SchemaId, access: &dyn Access) -> Result<(i32, Arc<Schema>)> {
        let id = self.readable_id(id, access)?;
        self.require_references(&self.schemas[&id].definition, access)?;
        Ok((id, self.schema(id)?))
    }

    /// The `ruleSet` of the schema with this ID, or null.
    pub fn rule_set(&self, id: i32) -> Value {
        self.schemas
            .get(&id)
            .and_then(|stored| stored.definition.rule_set())
            .unwrap_or_default()
    }

    /// Equal for valid Avro schemas that Java's library does not distinguish.
    pub(crate) fn java_identity(&self, definition: &Definition) -> Option<u128> {
        let definition = Some(definition).filter(|definition| definition.format == Format::Avro)?;
        let references = self.references(definition, |_| Ok(())).ok()?;
        Some(xxh3_128(
            java_identity(&definition.text, &references.dependencies().ok()?)?.as_bytes(),
        ))
    }

    /// [`State::java_identity`] of a stored schema.
    pub(crate) fn java_identity_of(&self, id: i32) -> Option<u128> {
        let stored = self.identity(id, false).and(self.schemas.get(&id))?;
        *stored
            .java_identity
            .get_or_init(|| self.java_identity(&stored.definition))
    }

    /// `None` for a schema that cannot be parsed.
    pub(crate) fn identity(&self, id: i32, is_normalized: bool) -> Option<u128> {
        let stored = self.schemas.get(&id)?;
        let known = &stored.identities[usize::from(is_normalized)];
        if known.get().is_none() {
            let schema = self.schema(id).ok()?;
            known.get_or_init(|| stored.definition.identity(&schema, is_normalized));
        }
        known.get().copied()
    }
}
