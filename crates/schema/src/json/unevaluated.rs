//! `unevaluatedProperties` and `unevaluatedItems`: they apply to the parts of a value that no keyword of
//! the schema, or of a subschema that the value matches, has evaluated.

use serde_json::Value;

use super::validate::{Verdict, passes};
use super::{ANY, JsonSchema, Node};
use crate::error::Result;
use crate::limits::{Budget, RECURSION_MAX, descend};

/// The properties or items of a value, with their names or indexes.
type Parts<'a> = Vec<(Step<'a>, &'a Value)>;

#[derive(Clone, Copy)]
enum Step<'a> {
    Property(&'a str),
    Item(usize),
}

/// The index of the keywords that apply to the parts of this value.
fn kind(value: &Value) -> usize {
    usize::from(value.is_array())
}

impl JsonSchema {
    /// The value must satisfy the node's other keywords.
    pub(super) fn check_unevaluated(
        &self,
        node: &Node,
        value: &Value,
        budget: &mut Budget,
        depth: usize,
    ) -> Verdict {
        let Some(id) = node.unevaluated[kind(value)] else {
            return Ok(());
        };
        let mut parts: Parts<'_> = match value {
            Value::Object(object) => object
                .iter()
                .map(|(name, part)| (Step::Property(name), part))
                .collect(),
            Value::Array(items) => (0..).map(Step::Item).zip(items).collect(),
            _ => return Ok(()),
        };
        self.remove_evaluated(node, value, &mut parts, budget, depth)?;
        parts.into_iter().try_for_each(|(step, part)| {
            self.check(id, part, budget, depth)
                .map_err(|failure| match step {
                    Step::Property(name) => failure.at(name),
                    Step::Item(index) => failure.at(&index.to_string()),
                })
        })
    }

    fn remove_evaluated(
        &self,
        node: &Node,
        value: &Value,
        parts: &mut Parts<'_>,
        budget: &mut Budget,
        depth: usize,
    ) -> Result<()> {
        let depth = descend(depth, RECURSION_MAX)?;
        budget.spend(1 + parts.len())?;
        for (step, part) in std::mem::take(parts) {
            let is_evaluated = match (step, node.contains) {
                // Without a keyword for the name, this is the schema of the remaining properties.
                (Step::Property(name), _) => self.of_property(node, name, budget)? != [ANY],
                (Step::Item(index), _) if index < node.first_items.len() => true,
                (Step::Item(_), Some((id, _))) if node.evaluates_contained => {
                    passes(self.check(id, part, budget, depth))?
                }
                (Step::Item(_), _) => false,
            };
            parts.extend((!is_evaluated).then_some((step, part)));
        }
        let present = (node.dependents.iter()).filter(|(name, _)| value.get(name).is_some());
        let mut matched = Vec::from_iter(
            present
                .flat_map(|(_, ids)| ids)
                .chain(&node.all_of)
                .copied(),
        );
        for id in node.any_of.iter().chain(&node.one_of) {
            matched.extend(passes(self.check(*id, value, budget, depth))?.then_some(*id));
        }
        if let Some([condition, then, otherwise]) = node.condition {
            match passes(self.check(condition, value, budget, depth))? {
                true => matched.extend([condition, then]),
                false => matched.push(otherwise),
            }
        }
        for inner in matched.into_iter().map(|id| &self.nodes[id]) {
            if inner.evaluates_all[kind(value)] {
                parts.clear();
            }
            if !parts.is_empty() {
                self.remove_evaluated(inner, value, parts, budget, depth)?;
            }
        }
        Ok(())
    }
}
