//! JSON Schema. All drafts compile to the same nodes, which refer to each other by index.

mod compatibility;
mod compile;
mod lookaround;
mod patterns;
mod resolve;
mod unevaluated;
mod validate;
mod values;

use std::collections::{BTreeMap, BTreeSet};

use serde::de::IgnoredAny;
use serde_json::{Number, Value};

use self::patterns::Patterns;
use self::values::Types;
use crate::envelope::utf8;
use crate::error::Result;
use crate::source::invalid_json;

type NodeId = usize;

/// The node that accepts everything, and stands for an absent subschema.
const ANY: NodeId = 0;

pub(crate) struct JsonSchema {
    pub(crate) text: String,
    pub(crate) title: Option<String>,
    root: NodeId,
    nodes: Vec<Node>,
    patterns: Patterns,
}

/// The assertions of one schema object.
#[derive(Default, PartialEq)]
struct Node {
    types: Types,
    /// `enum` and `const`, by their canonical text.
    values: Option<BTreeMap<String, Value>>,
    has_default: bool,
    bounds: Vec<Bound>,
    multiple_of: Option<Number>,
    length: Count,
    pattern: Option<usize>,
    first_items: Vec<NodeId>,
    other_items: NodeId,
    item_count: Count,
    has_unique_items: bool,
    contains: Option<(NodeId, Count)>,
    properties: BTreeMap<String, NodeId>,
    pattern_properties: Vec<(usize, NodeId)>,
    other_properties: NodeId,
    property_names: NodeId,
    property_count: Count,
    required: BTreeSet<String>,
    /// What an object must also satisfy if it has the property.
    dependents: BTreeMap<String, Vec<NodeId>>,
    /// Includes `$ref`.
    all_of: Vec<NodeId>,
    any_of: Vec<NodeId>,
    one_of: Vec<NodeId>,
    not: Option<NodeId>,
    /// `if`, `then` and `else`.
    condition: Option<[NodeId; 3]>,
    /// `unevaluatedProperties` and `unevaluatedItems` beside other subschemas. Otherwise they are
    /// `other_properties` and `other_items`.
    unevaluated: [Option<NodeId>; 2],
    /// Whether a keyword applies to all remaining properties, and to all remaining items.
    evaluates_all: [bool; 2],
    /// Whether the items that match `contains` count as evaluated, as from draft 2020-12.
    evaluates_contained: bool,
    /// A keyword that cannot be evaluated.
    unsupported: Option<&'static str>,
}

/// A minimum or maximum.
#[derive(PartialEq)]
struct Bound {
    limit: Number,
    /// How a valid number compares with the limit.
    side: std::cmp::Ordering,
    is_inclusive: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Count {
    min: u64,
    max: Option<u64>,
}

impl Count {
    fn allows(self, count: usize) -> bool {
        (self.min..=self.max.unwrap_or(u64::MAX)).contains(&(count as u64))
    }

    fn covers(self, other: Count) -> bool {
        self.min <= other.min && other.max.unwrap_or(u64::MAX) <= self.max.unwrap_or(u64::MAX)
    }
}

impl Node {
    fn item(&self, index: usize) -> NodeId {
        self.first_items
            .get(index)
            .copied()
            .unwrap_or(self.other_items)
    }

    /// The subschemas that apply to the value itself, not to a part of it.
    fn applied_in_place(&self) -> impl Iterator<Item = NodeId> {
        let lists = [&self.all_of, &self.any_of, &self.one_of]
            .into_iter()
            .chain(self.dependents.values());
        lists
            .flatten()
            .copied()
            .chain(self.not)
            .chain(self.condition.into_iter().flatten())
    }
}

impl JsonSchema {
    pub(crate) fn memory_bytes(&self) -> usize {
        2 * self.nodes.len() * size_of::<Node>() + self.patterns.memory_bytes()
    }
}

/// Removes line breaks and indentation. Numbers keep all their digits.
pub(crate) fn on_one_line(payload: &[u8]) -> Result<String> {
    let text = utf8(payload)?;
    serde_json::from_str::<IgnoredAny>(text).map_err(invalid_json)?;
    Ok(text.split(['\n', '\r']).map(str::trim_ascii).collect())
}
