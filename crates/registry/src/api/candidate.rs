//! The schema in a request: finding an equal one, and checking its compatibility.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use timberline_schema::Schema;
use timberline_schema::limits::SCHEMA_BYTES_MAX;

use super::{Call, parse_version};
use crate::access::Right;
use crate::definition::Definition;
use crate::error::{Error, Result, fail};
use crate::request::parse_body;
use crate::settings::{DEFAULT_LEVEL, LEVEL};
use crate::state::{Equality, Version};

/// Each comparison is bounded, but a subject may have any number of versions.
const TRANSITIVE_TIME_MAX: Duration = Duration::from_secs(5);

pub(super) struct Candidate {
    /// With the text that is stored.
    pub(super) definition: Definition,
    parsed: Schema,
    is_normalized: bool,
    identity: u128,
}

pub(super) fn check_size(definition: &Definition) -> Result<()> {
    if definition.bytes() > SCHEMA_BYTES_MAX {
        fail!(TOO_LARGE, "The schema exceeds {SCHEMA_BYTES_MAX} bytes");
    }
    Ok(())
}

impl Call<'_> {
    pub(super) fn definition(&self, json: &Value) -> Result<Definition> {
        let mut definition = Definition::from_json(json)?;
        check_size(&definition)?;
        for reference in &mut definition.references {
            self.access.require(Right::Read(&reference.subject))?;
            if reference.version == -1 {
                reference.version = self
                    .latest(&reference.subject, false)
                    .map_or(-1, |(number, _)| number);
            }
        }
        self.state.require_references(&definition, self.access)?;
        Ok(definition)
    }

    pub(super) fn candidate(&self, subject: &str, mut definition: Definition) -> Result<Candidate> {
        let mut parsed = self.state.parse(&definition)?;
        // A serializer does not know the subject's setting, so only its own flag counts.
        match self.request.flag("normalize") {
            true => parsed.skip_maps(),
            false => parsed.count_maps(),
        }
        let is_normalized = self.request.flag("normalize")
            || self
                .state
                .setting(subject, "normalize")
                .is_some_and(|value| *value == true);
        definition.text = if is_normalized {
            parsed.normalized_text()?
        } else {
            parsed.text().to_owned()
        };
        Ok(Candidate {
            identity: definition.identity(&parsed, is_normalized),
            definition,
            parsed,
            is_normalized,
        })
    }

    /// Compares everything but metadata and rules.
    pub(super) fn has_schema_of(&self, id: i32, candidate: &Candidate) -> bool {
        self.state.identity(id, candidate.is_normalized) == Some(candidate.identity)
    }

    /// The subject's versions for which [`Call::has_schema_of`] holds, oldest first.
    pub(super) fn with_schema_of(
        &self,
        subject: &str,
        candidate: &Candidate,
        with_deleted: bool,
    ) -> Vec<(i32, Version)> {
        let equality = Equality::Own {
            is_normalized: candidate.is_normalized,
        };
        self.state
            .equal_versions(subject, (equality, candidate.identity), with_deleted)
    }

    /// The subject's latest equal version. A request without metadata and rules matches any.
    pub(super) fn existing(
        &self,
        subject: &str,
        candidate: &Candidate,
        with_deleted: bool,
    ) -> Option<(i32, Version)> {
        let wanted = &candidate.definition;
        self.with_schema_of(subject, candidate, with_deleted)
            .into_iter()
            .rfind(|(_, version)| {
                !wanted.has_contract()
                    || wanted.has_contract_of(&self.state.schemas[&version.id].definition)
            })
    }

    /// The latest version that Confluent's registry would find although it is not equal. Callers
    /// prefer an equal one, so that no schema's ID changes.
    pub(super) fn equivalent(
        &self,
        subject: &str,
        candidate: &Candidate,
        with_deleted: bool,
    ) -> Option<(i32, Version)> {
        let wanted = &candidate.definition;
        if let Some(text) = candidate.parsed.without_custom_options() {
            let mut plain = wanted.clone();
            plain.text = text;
            return self.existing(subject, &self.candidate(subject, plain).ok()?, with_deleted);
        }
        let (identity, references) = (
            self.state.java_identity(wanted)?,
            BTreeSet::from_iter(&wanted.references),
        );
        self.state
            .equal_versions(subject, (Equality::Java, identity), with_deleted)
            .into_iter()
            .rfind(|(_, version)| {
                let stored = &self.state.schemas[&version.id].definition;
                (!wanted.has_contract() || wanted.has_contract_of(stored))
                    && (references.is_empty()
                        || references == BTreeSet::from_iter(&stored.references))
            })
    }

    /// For a client that cannot add a version. Most record types are not nested, and so do not
    /// depend on the indexes of Protobuf's maps.
    pub(super) fn existing_with_other_indexes(
        &self,
        subject: &str,
        candidate: &Candidate,
        with_deleted: bool,
    ) -> Option<(i32, Version)> {
        let Candidate {
            definition: wanted,
            parsed,
            is_normalized,
            ..
        } = candidate;
        let references = BTreeSet::from_iter(&wanted.references);
        self.state
            .versions(subject, with_deleted)
            .rfind(|(_, version)| {
                let stored = &self.state.schemas[&version.id].definition;
                wanted.has_maps()
                    && (!wanted.has_contract() || wanted.has_contract_of(stored))
                    && references == BTreeSet::from_iter(&stored.references)
                    && (self.state.schema(version.id)).is_ok_and(|other| {
                        parsed.differs_only_in_map_indexes(&other, *is_normalized)
                    })
            })
    }

    /// The subject's latest version with exactly this text, which need not be parsable here.
    pub(super) fn identical(
        &self,
        subject: &str,
        definition: &Definition,
    ) -> Option<(i32, Version)> {
        self.state
            .versions_with(subject, self.state.similar_to(definition), false)
            .into_iter()
            .rfind(|(_, version)| self.state.schemas[&version.id].definition == *definition)
            .filter(|(_, version)| {
                // With this flag, the same text has other message indexes.
                !self.request.flag("normalize")
                    || self.state.text_with_placeholders(version.id).is_none()
            })
    }

    pub(super) fn look_up(&self, subject: &str) -> Result<Value> {
        self.access.require(Right::Read(subject))?;
        let (json, with_deleted) = (parse_body(self.body)?, self.request.flag("deleted"));
        self.latest(subject, with_deleted)?;
        let definition = self.definition(&json)?;
        let found = match self.identical(subject, &definition) {
            None => {
                let candidate = self.candidate(subject, definition)?;
                self.existing(subject, &candidate, with_deleted)
                    .or_else(|| self.existing_with_other_indexes(subject, &candidate, with_deleted))
                    .or_else(|| self.equivalent(subject, &candidate, with_deleted))
            }
            found => found,
        };
        self.describe(subject, found.ok_or_else(Error::no_schema)?)
    }

    /// Without a version, compares with those that the subject's level covers.
    pub(super) fn check(&self, subject: &str, version: Option<&str>) -> Result<Value> {
        self.access.require(Right::Read(subject))?;
        let only = match version {
            Some(text) if parse_version(text)?.is_some() => match self.find(subject, text, false) {
                Ok(found) => Some(found),
                Err(_) => fail!(NO_VERSION, "Version {text} not found."),
            },
            Some(_) => self.latest(subject, false).ok(),
            None => None,
        };
        let candidate = self.candidate(subject, self.definition(&parse_body(self.body)?)?)?;
        let latest = self.latest(subject, false).ok().map(|(number, _)| number);
        let existing = self.existing(subject, &candidate, false);
        let is_latest = existing.is_some_and(|(number, _)| Some(number) == latest);
        let problems = if only.is_none() && is_latest {
            Vec::new()
        } else {
            self.problems(subject, &candidate, only)
        };
        Ok(match self.request.flag("verbose") {
            true => json!({"is_compatible": problems.is_empty(), "messages": problems}),
            false => json!({"is_compatible": problems.is_empty()}),
        })
    }

    /// The problems with the newest incompatible version that the subject's level covers.
    pub(super) fn problems(
        &self,
        subject: &str,
        candidate: &Candidate,
        only: Option<(i32, Version)>,
    ) -> Vec<String> {
        let level = self
            .state
            .setting(subject, LEVEL)
            .and_then(Value::as_str)
            .unwrap_or(DEFAULT_LEVEL);
        let direction = level.trim_end_matches("_TRANSITIVE");
        let count = match level {
            "NONE" => 0,
            _ if direction == level || only.is_some() => 1,
            _ => usize::MAX,
        };
        let started = Instant::now();
        for (number, version) in only
            .into_iter()
            .chain(self.state.versions(subject, false).rev())
            .take(count)
        {
            if started.elapsed() > TRANSITIVE_TIME_MAX {
                return vec![format!(
                    "{level}: the comparison took too long to reach version {number}; delete old versions"
                )];
            }
            if self.has_schema_of(version.id, candidate) {
                continue;
            }
            let old = match self.state.schema(version.id) {
                Ok(old) => old,
                Err(error) => {
                    return vec![format!(
                        "{level}: version {number} cannot be compared: {}",
                        error.message
                    )];
                }
            };
            let mut problems = Vec::new();
            if direction != "FORWARD" {
                let found = candidate.parsed.problems_reading(&old).into_iter();
                problems.extend(found.map(|problem| {
                    format!("{level}: the new schema cannot read version {number}: {problem}")
                }));
            }
            if direction != "BACKWARD" {
                let found = old.problems_reading(&candidate.parsed).into_iter();
                problems.extend(found.map(|problem| {
                    format!("{level}: version {number} cannot read the new schema: {problem}")
                }));
            }
            if !problems.is_empty() {
                return problems;
            }
        }
        Vec::new()
    }
}
