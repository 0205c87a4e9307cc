//! A schema's regular expressions, compiled at their first use.

use std::sync::OnceLock;

use regex::{Regex, RegexBuilder};
use regex_syntax::hir::{Hir, HirKind, Look};

use super::lookaround::{GROUPS, Lookaround};
use crate::error::{Result, excerpt, fail};
use crate::limits::Budget;

/// A pattern counts as the first of these sizes into which it compiles.
const SIZES: [usize; 5] = [64 << 10, 256 << 10, 1 << 20, 4 << 20, 16 << 20];
const TOTAL_BYTES_MAX: usize = 64 << 20;
/// What one Unicode or case-insensitive class counts as, because it takes long to build.
const CLASS_BYTES: usize = 256 << 10;
/// The size of a parsed pattern, for each byte of its source.
const TREE_BYTES: usize = 256;
const SOURCE_BYTES_MAX: usize = 8 << 10;
/// The pairs of a byte and a position in the pattern that make one step.
const PAIRS_PER_STEP: usize = 64;

#[derive(Default)]
pub(super) struct Patterns {
    pub(super) sources: Vec<String>,
    compiled: OnceLock<Vec<Option<Compiled>>>,
}

enum Compiled {
    /// For the engine with linear run time, with the number of positions.
    Linear(Regex, usize),
    Lookaround(Lookaround),
}

impl Patterns {
    pub(super) fn memory_bytes(&self) -> usize {
        let size = |source: &String| {
            if source.contains('{') {
                SIZES[3]
            } else {
                SIZES[0]
            }
        };
        TOTAL_BYTES_MAX.min(self.sources.iter().map(size).sum()) / 4
    }

    pub(super) fn is_match(&self, index: usize, text: &str, budget: &mut Budget) -> Result<bool> {
        match self.get(index)? {
            Compiled::Linear(regex, positions) => {
                budget.spend(1 + text.len().saturating_mul(*positions) / PAIRS_PER_STEP)?;
                Ok(regex.is_match(text))
            }
            Compiled::Lookaround(pattern) => pattern.is_match(text, budget),
        }
    }

    pub(super) fn check(&self) -> Result<()> {
        (0..self.sources.len()).try_for_each(|index| self.get(index).map(drop))
    }

    fn get(&self, index: usize) -> Result<&Compiled> {
        let compiled = self.compiled.get_or_init(|| {
            let mut room = TOTAL_BYTES_MAX;
            self.sources
                .iter()
                .map(|source| compile(source, &mut room))
                .collect()
        });
        let Some(pattern) = &compiled[index] else {
            fail!(
                "the pattern `{}` is invalid, exceeds a limit, or has backreferences",
                excerpt(&self.sources[index])
            );
        };
        Ok(pattern)
    }
}

fn compile(source: &str, room: &mut usize) -> Option<Compiled> {
    let source = translate(Some(source).filter(|source| source.len() <= SOURCE_BYTES_MAX)?);
    let has_flags = source
        .split("(?")
        .skip(1)
        .any(|group| group.starts_with(char::is_alphabetic));
    let classes = if has_flags {
        source.matches(['[', '\\']).count()
    } else {
        source.to_ascii_lowercase().matches("\\p").count()
    };
    *room = room.checked_sub(classes * CLASS_BYTES)?;
    if GROUPS
        .iter()
        .any(|(_, name)| source.contains(&format!("(?<{name}")))
    {
        *room = room.checked_sub(SIZES[0].max(source.len() * TREE_BYTES))?;
        return Lookaround::parse(&source).map(Compiled::Lookaround);
    }
    let (mut builder, before) = (RegexBuilder::new(&source), *room);
    for size in SIZES {
        *room = before.checked_sub(size)?;
        match builder.dfa_size_limit(SIZES[0]).size_limit(size).build() {
            Err(regex::Error::CompiledTooBig(_)) => {}
            built => {
                return Some(Compiled::Linear(
                    built.ok()?,
                    positions(&regex_syntax::parse(&source).ok()?),
                ));
            }
        }
    }
    None
}

/// The number of places in a pattern at which a search can be at the same time.
fn positions(pattern: &Hir) -> usize {
    // A repetition of one class at the start of the text is entered only once.
    if let HirKind::Concat(parts) = pattern.kind()
        && let [start, first, rest @ ..] = &parts[..]
        && *start.kind() == HirKind::Look(Look::Start)
        && let HirKind::Repetition(times) = first.kind()
        && matches!(times.sub.kind(), HirKind::Class(_))
    {
        return rest.iter().map(positions).fold(1, usize::saturating_add);
    }
    let inner = pattern
        .kind()
        .subs()
        .iter()
        .map(positions)
        .fold(0, usize::saturating_add);
    match pattern.kind() {
        HirKind::Repetition(times) => {
            inner.saturating_mul(times.max.unwrap_or(times.min).max(1) as usize)
        }
        HirKind::Literal(text) => text.0.len(),
        _ => inner.max(1),
    }
}

/// Converts from ECMA-262, whose `\d` and `\w` are ASCII and whose classes have no operators.
fn translate(source: &str) -> String {
    let source = [r"\uD800-\uDFFF", r"\ud800-\udfff"]
        .iter()
        .fold(source.to_owned(), |source, surrogates| {
            source.replace(surrogates, "\u{10000}-\u{10ffff}")
        });
    let (mut out, mut chars, mut is_in_class) = (String::new(), source.chars(), false);
    while let Some(char) = chars.next() {
        let follows = |endings: &[&str]| endings.iter().any(|ending| out.ends_with(ending));
        match char {
            '\\' => match chars.next() {
                Some('d') => out += "[0-9]",
                Some('D') => out += "[^0-9]",
                Some('w') => out += "[0-9A-Za-z_]",
                Some('W') => out += "[^0-9A-Za-z_]",
                Some('0') => out += r"\x00",
                Some('b') if !is_in_class => out += r"(?-u:\b)",
                Some(literal @ ('<' | '>')) => out.push(literal),
                other => out.extend(std::iter::once(char).chain(other)),
            },
            '(' if !is_in_class => {
                out.push(char);
                if let Some((opening, name)) = GROUPS
                    .iter()
                    .find(|(opening, _)| chars.as_str().starts_with(opening))
                {
                    chars.nth(opening.len() - 1);
                    out += &format!("?<{name}{}>", out.len());
                }
            }
            '[' | '&' | '~' if is_in_class => out.extend(['\\', char]),
            '[' if chars.as_str().starts_with("^]") => {
                chars.nth(1);
                out += r"[\s\S]";
            }
            '-' if is_in_class && follows(&[r"\s", r"\S", "9]", "_]", "-"]) => out += r"\x2d",
            '{' if !chars.as_str().starts_with(char::is_numeric)
                && !follows(&[r"\p", r"\P", r"\u"]) =>
            {
                out += r"\{"
            }
            _ => {
                is_in_class = char == '[' || is_in_class && char != ']';
                out.push(char);
            }
        }
    }
    out
}
