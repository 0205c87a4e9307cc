//! Checks a JSON Schema's keywords and converts them to nodes, without recursion.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde_json::Value;

use super::patterns::Patterns;
use super::resolve::Resolver;
use super::values::{Types, canonical, float};
use super::{ANY, Bound, Count, JsonSchema, Node, NodeId};
use crate::error::{Error, Result, fail};
use crate::source::{Dependency, compact, parse_json};

const NODES_MAX: usize = 50_000;

#[derive(Default)]
struct Compiler<'a> {
    resolver: Resolver<'a>,
    nodes: Vec<Node>,
    ids: HashMap<*const Value, NodeId>,
    /// The schemas that have an ID, but whose node is still empty.
    pending: Vec<(NodeId, &'a Value)>,
    patterns: Patterns,
    pattern_ids: HashMap<&'a str, usize>,
}

impl JsonSchema {
    pub(crate) fn parse(text: &str, dependencies: &[Dependency<'_>]) -> Result<JsonSchema> {
        let document = parse_json(text.as_bytes())?;
        let others = dependencies
            .iter()
            .map(|one| Ok((one.name, parse_json(one.text.as_bytes())?)));
        let others = others.collect::<Result<Vec<_>>>()?;
        let mut compiler = Compiler {
            nodes: vec![Node::default()],
            ..Compiler::default()
        };
        for (name, other) in &others {
            compiler.resolver.add(name, other)?;
        }
        compiler.resolver.add("", &document)?;
        let root = compiler.id(&document)?;
        while let Some((id, schema)) = compiler.pending.pop() {
            compiler.nodes[id] = compiler
                .node(schema)
                .map_err(|error| locate(&error, schema, &document).unwrap_or(error))?;
        }
        check_acyclic(&compiler.nodes)?;
        Ok(JsonSchema {
            text: compact(&document, text),
            title: document["title"].as_str().map(str::to_owned),
            root,
            nodes: compiler.nodes,
            patterns: compiler.patterns,
        })
    }
}

/// Adds the location of `target` to its error.
fn locate(error: &Error, target: &Value, within: &Value) -> Option<Error> {
    match within {
        _ if std::ptr::eq(target, within) => Some(error.clone()),
        Value::Object(object) => object
            .iter()
            .find_map(|(key, child)| Some(locate(error, target, child)?.at(key))),
        Value::Array(items) => (0..)
            .zip(items)
            .find_map(|(index, child)| Some(locate(error, target, child)?.at(&index.to_string()))),
        _ => None,
    }
}

/// Recursion must pass through a property or item, or evaluation would never end.
fn check_acyclic(nodes: &[Node]) -> Result<()> {
    let mut referrers = vec![0_usize; nodes.len()];
    nodes
        .iter()
        .flat_map(Node::applied_in_place)
        .for_each(|id| referrers[id] += 1);
    let mut free = Vec::from_iter((0..nodes.len()).filter(|id| referrers[*id] == 0));
    while let Some(id) = free.pop() {
        for target in nodes[id].applied_in_place() {
            referrers[target] -= 1;
            free.extend((referrers[target] == 0).then_some(target));
        }
    }
    if referrers.iter().any(|count| *count > 0) {
        fail!("a $ref leads back to itself without entering a property or an item");
    }
    Ok(())
}

/// Reads an optional keyword.
fn keyword<'a, T>(
    schema: &'a Value,
    name: &str,
    expected: &str,
    read: impl FnOnce(&'a Value) -> Option<T>,
) -> Result<Option<T>> {
    let wrong = || Error(format!("`{name}` must be {expected}"));
    schema
        .get(name)
        .map(|value| read(value).ok_or_else(wrong))
        .transpose()
}

fn entries<'a>(
    schema: &'a Value,
    name: &str,
) -> Result<impl Iterator<Item = (&'a String, &'a Value)> + use<'a>> {
    Ok(keyword(schema, name, "an object", Value::as_object)?
        .into_iter()
        .flatten())
}

fn names(value: &Value) -> Option<BTreeSet<String>> {
    value
        .as_array()?
        .iter()
        .map(|name| name.as_str().map(str::to_owned))
        .collect()
}

fn count(schema: &Value, [min, max]: [&str; 2], default_min: u64) -> Result<Count> {
    let whole = |value: &Value| {
        value
            .as_f64()
            .filter(|count| *count >= 0.0 && count.fract() == 0.0)
            .map(|count| count as u64)
    };
    let read = |name| keyword(schema, name, "a non-negative integer", whole);
    Ok(Count {
        min: read(min)?.unwrap_or(default_min),
        max: read(max)?,
    })
}

