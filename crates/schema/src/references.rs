//! Collects a schema's direct and indirect references, which the caller fetches.
//!
//! A name stands for one schema. The nearest reference with that name takes precedence, and then the
//! highest version, so the order of references has no effect. JSON Schema's names are relative to their
//! documents, so there one name for two subjects is an error.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::error::{Result, excerpt, fail};
use crate::limits::{REFERENCES_MAX, TOTAL_BYTES_MAX};
use crate::source::{Dependency, Format};

/// A version that a schema imports.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Reference {
    /// See [`Dependency::name`].
    pub name: String,
    /// The subject.
    pub subject: String,
    /// The version.
    pub version: i32,
}

/// The references found so far, with texts of type `T`.
pub struct References<T> {
    /// With their distance from the schema.
    wanted: BTreeSet<(usize, Reverse<Reference>)>,
    /// By name: the text and its own references.
    found: BTreeMap<String, (T, Vec<Reference>)>,
    bytes: usize,
    /// For JSON Schema, the subject of each name.
    subjects: Option<BTreeMap<String, String>>,
}

impl<T: AsRef<str>> References<T> {
    /// # Errors
    /// There are too many references, or two different ones have the same name.
    pub fn of(format: Format, direct: &[Reference]) -> Result<References<T>> {
        let mut references = References {
            wanted: BTreeSet::new(),
            found: BTreeMap::new(),
            bytes: 0,
            subjects: (format == Format::Json).then(BTreeMap::new),
        };
        references.want(direct, 0).map(|()| references)
    }

    fn want(&mut self, references: &[Reference], distance: usize) -> Result<()> {
        if references.len().max(self.found.len()) > REFERENCES_MAX || self.bytes > TOTAL_BYTES_MAX {
            fail!("the references exceed {REFERENCES_MAX} schemas or {TOTAL_BYTES_MAX} bytes");
        }
        let mut names = BTreeMap::new();
        for reference in references {
            let earlier = self
                .subjects
                .as_mut()
                .and_then(|all| all.insert(reference.name.clone(), reference.subject.clone()));
            if earlier.is_some_and(|subject| subject != reference.subject)
                || names
                    .insert(&reference.name, reference)
                    .is_some_and(|other| other != reference)
            {
                fail!(
                    "two references have the name `{}`",
                    excerpt(&reference.name)
                );
            }
            self.bytes += reference.name.len() + reference.subject.len();
            self.wanted.insert((distance, Reverse(reference.clone())));
        }
        while self
            .wanted()
            .is_some_and(|next| self.found.contains_key(&next.name))
        {
            self.wanted.pop_first();
        }
        Ok(())
    }

    /// The next version to fetch.
    pub fn wanted(&self) -> Option<&Reference> {
        self.wanted.first().map(|(_, Reverse(reference))| reference)
    }

    /// Provides the version that [`References::wanted`] has named.
    ///
    /// # Errors
    /// As [`References::of`].
    pub fn provide(&mut self, text: T, references: &[Reference]) -> Result<()> {
        let Some((distance, Reverse(provided))) = self.wanted.pop_first() else {
            return Ok(());
        };
        self.bytes += text.as_ref().len();
        self.found
            .insert(provided.name, (text, references.to_vec()));
        self.want(references, distance + 1)
    }

    /// Each dependency follows those that it needs.
    ///
    /// # Errors
    /// The references form a cycle.
    pub fn dependencies(&self) -> Result<Vec<Dependency<'_>>> {
        let (mut ordered, mut is_done) = (Vec::new(), BTreeMap::new());
        for name in self.found.keys() {
            self.order(name, &mut is_done, &mut ordered)?;
        }
        Ok(ordered)
    }

    fn order<'a>(
        &'a self,
        name: &'a str,
        is_done: &mut BTreeMap<&'a str, bool>,
        ordered: &mut Vec<Dependency<'a>>,
    ) -> Result<()> {
        let (text, references) = match (is_done.get(name), self.found.get(name)) {
            (Some(false), _) => fail!("the reference `{}` leads back to itself", excerpt(name)),
            (None, Some(found)) => found,
            _ => return Ok(()),
        };
        is_done.insert(name, false);
        references
            .iter()
            .try_for_each(|next| self.order(&next.name, is_done, ordered))?;
        is_done.insert(name, true);
        ordered.push(Dependency {
            name,
            text: text.as_ref(),
        });
        Ok(())
    }
}
