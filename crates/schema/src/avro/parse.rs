//! Parses an Avro schema, and rewrites its JSON with one spelling of names and primitive types.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

use super::{Avro, Field, Kind, Logical, Named, Type, split_name};
use crate::error::{Result, excerpt, fail};
use crate::limits::{NAME_BYTES_MAX, NESTING_MAX, descend};
use crate::source::{Dependency, compact, parse_json, without_comments};

type Object = Map<String, Value>;

/// The attributes that come first, in the order of Avro's Java library.
const TYPE_ORDER: [&str; 10] = [
    "type",
    "name",
    "namespace",
    "doc",
    "fields",
    "symbols",
    "size",
    "items",
    "values",
    "default",
];
const FIELD_ORDER: [&str; 6] = ["name", "type", "doc", "default", "order", "aliases"];
const ALIASES_MAX: usize = 256;

#[derive(Default)]
struct Parser {
    named: Vec<Named>,
    indexes: HashMap<String, usize>,
    /// The types before this index are those of dependencies, which a schema may define again.
    own_from: usize,
}

impl Avro {
    pub(crate) fn parse(text: &str, dependencies: &[Dependency<'_>]) -> Result<Avro> {
        let mut parser = Parser::default();
        let mut referenced = Vec::new();
        for dependency in dependencies {
            let (root, _) = parser
                .document(dependency.text)
                .map_err(|error| error.at(dependency.name))?;
            if let Type::Named(index) = root {
                referenced.push((parser.named[index].name.clone(), index));
            }
            // A copy that one dependency embeds does not replace another dependency.
            parser.indexes.extend(referenced.iter().cloned());
        }
        let (root, text) = parser.document(text)?;
        Ok(Avro {
            text,
            root,
            named: parser.named,
        })
    }
}

pub(super) fn primitive(name: &str, attributes: &Object) -> Option<Type> {
    let logical = Logical::of(name, attributes);
    Some(match name {
        "null" => Type::Null,
        "boolean" => Type::Boolean,
        "int" => Type::Int(logical),
        "long" => Type::Long(logical),
        "float" => Type::Float,
        "double" => Type::Double,
        "bytes" => Type::Bytes(logical),
        "string" => Type::String,
        _ => return None,
    })
}

fn check_name(name: &str) -> Result<()> {
    let is_valid = name.starts_with(|first: char| !first.is_numeric())
        && name.len() <= NAME_BYTES_MAX
        && name
            .chars()
            .all(|char| char.is_alphanumeric() || char == '_');
    if !is_valid {
        fail!("`{}` is not a valid name", excerpt(name));
    }
    Ok(())
}

pub(super) fn full_name(name: &str, namespace: &str) -> String {
    match name.contains('.') || namespace.is_empty() {
        true => name.trim_start_matches('.').to_owned(),
        false => format!("{namespace}.{name}"),
    }
}

fn required<'a>(object: &'a mut Object, key: &str) -> Result<&'a mut Value> {
    match object.get_mut(key) {
        Some(value) => Ok(value),
        None => fail!("`{key}` is missing"),
    }
}

fn string(object: &mut Object, key: &str) -> Result<String> {
    match required(object, key)? {
        Value::String(text) => Ok(text.clone()),
        _ => fail!("`{key}` must be a string"),
    }
}

fn strings(value: &Value, key: &str) -> Result<Vec<String>> {
    let all = |items: &Vec<Value>| {
        items
            .iter()
            .map(|item| item.as_str().map(str::to_owned))
            .collect()
    };
    match value.as_array().and_then(all) {
        Some(strings) => Ok(strings),
        None => fail!("`{key}` must be an array of strings"),
    }
}

fn aliases(object: &Object) -> Result<Vec<String>> {
    let all = (object.get("aliases")).map_or(Ok(Vec::new()), |value| strings(value, "aliases"))?;
    if all.len() > ALIASES_MAX {
        fail!("there are more than {ALIASES_MAX} aliases");
    }
    Ok(all)
}

fn check_distinct<'a>(mut names: impl Iterator<Item = &'a str>, what: &str) -> Result<()> {
    let mut seen = HashSet::new();
    match names.find(|name| !seen.insert(*name)) {
        Some(name) => fail!("duplicate {what} `{}`", excerpt(name)),
        None => Ok(()),
    }
}

/// Orders the attributes, and drops those that state a default.
fn tidy(object: &mut Object, order: &[&str]) {
    let mut entries = Vec::from_iter(std::mem::take(object));
    entries.retain(|(key, value)| match key.as_str() {
        "doc" => !value.is_null(),
        "order" => value != "ascending",
        "aliases" => !value.as_array().is_some_and(Vec::is_empty),
        _ => true,
    });
    entries.sort_by_key(|(key, _)| {
        order
            .iter()
            .position(|known| known == key)
            .unwrap_or(order.len())
    });
    object.extend(entries);
}

impl Parser {
    fn document(&mut self, text: &str) -> Result<(Type, String)> {
        let text = without_comments(text);
        let mut json = parse_json(text.as_bytes())?;
        self.own_from = self.named.len();
        Ok((self.parse(&mut json, "", 0)?, compact(&json, &text)))
    }

