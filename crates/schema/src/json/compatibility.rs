//! Tries to prove that a reader accepts every value that a writer allows.
//!
//! Two exceptions follow Confluent's registry: a reader's `oneOf` counts as `anyOf`, and a reader may
//! require a property for which it has a default.

use std::collections::{HashMap, HashSet};

use super::validate::{Failure, Verdict, passes, require};
use super::values::{Types, compare, is_multiple};
use super::{ANY, Bound, JsonSchema, Node, NodeId};
use crate::error::{Error, Result, excerpt};
use crate::limits::{Budget, RECURSION_MAX, descend};

/// The parts of a reader's node that are proved separately.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Part {
    Assertions,
    AnyOf,
    OneOf,
}

/// That a part of the reader's node accepts the writer's values of these types.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Claim {
    part: Part,
    reader: NodeId,
    writer: NodeId,
    types: Types,
    is_reversed: bool,
    is_exact: bool,
}

struct Comparison<'a> {
    reader: &'a JsonSchema,
    writer: &'a JsonSchema,
    is_reversed: bool,
    /// Within `if` and `not`, a default does not stand in for a required property.
    is_exact: bool,
    /// The branch of a reader's node that last accepted. Versions tend to keep their order.
    last_branch: HashMap<NodeId, usize>,
    /// Claims that are proved, or assumed while they are being proved, and their order.
    assumed: HashSet<Claim>,
    order: Vec<Claim>,
    refuted: HashMap<Claim, Error>,
    budget: Budget,
    depth: usize,
}

impl JsonSchema {
    /// The node, unless its effect on other schemas is unknown.
    fn comparable(&self, id: NodeId) -> Result<&Node> {
        let node = self.supported(id)?;
        if node.unevaluated != [None, None] {
            crate::error::fail!(
                "`unevaluatedProperties` and `unevaluatedItems` cannot be compared beside subschemas such as `allOf`"
            );
        }
        Ok(node)
    }

    pub(crate) fn problems_reading(&self, writer: &JsonSchema) -> Result<Vec<Error>> {
        // The targets of dynamic references are not among the nodes.
        let is_dynamic = |node: &Node| node.unsupported.is_some();
        if self.nodes == writer.nodes
            && self.patterns.sources == writer.patterns.sources
            && !self.nodes.iter().any(is_dynamic)
        {
            return Ok(Vec::new());
        }
        let mut comparison = Comparison {
            is_exact: false,
            last_branch: HashMap::new(),
            reader: self,
            writer,
            is_reversed: false,
            assumed: HashSet::new(),
            order: Vec::new(),
            refuted: HashMap::new(),
            budget: Budget::full(),
            depth: 0,
        };
        match comparison.accepts_all(self.root, writer.root) {
            Ok(()) => Ok(Vec::new()),
            Err(Failure::Mismatch(problem)) => Ok(vec![problem]),
            Err(Failure::Undecided(limit)) => Err(limit),
        }
    }
}

fn implies(written: &Bound, read: &Bound) -> bool {
    let side = compare(&written.limit, &read.limit);
    written.side == read.side
        && (side == read.side || side.is_eq() && (read.is_inclusive || !written.is_inclusive))
}

