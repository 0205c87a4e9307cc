//! Soft and permanent deletion.

use serde_json::json;
use timberline_schema::excerpt;

use super::{Call, Outcome, parse_version};
use crate::access::Right;
use crate::error::{Result, fail};
use crate::record::{Key, Record};

/// Maximum number of referencing IDs in an error.
const NAMED_MAX: usize = 20;

impl Call<'_> {
    pub(super) fn delete_subject(&self, subject: &str) -> Result<Outcome> {
        self.access.require(Right::Delete(subject))?;
        let (last, _) = self.latest(subject, true)?;
        let (is_permanent, name) = (self.request.flag("permanent"), excerpt(subject));
        match (is_permanent, self.latest(subject, false).is_ok()) {
            (true, true) => fail!(
                SUBJECT_NOT_SOFT_DELETED,
                "Subject '{name}' must be soft-deleted before it is deleted permanently"
            ),
            (false, false) => fail!(
                SUBJECT_SOFT_DELETED,
                "Subject '{name}' is already soft-deleted; permanent=true deletes it permanently"
            ),
            _ => {}
        }
        let numbers = Vec::from_iter(
            self.state
                .versions(subject, is_permanent)
                .map(|(number, _)| number),
        );
        let soft = self.state.records(
            &Key::DeleteSubject(subject.to_owned()),
            Some(json!({"subject": subject, "version": last})),
        );
        Ok(Outcome::after(
            self.deletion(subject, &numbers, soft)?,
            &json!(numbers),
        ))
    }

    pub(super) fn delete_version(&self, subject: &str, text: &str) -> Result<Outcome> {
        self.access.require(Right::Delete(subject))?;
        let (is_permanent, name) = (self.request.flag("permanent"), excerpt(subject));
        let (number, version) = self.find(
            subject,
            text,
            is_permanent || parse_version(text)?.is_some(),
        )?;
        match (is_permanent, version.is_deleted) {
            (true, false) => fail!(
                VERSION_NOT_SOFT_DELETED,
                "Version {number} of subject '{name}' must be soft-deleted before it is deleted permanently"
            ),
            (false, true) => fail!(
                VERSION_SOFT_DELETED,
                "Version {number} of subject '{name}' is already soft-deleted; permanent=true deletes it permanently"
            ),
            _ => {}
        }
        let value = self
            .registration_of(version.id, true)
            .encode(subject, number);
        let soft = self
            .state
            .records(&Key::Schema(subject.to_owned(), number), Some(value));
        Ok(Outcome::after(
            self.deletion(subject, &[number], soft)?,
            &json!(number),
        ))
    }

    /// All records of a deletion. `records` are those that mark the versions as soft-deleted.
    fn deletion(
        &self,
        subject: &str,
        numbers: &[i32],
        mut records: Vec<Record>,
    ) -> Result<Vec<Record>> {
        self.check_writable(Some(subject))?;
        // A soft-deleted schema still decodes records, for which it needs its references.
        let is_permanent = self.request.flag("permanent");
        let referrers = Vec::from_iter(
            self.referrers(subject, numbers, is_permanent)
                .into_iter()
                .take(NAMED_MAX),
        );
        if !referrers.is_empty() {
            fail!(
                REFERENCED,
                "Subject '{}' is referenced by the schemas {referrers:?}, which must be deleted in the same way first",
                excerpt(subject)
            );
        }
        if is_permanent {
            let ids = numbers
                .iter()
                .filter_map(|number| Some(self.state.version(subject, *number)?.id));
            records = self.state.retire(ids.max().unwrap_or(0));
            records.extend(numbers.iter().flat_map(|number| {
                self.state
                    .records(&Key::Schema(subject.to_owned(), *number), None)
            }));
        }
        // As in Confluent's registry, the settings go with the last version.
        if self.state.versions(subject, is_permanent).count() == numbers.len() {
            let scope = Some(subject.to_owned());
            if self.state.configs.contains_key(&scope) {
                records.extend(self.state.records(&Key::Config(scope.clone()), None));
            }
            if self.state.modes.contains_key(&scope) {
                records.extend(self.state.records(&Key::Mode(scope), None));
            }
        }
        Ok(records)
    }
}
