//! What remains of a schema after Avro's Java library has parsed it. Java producers send that form,
//! with all references inlined, and Confluent's registry stores it.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use super::parse::{full_name, primitive};
use super::split_name;
use crate::limits::TOTAL_BYTES_MAX;
use crate::source::{
    Dependency, has_inexact_number, parse_json, with_sorted_keys, without_comments,
};

/// The library drops these attributes from the types for which they have no meaning.
const RESERVED: [&str; 9] = [
    "aliases",
    "doc",
    "fields",
    "items",
    "name",
    "namespace",
    "size",
    "symbols",
    "values",
];

/// The named types, which refer to each other by their full names.
#[derive(Default)]
struct Types {
    /// Each definition and the names in it. `None` while it is being read.
    named: BTreeMap<String, Option<(Value, Vec<String>)>>,
    /// Qualifying a name can make it a thousand times longer.
    name_bytes: usize,
}

/// A text that is equal for valid Avro schemas if the Java library prints them alike. `None` if that
/// is uncertain, as for a type with two different definitions.
pub fn java_identity(text: &str, dependencies: &[Dependency<'_>]) -> Option<String> {
    let (mut types, mut root, mut wanted) = (Types::default(), Value::Null, Vec::new());
    for text in dependencies.iter().map(|one| one.text).chain([text]) {
        let text = Some(without_comments(text)).filter(|text| !has_inexact_number(text))?;
        (root, wanted) = (parse_json(text.as_bytes()).ok()?, Vec::new());
        types.reduce(&mut root, "", &mut wanted)?;
    }
    let mut used = Map::new();
    while let Some(name) = wanted.pop() {
        if let Some((definition, names)) = types.named.remove(&name).flatten() {
            used.insert(name, definition);
            wanted.extend(names);
        }
    }
    Some(with_sorted_keys(Value::Array(vec![root, used.into()])))
}

impl Types {
    fn qualify(&mut self, name: &str, namespace: &str) -> Option<String> {
        self.name_bytes += name.len() + namespace.len();
        (self.name_bytes <= TOTAL_BYTES_MAX).then(|| full_name(name, namespace))
    }

    /// Replaces each named type with its full name, which is also added to `names`.
    fn reduce(&mut self, json: &mut Value, namespace: &str, names: &mut Vec<String>) -> Option<()> {
        let mut object = match json {
            Value::Array(branches) => {
                return branches
                    .iter_mut()
                    .try_for_each(|branch| self.reduce(branch, namespace, names));
            }
            Value::Object(object) => std::mem::take(object),
            _ => Map::from_iter([("type".to_owned(), json.take())]),
        };
        let kind = object.get("type")?.as_str()?.to_owned();
        let child = match &*kind {
            "array" => Some("items"),
            "map" => Some("values"),
            _ => None,
        };
        if child.is_some() || primitive(&kind, &object).is_some() {
            keep_reserved(&mut object, child.as_slice());
            if let Some(key) = child {
                self.reduce(object.get_mut(key)?, namespace, names)?;
            }
            *json = object.into();
            return Some(());
        }
        let name = match &*kind {
            "record" | "error" => self.define(object, "fields", namespace)?,
            "enum" => self.define(object, "symbols", namespace)?,
            "fixed" => self.define(object, "size", namespace)?,
            _ => [self.qualify(&kind, namespace)?, kind]
                .into_iter()
                .find(|name| self.named.contains_key(name))?,
        };
        *json = json!(name);
        names.push(name);
        Some(())
    }

    fn define(
        &mut self,
        mut object: Map<String, Value>,
        content: &str,
        enclosing: &str,
    ) -> Option<String> {
        let declared = object.get("namespace").and_then(Value::as_str);
        let name = self.qualify(object.get("name")?.as_str()?, declared.unwrap_or(enclosing))?;
        let (earlier, namespace, mut names) = (
            self.named.insert(name.clone(), None),
            split_name(&name).0,
            Vec::new(),
        );
        keep_reserved(&mut object, &["aliases", "doc", content]);
        self.tidy(&mut object, namespace)?;
        for field in object
            .get_mut("fields")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            let field = field.as_object_mut()?;
            self.reduce(field.get_mut("type")?, namespace, &mut names)?;
            self.tidy(field, "")?;
            tidy_field(field);
        }
        let definition = Some((object.into(), names));
        let is_consistent = earlier.is_none_or(|earlier| earlier == definition);
        self.named.insert(name.clone(), definition);
        is_consistent.then_some(name)
    }

    /// Gives `doc` and `aliases` one form.
    fn tidy(&mut self, object: &mut Map<String, Value>, namespace: &str) -> Option<()> {
        object.retain(|key, value| key != "doc" || value.is_string());
        let aliases = object
            .get("aliases")
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        let aliases: Option<BTreeSet<_>> = aliases
            .map(|alias| self.qualify(alias.as_str()?, namespace))
            .collect();
        object.insert("aliases".to_owned(), json!(aliases?));
        Some(())
    }
}

fn keep_reserved(object: &mut Map<String, Value>, kept: &[&str]) {
    object.retain(|key, _| !RESERVED.contains(&key.as_str()) || kept.contains(&key.as_str()));
}

/// The library ignores the case of `order`, and converts a floating-point default that is a string.
fn tidy_field(field: &mut Map<String, Value>) {
    let order = field
        .get("order")
        .and_then(Value::as_str)
        .unwrap_or("ascending")
        .to_ascii_lowercase();
    field.insert("order".to_owned(), order.into());
    let default = field
        .get("default")
        .and_then(|value| value.as_str()?.parse::<f64>().ok());
    if let (Some("float" | "double"), Some(number)) = (
        field["type"]["type"].as_str(),
        default.filter(|number| number.is_finite()),
    ) {
        field.insert("default".to_owned(), number.into());
    }
}