fn types(value: &Value) -> Option<Types> {
    let names = value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice);
    names.iter().try_fold(Types::NONE, |all, name| {
        Some(Types(all.0 | Types::named(name.as_str()?)?.0))
    })
}

fn values(schema: &Value, draft: u16) -> Result<Option<BTreeMap<String, Value>>> {
    let entry = |value: &Value| (canonical(value), value.clone());
    let listed = keyword(schema, "enum", "an array", Value::as_array)?
        .map(|all| BTreeMap::from_iter(all.iter().map(entry)));
    let Some(only) = schema.get("const").filter(|_| draft >= 6).map(entry) else {
        return Ok(listed);
    };
    Ok(Some(BTreeMap::from_iter(
        listed
            .is_none_or(|all| all.contains_key(&only.0))
            .then_some(only),
    )))
}

fn bounds(schema: &Value) -> Result<Vec<Bound>> {
    let mut bounds = Vec::new();
    for (inclusive, exclusive, side) in [
        ("minimum", "exclusiveMinimum", Ordering::Greater),
        ("maximum", "exclusiveMaximum", Ordering::Less),
    ] {
        let mut add = |name, is_inclusive| {
            let limit = keyword(schema, name, "a number", Value::as_number)?.cloned();
            bounds.extend(limit.map(|limit| Bound {
                limit,
                side,
                is_inclusive,
            }));
            Ok(())
        };
        match schema[exclusive].as_bool() {
            // The form of draft 4.
            Some(is_exclusive) => add(inclusive, !is_exclusive)?,
            None => add(inclusive, true).and_then(|()| add(exclusive, false))?,
        }
    }
    Ok(bounds)
}

impl<'a> Compiler<'a> {
    fn push(&mut self, node: Node) -> Result<NodeId> {
        if self.nodes.len() >= NODES_MAX {
            fail!("the schema has more than {NODES_MAX} subschemas");
        }
        self.nodes.push(node);
        Ok(self.nodes.len() - 1)
    }

    fn id(&mut self, schema: &'a Value) -> Result<NodeId> {
        if let Some(id) = self.ids.get(&std::ptr::from_ref(schema)) {
            return Ok(*id);
        }
        let id = self.push(Node::default())?;
        self.ids.insert(schema, id);
        self.pending.push((id, schema));
        Ok(id)
    }

    fn child(&mut self, schema: &'a Value, name: &str) -> Result<Option<NodeId>> {
        schema.get(name).map(|child| self.id(child)).transpose()
    }

