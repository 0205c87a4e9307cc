//! Validates a JSON value. `format` is an annotation, and is not checked.

use std::collections::HashSet;

use serde_json::{Map, Value};

use super::values::{Types, canonical, compare, is_multiple};
use super::{ANY, JsonSchema, Node, NodeId};
use crate::error::{Error, Result, excerpt};
use crate::limits::{Budget, RECURSION_MAX, descend};
use crate::source::parse_json;

/// Why a check has not passed. Only a mismatch may be inverted by `not`, or ignored by `anyOf`.
pub(super) enum Failure {
    Mismatch(Error),
    Undecided(Error),
}

pub(super) type Verdict = Result<(), Failure>;

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Undecided(error)
    }
}

impl Failure {
    pub(super) fn at(self, step: &str) -> Failure {
        match self {
            Failure::Mismatch(error) => Failure::Mismatch(error.at(step)),
            undecided @ Failure::Undecided(_) => undecided,
        }
    }
}

pub(super) fn passes(verdict: Verdict) -> Result<bool> {
    match verdict {
        Ok(()) => Ok(true),
        Err(Failure::Mismatch(_)) => Ok(false),
        Err(Failure::Undecided(error)) => Err(error),
    }
}

macro_rules! require {
    ($condition:expr, $($message:tt)*) => {
        let holds: bool = $condition;
        if !holds {
            return Err(Failure::Mismatch(Error(format!($($message)*))));
        }
    };
}
pub(super) use require;

impl JsonSchema {
    pub(crate) fn validate(&self, payload: &[u8]) -> Result<()> {
        match self.check(
            self.root,
            &parse_json(payload)?,
            &mut Budget::for_payload(payload),
            0,
        ) {
            Ok(()) => Ok(()),
            Err(Failure::Mismatch(error)) => Err(error),
            Err(Failure::Undecided(error)) => {
                Err(Error(format!("it cannot be validated: {error}")))
            }
        }
    }

    pub(crate) fn check_supported(&self) -> Result<()> {
        (0..self.nodes.len()).try_for_each(|id| self.supported(id).map(drop))?;
        self.patterns.check()
    }

    /// The node, unless it cannot be evaluated.
    pub(super) fn supported(&self, id: NodeId) -> Result<&Node> {
        let node = &self.nodes[id];
        node.unsupported.map_or(Ok(node), |keyword| {
            Err(Error(format!("this use of `{keyword}` is not supported")))
        })
    }

    /// The subschemas that apply to a property.
    pub(super) fn of_property(
        &self,
        node: &Node,
        name: &str,
        budget: &mut Budget,
    ) -> Result<Vec<NodeId>> {
        budget.spend(name.len() / 64)?;
        let mut all = Vec::from_iter(node.properties.get(name).copied());
        for (pattern, id) in &node.pattern_properties {
            all.extend(
                self.patterns
                    .is_match(*pattern, name, budget)?
                    .then_some(*id),
            );
        }
        all.extend(all.is_empty().then_some(node.other_properties));
        Ok(all)
    }

    pub(super) fn check(
        &self,
        id: NodeId,
        value: &Value,
        budget: &mut Budget,
        depth: usize,
    ) -> Verdict {
        budget.spend(1)?;
        if id == ANY {
            return Ok(());
        }
        let (node, depth) = (self.supported(id)?, descend(depth, RECURSION_MAX)?);
        self.check_scalar(node, value, budget)?;
        match value {
            Value::Array(items) => self.check_array(node, items, budget, depth)?,
            Value::Object(object) => self.check_object(node, object, budget, depth)?,
            _ => {}
        }
        budget.spend(node.dependents.len())?;
        let mut check = |id: NodeId| self.check(id, value, budget, depth);
        let dependents = node
            .dependents
            .iter()
            .filter(|(name, _)| value.get(name).is_some());
        for id in dependents.flat_map(|(_, ids)| ids).chain(&node.all_of) {
            check(*id)?;
        }
        for (keyword, branches, enough) in [("anyOf", &node.any_of, 1), ("oneOf", &node.one_of, 2)]
        {
            let mut matches = 0;
            for id in branches {
                matches += usize::from(matches < enough && passes(check(*id))?);
            }
            require!(
                branches.is_empty() || matches == 1,
                "matches {matches} of the schemas in `{keyword}`"
            );
        }
        if let Some(id) = node.not {
            require!(!passes(check(id))?, "matches the schema in `not`");
        }
        if let Some([condition, then, otherwise]) = node.condition {
            let holds = passes(check(condition))?;
            check(if holds { then } else { otherwise })?;
        }
        self.check_unevaluated(node, value, budget, depth)
    }

