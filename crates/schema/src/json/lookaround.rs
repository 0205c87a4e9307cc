//! Matches patterns with lookahead or lookbehind, and charges every step to the payload's budget.
//!
//! The regex library has no lookaround, and backtracking libraries do not count the work that they
//! delegate. So the former only parses the pattern, in which each lookaround is a named group. Each
//! part of the pattern then maps a set of positions to the set of positions at which it can end.

use std::collections::BTreeSet;

use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, Hir, HirKind, Look, Repetition};

use crate::error::{Result, fail};
use crate::limits::{Budget, NESTING_MAX};

/// What follows the parenthesis of each lookaround, and the prefix of its group's name. No name in
/// ECMA-262 has a dot.
pub(super) const GROUPS: [(&str, &str); 4] = [
    ("?=", "ahead.is."),
    ("?!", "ahead.not."),
    ("?<=", "behind.is."),
    ("?<!", "behind.not."),
];
/// The bytes of a literal that are compared in one step.
const BYTES_PER_STEP: usize = 64;

/// Byte offsets in the text, in increasing order.
type Positions = Vec<usize>;

pub(super) struct Lookaround(Hir);

impl Lookaround {
    pub(super) fn parse(source: &str) -> Option<Lookaround> {
        ParserBuilder::new()
            .nest_limit(NESTING_MAX as u32)
            .build()
            .parse(source)
            .ok()
            .map(Lookaround)
    }

    pub(super) fn is_match(&self, text: &str, budget: &mut Budget) -> Result<bool> {
        Ok(!Search { text, budget }
            .ends_from(&self.0, 0, text.len())?
            .is_empty())
    }
}

struct Search<'a> {
    text: &'a str,
    budget: &'a mut Budget,
}

impl Search<'_> {
    /// The ends of the matches that start from `first` to `last`.
    fn ends_from(&mut self, pattern: &Hir, first: usize, last: usize) -> Result<Positions> {
        let text = self.text;
        self.budget.spend(last - first)?;
        self.ends(
            pattern,
            (first..=last)
                .filter(|at| text.is_char_boundary(*at))
                .collect(),
        )
    }

    fn ends(&mut self, pattern: &Hir, mut positions: Positions) -> Result<Positions> {
        let text = self.text;
        self.budget.spend(positions.len().max(1))?;
        match pattern.kind() {
            _ if positions.is_empty() => {}
            HirKind::Empty => {}
            HirKind::Literal(literal) => {
                self.budget
                    .spend(positions.len() * (literal.0.len() / BYTES_PER_STEP))?;
                advance(&mut positions, |at| {
                    text.as_bytes()[at..]
                        .starts_with(&literal.0)
                        .then_some(literal.0.len())
                });
            }
            HirKind::Class(class) => advance(&mut positions, |at| {
                text.get(at..)?
                    .chars()
                    .next()
                    .filter(|next| contains(class, *next))
                    .map(char::len_utf8)
            }),
            HirKind::Look(Look::Start) => positions.retain(|at| *at == 0),
            HirKind::Look(Look::End) => positions.retain(|at| *at == text.len()),
            HirKind::Look(Look::WordAscii) => positions.retain(|at| is_word_boundary(text, *at)),
            HirKind::Look(Look::WordUnicodeNegate) => {
                positions.retain(|at| !is_word_boundary(text, *at))
            }
            HirKind::Look(_) => fail!("a pattern with lookaround cannot have the flag `m`"),
            HirKind::Repetition(times) => return self.repeat(times, positions),
            HirKind::Capture(group) => {
                return self.group(
                    group.name.as_deref().unwrap_or_default(),
                    &group.sub,
                    positions,
                );
            }
            HirKind::Concat(parts) => {
                return parts
                    .iter()
                    .try_fold(positions, |positions, part| self.ends(part, positions));
            }
            HirKind::Alternation(branches) => {
                let mut all = BTreeSet::new();
                for branch in branches {
                    all.extend(self.ends(branch, positions.clone())?);
                }
                return Ok(Vec::from_iter(all));
            }
        }
        Ok(positions)
    }

    fn repeat(&mut self, times: &Repetition, mut positions: Positions) -> Result<Positions> {
        let mut reached = BTreeSet::new();
        for count in 0.. {
            if count >= times.min {
                positions.retain(|at| reached.insert(*at));
            }
            if positions.is_empty() || Some(count) == times.max {
                break;
            }
            positions = self.ends(&times.sub, positions)?;
        }
        Ok(Vec::from_iter(reached))
    }

    fn group(&mut self, name: &str, pattern: &Hir, mut positions: Positions) -> Result<Positions> {
        match name
            .split_once('.')
            .map(|(side, rest)| (side, rest.starts_with("is.")))
        {
            Some(("ahead", must_match)) => {
                for at in std::mem::take(&mut positions) {
                    if self.ends(pattern, vec![at])?.is_empty() != must_match {
                        positions.push(at);
                    }
                }
            }
            Some(("behind", must_match)) => {
                let ends = self.ends_near(pattern, &positions)?;
                positions.retain(|at| ends.binary_search(at).is_ok() == must_match);
            }
            _ => return self.ends(pattern, positions),
        }
        Ok(positions)
    }

    /// The ends of all matches that can end at one of these positions.
    fn ends_near(&mut self, pattern: &Hir, positions: &[usize]) -> Result<Positions> {
        let length = pattern.properties().maximum_len().unwrap_or(usize::MAX);
        let first = positions.first().map_or(0, |at| at.saturating_sub(length));
        self.ends_from(pattern, first, positions.last().copied().unwrap_or(0))
    }
}

/// Moves each position by the length of what matches there, and removes the others.
fn advance(positions: &mut Positions, length_at: impl Fn(usize) -> Option<usize>) {
    positions.retain_mut(|at| length_at(*at).map(|length| *at += length).is_some());
}

fn contains(class: &Class, wanted: char) -> bool {
    match class {
        Class::Unicode(class) => {
            let index = class.ranges().partition_point(|range| range.end() < wanted);
            class
                .ranges()
                .get(index)
                .is_some_and(|range| range.start() <= wanted)
        }
        Class::Bytes(class) => class
            .iter()
            .any(|range| (char::from(range.start())..=char::from(range.end())).contains(&wanted)),
    }
}

fn is_word_boundary(text: &str, at: usize) -> bool {
    let is_word =
        |byte: Option<&u8>| byte.is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    is_word(text.as_bytes()[..at].last()) != is_word(text.as_bytes().get(at))
}
