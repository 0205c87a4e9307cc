//! Lists and lookups.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use timberline_schema::{Format, SchemaId};

use super::Call;
use crate::access::Right;
use crate::error::{Error, Result, fail};
use crate::state::Version;

/// Maximum size of the schemas in one response.
const LIST_BYTES_MAX: usize = 32 << 20;
/// What a listed version costs besides its schema.
const LIST_ITEM_BYTES: usize = 256;

impl Call<'_> {
    pub(super) fn schema(&self, id: i32) -> Result<Value> {
        let stored = &self.state.schemas[&id];
        let mut json = Value::Object(stored.definition.to_json());
        if self.request.wants_descriptor() && stored.definition.format == Format::Protobuf {
            json["schema"] = self.state.schema(id)?.serialized().into();
        } else if let Some(text) = self.state.text_with_placeholders(id) {
            json["schema"] = text.into();
        }
        if !self.request.basic_fields {
            json["guid"] = SchemaId::Guid(stored.guid).to_string().into();
        }
        if self.request.flag("fetchMaxId") {
            json["maxId"] = self.state.highest_id.max(self.request.highest_id).into();
        }
        Ok(json)
    }

    pub(super) fn describe(
        &self,
        subject: &str,
        (number, version): (i32, Version),
    ) -> Result<Value> {
        let mut json = self.schema(version.id)?;
        json["subject"] = subject.into();
        json["version"] = number.into();
        json["id"] = version.id.into();
        if !self.request.basic_fields {
            json["deleted"] = version.is_deleted.into();
        }
        Ok(json)
    }

    /// Applies `deleted` and `deletedOnly`.
    fn is_listed(&self, is_deleted: bool) -> bool {
        match self.request.flag("deletedOnly") {
            true => is_deleted,
            false => !is_deleted || self.request.flag("deleted"),
        }
    }

    fn visible_subjects(&self) -> impl Iterator<Item = &str> {
        // Java's client asks for all contexts.
        let prefix = self
            .request
            .values("subjectPrefix")
            .next()
            .unwrap_or_default()
            .trim_start_matches(":*:")
            .trim_start_matches(":.:");
        let names = self
            .state
            .subjects
            .range(prefix.to_owned()..)
            .map(|(name, _)| name.as_str());
        names
            .take_while(move |name| name.starts_with(prefix))
            .filter(|name| self.access.may(Right::Read(name)))
    }

    pub(super) fn subjects(&self) -> Value {
        let listed = self
            .visible_subjects()
            .filter(|name| self.is_listed(self.state.versions(name, false).next().is_none()));
        self.request.page(listed).collect()
    }

    pub(super) fn versions(&self, subject: &str) -> Result<Value> {
        self.latest(subject, self.is_listed(true))?;
        let listed = self
            .state
            .versions(subject, true)
            .filter(|(_, version)| self.is_listed(version.is_deleted));
        Ok(self
            .request
            .page(listed)
            .map(|(number, _)| number)
            .collect())
    }

    pub(super) fn schemas(&self) -> Result<Value> {
        let (with_deleted, is_latest_only) = (
            self.request.flag("deleted"),
            self.request.flag("latestOnly"),
        );
        let all = self.visible_subjects().flat_map(|subject| {
            let versions = || self.state.versions(subject, with_deleted);
            let older = if is_latest_only {
                versions().count().saturating_sub(1)
            } else {
                0
            };
            versions()
                .skip(older)
                .map(move |version| (subject, version))
        });
        let page = Vec::from_iter(self.request.page(all));
        // Parsing for a descriptor costs far more than copying.
        let weight = if self.request.wants_descriptor() {
            16
        } else {
            1
        };
        let bytes = page.iter().map(|(subject, (_, version))| {
            LIST_ITEM_BYTES + subject.len() + self.state.schemas[&version.id].definition.bytes()
        });
        if weight * bytes.sum::<usize>() > LIST_BYTES_MAX {
            fail!(
                UNPROCESSABLE,
                "The list of {} schemas is too large; use `offset` and `limit`",
                page.len()
            );
        }
        page.into_iter()
            .map(|(subject, version)| self.describe(subject, version))
            .collect()
    }

    fn visible_uses(&self, id: i32) -> impl Iterator<Item = &(String, i32)> {
        let uses = self.state.schemas[&id].uses.iter();
        uses.filter(|(subject, number)| {
            self.is_listed(!self.state.is_live(subject, *number))
                && self.access.may(Right::Read(subject))
        })
    }

    pub(super) fn subjects_of(&self, id: i32) -> Value {
        let names = BTreeSet::from_iter(self.visible_uses(id).map(|(subject, _)| subject.as_str()));
        self.request.page(names.into_iter()).collect()
    }

    pub(super) fn versions_of(&self, id: i32) -> Value {
        self.request
            .page(self.visible_uses(id))
            .map(|(subject, version)| json!({"subject": subject, "version": version}))
            .collect()
    }

    /// The latest version whose metadata has all the requested properties.
    pub(super) fn by_metadata(&self, subject: &str) -> Result<Value> {
        let with_deleted = self.request.flag("deleted");
        self.latest(subject, with_deleted)?;
        let found = self
            .state
            .versions(subject, with_deleted)
            .rfind(|(_, version)| {
                let mut wanted = self.request.values("key").zip(self.request.values("value"));
                let metadata = self.state.schemas[&version.id].definition.metadata();
                metadata.is_some_and(|metadata| {
                    wanted.all(|(key, value)| metadata["properties"][key] == value)
                })
            });
        self.describe(subject, found.ok_or_else(Error::no_schema)?)
    }

    /// The IDs of other versions that reference one of these, which are in order.
    pub(super) fn referrers(
        &self,
        subject: &str,
        versions: &[i32],
        with_deleted: bool,
    ) -> BTreeSet<i32> {
        let is_target =
            |name: &str, number: &i32| name == subject && versions.binary_search(number).is_ok();
        let found = self.state.schemas.iter().filter(|(_, stored)| {
            stored
                .definition
                .references
                .iter()
                .any(|reference| is_target(&reference.subject, &reference.version))
                && stored.uses.iter().any(|(name, number)| {
                    !is_target(name, number) && (with_deleted || self.state.is_live(name, *number))
                })
        });
        found.map(|(id, _)| *id).collect()
    }
}
