//! Resolves `$ref` within a schema and its dependencies. A URL is only a name.

use std::collections::HashMap;
use std::rc::Rc;

use percent_encoding::percent_decode_str;
use serde_json::Value;
use url::Url;

use crate::error::{Error, Result, excerpt, fail};
use crate::limits::{NAME_BYTES_MAX, NESTING_MAX, descend};

/// The base of a document without `$id`.
const DEFAULT_BASE: &str = "registry:///";

/// What a schema object inherits from those around it.
#[derive(Clone)]
pub(super) struct Scope<'a> {
    base: Rc<Url>,
    /// The object at which fragments start.
    resource: &'a Value,
    /// From draft 2019-09, the keywords beside `$ref` apply too.
    pub(super) is_modern: bool,
    /// The draft's number or year. Keywords of later drafts have no effect.
    pub(super) draft: u16,
    /// `$id`, or `id` in draft 4.
    id_keyword: &'static str,
}

#[derive(Default)]
pub(super) struct Resolver<'a> {
    /// Documents by the name of their reference.
    named: Vec<(&'a str, &'a Value)>,
    resources: HashMap<Rc<Url>, &'a Value>,
    anchors: HashMap<(*const Value, &'a str), &'a Value>,
    scopes: HashMap<*const Value, Scope<'a>>,
    /// Caches the search of `named` for each base and address.
    found: HashMap<(*const Value, &'a str), &'a Value>,
}

fn join(base: &Url, address: &str) -> Option<Url> {
    base.join(address)
        .ok()
        .filter(|url| url.as_str().len() <= NAME_BYTES_MAX)
}

impl<'a> Resolver<'a> {
    pub(super) fn add(&mut self, name: &'a str, document: &'a Value) -> Result<()> {
        let default = Url::parse(DEFAULT_BASE).map_err(Error::of)?;
        let draft = document["$schema"].as_str().unwrap_or_default();
        let scope = Scope {
            base: Rc::new(join(&default, name).unwrap_or(default)),
            resource: document,
            is_modern: draft.is_empty() || draft.contains("/draft/20"),
            draft: [
                ("draft-04", 4),
                ("draft-06", 6),
                ("draft-07", 7),
                ("2019-09", 2019),
            ]
            .into_iter()
            .find_map(|(name, number)| draft.contains(name).then_some(number))
            .unwrap_or(2020),
            id_keyword: if draft.contains("draft-04") {
                "id"
            } else {
                "$id"
            },
        };
        self.named.push((name, document));
        self.resources.insert(Rc::clone(&scope.base), document);
        self.index(document, scope, 0)
    }

    fn index(&mut self, value: &'a Value, mut scope: Scope<'a>, depth: usize) -> Result<()> {
        let object = match value {
            Value::Array(items) => {
                return items
                    .iter()
                    .try_for_each(|item| self.index(item, scope.clone(), depth));
            }
            Value::Object(object) => object,
            _ => return Ok(()),
        };
        let has_effect = scope.is_modern || depth == 0 || !object.contains_key("$ref");
        let id = value[scope.id_keyword]
            .as_str()
            .filter(|_| has_effect)
            .unwrap_or_default();
        let (address, fragment) = id.split_once('#').unwrap_or((id, ""));
        if !address.is_empty()
            && let Some(base) = join(&scope.base, address)
        {
            (scope.base, scope.resource) = (Rc::new(base), value);
            // An embedded copy does not replace a whole document.
            let is_document = |known: &&Value| {
                self.named
                    .iter()
                    .any(|(_, document)| std::ptr::eq(*document, *known))
            };
            if depth == 0 || !self.resources.get(&scope.base).is_some_and(is_document) {
                self.resources.insert(Rc::clone(&scope.base), value);
            }
        }
        let anchors = [
            Some(fragment),
            value["$anchor"].as_str(),
            value["$dynamicAnchor"].as_str(),
        ];
        for anchor in anchors
            .into_iter()
            .flatten()
            .filter(|anchor| !anchor.is_empty())
        {
            self.anchors.insert((scope.resource, anchor), value);
        }
        let depth = descend(depth, NESTING_MAX)?;
        for (keyword, child) in object {
            match (keyword.as_str(), child) {
                ("enum" | "const" | "default" | "examples", _) => {}
                (
                    "properties" | "patternProperties" | "definitions" | "$defs" | "dependencies"
                    | "dependentSchemas",
                    Value::Object(schemas),
                ) => {
                    schemas
                        .values()
                        .try_for_each(|schema| self.index(schema, scope.clone(), depth))?;
                }
                _ => self.index(child, scope.clone(), depth)?,
            }
        }
        self.scopes.insert(value, scope);
        Ok(())
    }

    pub(super) fn scope_of(&self, schema: &Value) -> Result<Scope<'a>> {
        let scope = self.scopes.get(&std::ptr::from_ref(schema)).cloned();
        scope.ok_or_else(|| Error::of("a schema must be an object or a boolean"))
    }

    fn document(&mut self, scope: &Scope<'a>, address: &'a str) -> Option<&'a Value> {
        let key = (std::ptr::from_ref(scope.resource), address);
        if let Some(found) = self.found.get(&key) {
            return Some(found);
        }
        let url = join(&scope.base, address);
        let is_named =
            |name: &str| name == address || url.is_some() && join(&scope.base, name) == url;
        let by_name = || Some(&self.named.iter().find(|(name, _)| is_named(name))?.1);
        let found = *url
            .as_ref()
            .and_then(|url| self.resources.get(url))
            .or_else(by_name)?;
        self.found.insert(key, found);
        Some(found)
    }

    pub(super) fn resolve(&mut self, scope: &Scope<'a>, reference: &'a str) -> Result<&'a Value> {
        let (address, fragment) = reference.split_once('#').unwrap_or((reference, ""));
        let resource = if address.is_empty() {
            Some(scope.resource)
        } else {
            self.document(scope, address)
        };
        let Some(resource) = resource else {
            fail!(
                "`{}` is not among the schema's references; URLs and files are never read",
                excerpt(address)
            );
        };
        let by_pointer = resource.pointer(&percent_decode_str(fragment).decode_utf8_lossy());
        match by_pointer.or_else(|| {
            self.anchors
                .get(&(std::ptr::from_ref(resource), fragment))
                .copied()
        }) {
            Some(target) => Ok(target),
            None => fail!("the $ref `{}` refers to nothing", excerpt(reference)),
        }
    }
}