impl Comparison<'_> {
    fn nested(&mut self, prove: impl FnOnce(&mut Self) -> Verdict) -> Verdict {
        self.budget.spend(1)?;
        self.depth = descend(self.depth, RECURSION_MAX)?;
        let verdict = prove(self);
        self.depth -= 1;
        verdict
    }

    /// Passes if one candidate does. Otherwise returns the most specific mismatch.
    fn any(
        &mut self,
        candidates: &[NodeId],
        mut prove: impl FnMut(&mut Self, NodeId) -> Verdict,
    ) -> Verdict {
        let mut best = None::<Error>;
        for candidate in candidates {
            match prove(self, *candidate) {
                Err(Failure::Mismatch(problem)) => {
                    best = best
                        .filter(|best| best.0.starts_with('/'))
                        .or(Some(problem))
                }
                verdict => return verdict,
            }
        }
        Err(Failure::Mismatch(best.unwrap_or_else(|| {
            Error::of("the writer has no such constraint")
        })))
    }

    fn accepts_all(&mut self, reader: NodeId, writer: NodeId) -> Verdict {
        self.accepts(reader, writer, Types::default())
    }

    fn accepts_exactly(&mut self, reader: NodeId, writer: NodeId) -> Verdict {
        let before = std::mem::replace(&mut self.is_exact, true);
        let verdict = self.accepts_all(reader, writer);
        self.is_exact = before;
        verdict
    }

    /// That the writer's node accepts everything that the reader's allows.
    fn reversed(&mut self, reader: NodeId, writer: NodeId) -> Verdict {
        let swap = |this: &mut Self| {
            (this.reader, this.writer, this.is_reversed) =
                (this.writer, this.reader, !this.is_reversed)
        };
        swap(self);
        let verdict = self.accepts_exactly(writer, reader);
        swap(self);
        verdict
    }

    fn accepts(&mut self, reader: NodeId, writer: NodeId, types: Types) -> Verdict {
        let (node, is_reversed) = (self.reader.comparable(reader)?, self.is_reversed);
        self.nested(|this| {
            for (part, exists) in [
                (Part::Assertions, reader != ANY),
                (Part::AnyOf, !node.any_of.is_empty()),
                (Part::OneOf, !node.one_of.is_empty()),
            ] {
                if exists {
                    this.prove(Claim {
                        part,
                        reader,
                        writer,
                        types,
                        is_reversed,
                        is_exact: this.is_exact,
                    })?;
                }
            }
            node.all_of
                .iter()
                .try_for_each(|id| this.accepts(*id, writer, types))
        })
    }

    fn prove(&mut self, mut claim: Claim) -> Verdict {
        self.budget.spend(2)?;
        claim.types.0 &= self.writer.comparable(claim.writer)?.types.0;
        if let Some(problem) = self.refuted.get(&claim) {
            return Err(Failure::Mismatch(problem.clone()));
        }
        if claim.types == Types::NONE || !self.assumed.insert(claim) {
            return Ok(());
        }
        let mark = self.order.len();
        self.order.push(claim);
        let verdict = self.nested(|this| this.prove_from_any_part(claim));
        if let Err(Failure::Mismatch(problem)) = &verdict {
            // The later proofs may rest on this assumption.
            for later in self.order.drain(mark..) {
                self.assumed.remove(&later);
            }
            self.refuted.insert(claim, problem.clone());
        }
        verdict
    }

    /// A value satisfies all parts of the writer's node, so one of them is enough for the proof.
    fn prove_from_any_part(&mut self, claim: Claim) -> Verdict {
        let writer = &self.writer.nodes[claim.writer];
        let mut verdict = self.prove_directly(claim);
        let alternatives = [&writer.any_of[..], &writer.one_of]
            .into_iter()
            .filter(|all| !all.is_empty());
        for branches in writer.all_of.chunks(1).chain(alternatives) {
            let Err(Failure::Mismatch(problem)) = &verdict else {
                break;
            };
            match branches
                .iter()
                .try_for_each(|&writer| self.prove(Claim { writer, ..claim }))
            {
                Err(Failure::Mismatch(_)) if problem.0.starts_with('/') => {}
                other => verdict = other,
            }
        }
        verdict
    }

    fn prove_directly(&mut self, claim: Claim) -> Verdict {
        let (reader, writer) = (
            &self.reader.nodes[claim.reader],
            &self.writer.nodes[claim.writer],
        );
        if let Some(values) = &writer.values {
            for (text, value) in values {
                let mut check = |schema: &JsonSchema, id| {
                    passes(schema.check(id, value, &mut self.budget, self.depth))
                };
                let is_written =
                    check(self.writer, claim.writer)? && claim.types.overlaps(Types::of(value));
                require!(
                    !is_written || check(self.reader, claim.reader)?,
                    "the reader rejects the value {}",
                    excerpt(text)
                );
            }
            return Ok(());
        }
        let branches = match claim.part {
            Part::Assertions => return self.assertions(reader, writer, claim),
            Part::AnyOf => &reader.any_of,
            Part::OneOf => {
                // A value that two branches accept is invalid. Without `is_reversed`, that is ignored.
                require!(
                    !claim.is_reversed || reader.one_of.len() == 1,
                    "`oneOf` cannot be compared within `not` or `if`"
                );
                &reader.one_of
            }
        };
        self.budget.spend(branches.len() / 16)?;
        let first = self.last_branch.get(&claim.reader).copied().unwrap_or(0);
        let order =
            Vec::from_iter((first..first + branches.len()).map(|index| index % branches.len()));
        claim.types.each().try_for_each(|one| {
            self.any(&order, |this, index| {
                this.accepts(branches[index], claim.writer, one)?;
                if index != first {
                    this.last_branch.insert(claim.reader, index);
                }
                Ok(())
            })
        })
    }

    fn assertions(&mut self, reader: &Node, writer: &Node, claim: Claim) -> Verdict {
        self.scalars(reader, writer, claim)?;
        if claim.types.overlaps(Types::ARRAY) {
            self.arrays(reader, writer)?;
        }
        if claim.types.overlaps(Types::OBJECT) {
            self.objects(reader, writer, claim.writer)?;
        }
        if let Some(not) = reader.not {
            let is_disjoint = !self.reader.nodes[not].types.overlaps(claim.types);
            require!(
                is_disjoint
                    || passes(self.any(writer.not.as_slice(), |this, written| {
                        this.reversed(not, written)
                    }))?,
                "the reader's `not` may reject more than the writer's"
            );
        }
        if let Some(read) = reader.condition {
            require!(writer.condition.is_some(), "only the reader has an `if`");
            let written = writer.condition.unwrap_or_default();
            self.reversed(read[0], written[0])
                .and_then(|()| self.accepts_exactly(read[0], written[0]))
                .map_err(|failure| failure.at("if"))?;
            for (index, keyword) in [(1, "then"), (2, "else")] {
                self.accepts(read[index], written[index], claim.types)
                    .map_err(|failure| failure.at(keyword))?;
            }
        }
        Ok(())
    }

    fn scalars(
        &self,
        reader: &Node,
        writer: &Node,
        Claim {
            types, writer: id, ..
        }: Claim,
    ) -> Verdict {
        let rejected = Types(types.0 & !reader.types.0);
        require!(
            reader.types != Types::NONE,
            "the writer allows this, but the reader does not"
        );
        require!(
            rejected == Types::NONE || id != ANY,
            "the reader expects {}, but the writer allows anything here; only an object with \"additionalProperties\": false can gain properties",
            reader.types
        );
        require!(
            rejected == Types::NONE,
            "the reader expects {}, but the writer allows {rejected}",
            reader.types
        );
        require!(
            reader.values.is_none(),
            "only the reader is limited to listed values"
        );
        if types.overlaps(Types::NUMBER) {
            for bound in &reader.bounds {
                require!(
                    writer.bounds.iter().any(|written| implies(written, bound)),
                    "the writer allows numbers outside the reader's limit of {}",
                    bound.limit
                );
            }
            if let Some(unit) = &reader.multiple_of {
                let mut written = writer
                    .multiple_of
                    .iter()
                    .cloned()
                    .chain((!types.overlaps(Types::FRACTION)).then(|| 1.into()));
                require!(
                    written.any(|step| is_multiple(&step, unit)),
                    "only the reader requires multiples of {unit}"
                );
            }
        }
        if types.overlaps(Types::STRING) {
            require!(
                reader.length.covers(writer.length),
                "the reader has a stricter `minLength` or `maxLength`"
            );
            require!(
                reader.pattern.is_none_or(|read| writer
                    .pattern
                    .is_some_and(|written| self.is_same_pattern(read, written))),
                "the reader's `pattern` is not the writer's"
            );
        }
        Ok(())
    }

    fn is_same_pattern(&self, read: usize, written: usize) -> bool {
        self.reader.patterns.sources[read] == self.writer.patterns.sources[written]
    }

    fn arrays(&mut self, reader: &Node, writer: &Node) -> Verdict {
        require!(
            reader.item_count.covers(writer.item_count),
            "the reader has a stricter `minItems` or `maxItems`"
        );
        require!(
            writer.has_unique_items || !reader.has_unique_items,
            "only the reader requires unique items"
        );
        let positions = 0..=reader.first_items.len().max(writer.first_items.len());
        for index in positions.take(writer.item_count.max.map_or(usize::MAX, |max| max as usize)) {
            self.accepts_all(reader.item(index), writer.item(index))
                .map_err(|failure| failure.at(&index.to_string()))?;
        }
        if let Some((read, count)) = reader.contains {
            let (written, written_count) = writer.contains.unwrap_or_default();
            require!(
                count.covers(written_count),
                "the reader has a stricter `contains`"
            );
            self.accepts_all(read, written)?;
            if count.max.is_some() {
                self.reversed(read, written)?;
            }
        }
        Ok(())
    }

    fn objects(&mut self, reader: &Node, writer: &Node, writer_id: NodeId) -> Verdict {
        self.budget.spend(reader.required.len())?;
        require!(
            reader.property_count.covers(writer.property_count),
            "the reader has a stricter `minProperties` or `maxProperties`"
        );
        for name in reader.required.difference(&writer.required) {
            let has_default = reader
                .properties
                .get(name)
                .is_some_and(|id| self.reader.nodes[*id].has_default);
            require!(
                has_default && !self.is_exact,
                "only the reader requires the property `{}`",
                excerpt(name)
            );
        }
        let only_written = writer
            .properties
            .keys()
            .filter(|name| !reader.properties.contains_key(*name));
        for name in reader.properties.keys().chain(only_written) {
            let written = self.writer.of_property(writer, name, &mut self.budget)?;
            for read in self.reader.of_property(reader, name, &mut self.budget)? {
                self.any(&written, |this, written| this.accepts_all(read, written))
                    .map_err(|failure| failure.at(name))?;
            }
        }
        self.unnamed_properties(reader, writer)
            .map_err(|failure| failure.at("*"))?;
        self.accepts(reader.property_names, writer.property_names, Types::STRING)
            .map_err(|failure| failure.at("propertyNames"))?;
        for (name, dependents) in &reader.dependents {
            let written = [
                &[writer_id][..],
                writer.dependents.get(name).map_or(&[][..], Vec::as_slice),
            ]
            .concat();
            for read in dependents {
                self.any(&written, |this, written| {
                    this.accepts(*read, written, Types::OBJECT)
                })?;
            }
        }
        Ok(())
    }

    /// Different patterns are assumed to overlap.
    fn unnamed_properties(&mut self, reader: &Node, writer: &Node) -> Verdict {
        let (read, written) = (&reader.pattern_properties, &writer.pattern_properties);
        self.budget.spend(read.len() * written.len())?;
        for (pattern, id) in read {
            match written
                .iter()
                .find(|(other, _)| self.is_same_pattern(*pattern, *other))
            {
                Some((_, same)) => self.accepts_all(*id, *same)?,
                None => (written
                    .iter()
                    .map(|(_, id)| *id)
                    .chain([writer.other_properties]))
                .try_for_each(|written| self.accepts_all(*id, written))?,
            }
        }
        for (pattern, id) in written {
            if !read
                .iter()
                .any(|(other, _)| self.is_same_pattern(*other, *pattern))
            {
                self.accepts_all(reader.other_properties, *id)?;
            }
        }
        self.accepts_all(reader.other_properties, writer.other_properties)
    }
}