    /// The assertions that have no subschema.
    fn check_scalar(&self, node: &Node, value: &Value, budget: &mut Budget) -> Verdict {
        require!(node.types != Types::NONE, "not allowed");
        require!(
            node.types.overlaps(Types::of(value)),
            "expected {}, found {}",
            node.types,
            Types::of(value)
        );
        if let Some(values) = &node.values {
            let text = canonical(value);
            budget.spend(text.len() / 8)?;
            require!(values.contains_key(&text), "not one of the allowed values");
        }
        if let Value::Number(number) = value {
            for bound in &node.bounds {
                let side = compare(number, &bound.limit);
                require!(
                    side == bound.side || side.is_eq() && bound.is_inclusive,
                    "{number} is outside the limit of {}",
                    bound.limit
                );
            }
            if let Some(unit) = &node.multiple_of {
                require!(
                    is_multiple(number, unit),
                    "{number} is not a multiple of {unit}"
                );
            }
        }
        if let Value::String(text) = value {
            budget.spend(text.len() / 256)?;
            let length = text.chars().count();
            require!(
                node.length.allows(length),
                "a length of {length} is not allowed"
            );
            if let Some(pattern) = node.pattern {
                require!(
                    self.patterns.is_match(pattern, text, budget)?,
                    "does not match `{}`",
                    excerpt(&self.patterns.sources[pattern])
                );
            }
        }
        Ok(())
    }

    fn check_array(
        &self,
        node: &Node,
        items: &[Value],
        budget: &mut Budget,
        depth: usize,
    ) -> Verdict {
        require!(
            node.item_count.allows(items.len()),
            "{} items are not allowed",
            items.len()
        );
        let (mut seen, mut contained) = (HashSet::new(), 0);
        for (index, item) in items.iter().enumerate() {
            self.check(node.item(index), item, budget, depth)
                .map_err(|failure| failure.at(&index.to_string()))?;
            if node.has_unique_items {
                let text = canonical(item);
                budget.spend(text.len() / 8)?;
                require!(seen.insert(text), "item {index} is a duplicate");
            }
            if let Some((id, _)) = node.contains {
                contained += usize::from(passes(self.check(id, item, budget, depth))?);
            }
        }
        require!(
            node.contains
                .is_none_or(|(_, count)| count.allows(contained)),
            "{contained} items match `contains`"
        );
        Ok(())
    }

    fn check_object(
        &self,
        node: &Node,
        object: &Map<String, Value>,
        budget: &mut Budget,
        depth: usize,
    ) -> Verdict {
        require!(
            node.property_count.allows(object.len()),
            "{} properties are not allowed",
            object.len()
        );
        for name in &node.required {
            budget.spend(1 + name.len() / 64)?;
            require!(
                object.contains_key(name),
                "the property `{}` is required",
                excerpt(name)
            );
        }
        for (name, value) in object {
            for id in self.of_property(node, name, budget)? {
                self.check(id, value, budget, depth)
                    .map_err(|failure| failure.at(name))?;
            }
            if node.property_names != ANY {
                self.check(node.property_names, &name.as_str().into(), budget, depth)
                    .map_err(|failure| failure.at(name))?;
            }
        }
        Ok(())
    }
}