    fn children(&mut self, schema: &'a Value, name: &str) -> Result<Vec<NodeId>> {
        let list = |value: &'a Value| {
            value
                .as_array()
                .filter(|all| !all.is_empty() || name == "items")
        };
        let all = keyword(schema, name, "an array of schemas", list)?;
        all.into_iter()
            .flatten()
            .map(|child| self.id(child))
            .collect()
    }

    fn pattern(&mut self, source: &'a str) -> usize {
        *self.pattern_ids.entry(source).or_insert_with(|| {
            self.patterns.sources.push(source.to_owned());
            self.patterns.sources.len() - 1
        })
    }

    fn node(&mut self, schema: &'a Value) -> Result<Node> {
        if let Some(accepts) = schema.as_bool() {
            return Ok(Node {
                types: if accepts {
                    Types::default()
                } else {
                    Types::NONE
                },
                ..Node::default()
            });
        }
        let scope = self.resolver.scope_of(schema)?;
        let mut node = Node {
            has_default: schema.get("default").is_some(),
            ..Node::default()
        };
        if let Some(reference) = keyword(schema, "$ref", "a string", Value::as_str)? {
            let target = self.resolver.resolve(&scope, reference)?;
            node.all_of.push(self.id(target)?);
            if !scope.is_modern {
                return Ok(node);
            }
        }
        node.types =
            keyword(schema, "type", "one or several of the JSON types", types)?.unwrap_or_default();
        node.values = values(schema, scope.draft)?;
        node.bounds = bounds(schema)?;
        node.multiple_of = keyword(schema, "multipleOf", "a positive number", |unit| {
            unit.as_number().filter(|unit| float(unit) > 0.0).cloned()
        })?;
        node.length = count(schema, ["minLength", "maxLength"], 0)?;
        node.pattern = keyword(schema, "pattern", "a string", Value::as_str)?
            .map(|source| self.pattern(source));
        node.all_of.extend(self.children(schema, "allOf")?);
        node.any_of = self.children(schema, "anyOf")?;
        node.one_of = self.children(schema, "oneOf")?;
        node.not = self.child(schema, "not")?;
        if let Some(condition) = self.child(schema, "if")?.filter(|_| scope.draft >= 7) {
            node.condition = Some([
                condition,
                self.child(schema, "then")?.unwrap_or(ANY),
                self.child(schema, "else")?.unwrap_or(ANY),
            ]);
        }
        self.array_keywords(schema, &mut node)?;
        self.object_keywords(schema, &mut node)?;
        if scope.is_modern {
            self.unevaluated_keywords(schema, &mut node)?;
            node.evaluates_contained = scope.draft >= 2020;
            let mut dynamic = ["$dynamicRef", "$recursiveRef"].into_iter();
            node.unsupported = dynamic.find(|name| schema.get(name).is_some());
        }
        Ok(node)
    }

    fn unevaluated_keywords(&mut self, schema: &'a Value, node: &mut Node) -> Result<()> {
        let is_combined = node.applied_in_place().next().is_some() || node.contains.is_some();
        let others = [&mut node.other_properties, &mut node.other_items];
        for (at, (name, others)) in ["unevaluatedProperties", "unevaluatedItems"]
            .into_iter()
            .zip(others)
            .enumerate()
        {
            let Some(id) = self
                .child(schema, name)?
                .filter(|_| !node.evaluates_all[at])
            else {
                continue;
            };
            node.evaluates_all[at] = true;
            match is_combined {
                true => node.unevaluated[at] = (schema[name] != true).then_some(id),
                // This means the same as `additionalProperties` or `items`, which can be compared.
                false => *others = id,
            }
        }
        Ok(())
    }

    fn array_keywords(&mut self, schema: &'a Value, node: &mut Node) -> Result<()> {
        let (first, others) = if schema["items"].is_array() {
            ("items", "additionalItems")
        } else {
            ("prefixItems", "items")
        };
        let scope = self.resolver.scope_of(schema)?;
        if first == "items" || scope.is_modern && scope.draft >= 2020 {
            node.first_items = self.children(schema, first)?;
        }
        node.other_items = self.child(schema, others)?.unwrap_or(ANY);
        node.evaluates_all[1] = node.other_items != ANY;
        node.item_count = count(schema, ["minItems", "maxItems"], 0)?;
        node.has_unique_items =
            keyword(schema, "uniqueItems", "a boolean", Value::as_bool)?.unwrap_or(false);
        let counted = if scope.draft >= 2019 {
            schema
        } else {
            &Value::Null
        };
        let matches = count(counted, ["minContains", "maxContains"], 1)?;
        node.contains = self
            .child(schema, "contains")?
            .zip((scope.draft >= 6).then_some(matches));
        Ok(())
    }

    fn object_keywords(&mut self, schema: &'a Value, node: &mut Node) -> Result<()> {
        for (name, child) in entries(schema, "properties")? {
            node.properties.insert(name.clone(), self.id(child)?);
        }
        for (source, child) in entries(schema, "patternProperties")? {
            node.pattern_properties
                .push((self.pattern(source), self.id(child)?));
        }
        node.other_properties = self.child(schema, "additionalProperties")?.unwrap_or(ANY);
        node.evaluates_all[0] = node.other_properties != ANY;
        let draft = self.resolver.scope_of(schema)?.draft;
        node.property_names = self
            .child(schema, "propertyNames")?
            .filter(|_| draft >= 6)
            .unwrap_or(ANY);
        node.property_count = count(schema, ["minProperties", "maxProperties"], 0)?;
        node.required =
            keyword(schema, "required", "an array of strings", names)?.unwrap_or_default();
        let newer = ["dependentRequired", "dependentSchemas"]
            .into_iter()
            .filter(|_| draft >= 2019);
        for name in ["dependencies"].into_iter().chain(newer) {
            for (property, dependent) in entries(schema, name)? {
                let id = match names(dependent) {
                    Some(required) => self.push(Node {
                        required,
                        ..Node::default()
                    })?,
                    None => self.id(dependent)?,
                };
                node.dependents
                    .entry(property.clone())
                    .or_default()
                    .push(id);
            }
        }
        Ok(())
    }
}