    fn parse(&mut self, json: &mut Value, namespace: &str, depth: usize) -> Result<Type> {
        let depth = descend(depth, NESTING_MAX)?;
        let object = match json {
            Value::String(name) => return self.by_name(name, &Object::new(), namespace),
            Value::Array(branches) => return self.union(branches, namespace, depth),
            Value::Object(object) => object,
            _ => fail!("a type must be a string, an object or an array"),
        };
        let mut name = string(object, "type")?;
        let parsed = match name.as_str() {
            "array" => Type::Array(Box::new(self.parse(
                required(object, "items")?,
                namespace,
                depth,
            )?)),
            "map" => Type::Map(Box::new(self.parse(
                required(object, "values")?,
                namespace,
                depth,
            )?)),
            "record" | "error" | "enum" | "fixed" => {
                self.define(&name, object, namespace, depth)?
            }
            _ => self.by_name(&mut name, object, namespace)?,
        };
        tidy(object, &TYPE_ORDER);
        if object.len() == 1 {
            *json = name.into();
        }
        Ok(parsed)
    }

    fn by_name(&self, name: &mut String, attributes: &Object, namespace: &str) -> Result<Type> {
        if let Some(found) = primitive(name, attributes) {
            return Ok(found);
        }
        let Some(&index) =
            (self.indexes.get(&full_name(name, namespace))).or(self.indexes.get(name))
        else {
            fail!(
                "the type `{}` is neither defined nor referenced",
                excerpt(name)
            );
        };
        let (own, short) = split_name(&self.named[index].name);
        if own == namespace && primitive(short, attributes).is_none() {
            *name = short.to_owned();
        }
        Ok(Type::Named(index))
    }

    fn union(&mut self, branches: &mut [Value], namespace: &str, depth: usize) -> Result<Type> {
        if branches.iter().any(Value::is_array) {
            fail!("a union cannot contain a union");
        }
        let parsed = branches
            .iter_mut()
            .map(|branch| self.parse(branch, namespace, depth));
        let parsed = parsed.collect::<Result<Vec<_>>>()?;
        check_distinct(
            parsed.iter().map(|branch| branch.name(&self.named)),
            "type in a union:",
        )?;
        Ok(Type::Union(parsed))
    }

    fn define(
        &mut self,
        kind: &str,
        object: &mut Object,
        enclosing: &str,
        depth: usize,
    ) -> Result<Type> {
        let declared = object.shift_remove("namespace");
        let declared = declared.as_ref().and_then(Value::as_str);
        let name = full_name(&string(object, "name")?, declared.unwrap_or(enclosing));
        let (namespace, short) = split_name(&name);
        // Namespaces are not checked, because those of change data capture often have hyphens.
        check_name(short)?;
        if name.len() > NAME_BYTES_MAX || primitive(&name, object).is_some() {
            fail!("a type cannot be named `{}`", excerpt(&name));
        }
        let index = self.named.len();
        if self.indexes.insert(name.clone(), index) >= Some(self.own_from) {
            fail!("the type `{}` is defined twice", excerpt(&name));
        }
        object.insert("name".to_owned(), short.into());
        if namespace != enclosing {
            object.insert("namespace".to_owned(), namespace.into());
        }
        self.named.push(Named {
            name: name.clone(),
            aliases: aliases(object)?,
            kind: Kind::Record(Vec::new()),
        });
        self.named[index].kind = match kind {
            "enum" => enumeration(object)?,
            "fixed" => match required(object, "size")?.as_u64().map(i32::try_from) {
                Some(Ok(size)) => Kind::Fixed(size as usize, Logical::of(kind, object)),
                _ => fail!("`size` must be a number of bytes"),
            },
            _ => Kind::Record(self.fields(required(object, "fields")?, namespace, depth)?),
        };
        Ok(Type::Named(index))
    }

    fn fields(&mut self, json: &mut Value, namespace: &str, depth: usize) -> Result<Vec<Field>> {
        let Some(items) = json
            .as_array_mut()
            .filter(|items| items.iter().all(Value::is_object))
        else {
            fail!("`fields` must be an array of objects");
        };
        let mut fields = Vec::with_capacity(items.len());
        for object in items.iter_mut().filter_map(Value::as_object_mut) {
            let name = string(object, "name")?;
            check_name(&name)?;
            let of = required(object, "type").and_then(|json| self.parse(json, namespace, depth));
            let of = of.map_err(|error| error.at(&name))?;
            fields.push(Field {
                name,
                aliases: aliases(object)?,
                of,
                default: object.get("default").cloned(),
            });
            tidy(object, &FIELD_ORDER);
        }
        check_distinct(fields.iter().map(|field| field.name.as_str()), "field")?;
        Ok(fields)
    }
}

fn enumeration(object: &mut Object) -> Result<Kind> {
    let symbols = strings(required(object, "symbols")?, "symbols")?;
    symbols.iter().try_for_each(|symbol| check_name(symbol))?;
    check_distinct(symbols.iter().map(String::as_str), "symbol")?;
    let default = object.get("default").and_then(Value::as_str);
    if default.is_some_and(|default| symbols.iter().all(|symbol| symbol != default)) {
        fail!("the enum's default is not one of its symbols");
    }
    Ok(Kind::Enum {
        symbols,
        has_default: default.is_some(),
    })
}
