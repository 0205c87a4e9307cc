//! Avro's rules of schema resolution, applied to every value that a writer can produce.

use std::collections::{HashMap, HashSet};

use super::{Avro, Field, Kind, Named, Type, split_name};
use crate::error::{Error, Result, excerpt};
use crate::limits::{Budget, PROBLEMS_MAX, RECURSION_MAX, descend};

struct Comparison<'a> {
    reader: &'a Avro,
    writer: &'a [Named],
    /// The results for pairs of named types. A pair in progress has no problems.
    known: HashMap<(usize, usize), Vec<Error>>,
    budget: Budget,
}

impl Avro {
    pub(crate) fn problems_reading(&self, writer: &Avro) -> Result<Vec<Error>> {
        let mut comparison = Comparison {
            reader: self,
            writer: &writer.named,
            known: HashMap::new(),
            budget: Budget::full(),
        };
        comparison.types(&self.root, &writer.root, 0)
    }
}

fn names_match(reader: &Named, writer: &Named) -> bool {
    let ((namespace, name), written) = (split_name(&reader.name), split_name(&writer.name));
    let is_alias = |alias: &String| alias.rsplit_once('.').unwrap_or((namespace, alias)) == written;
    std::mem::discriminant(&reader.kind) == std::mem::discriminant(&writer.kind)
        && (name == written.1 || reader.aliases.iter().any(is_alias))
}

impl Comparison<'_> {
    /// The steps for matching a reader's type.
    fn cost(&self, reader: &Type) -> usize {
        match reader {
            Type::Named(index) => 1 + self.reader.named[*index].aliases.len(),
            _ => 1,
        }
    }

    /// Whether a reader would try to resolve these types, of which neither is a union.
    fn matches(&self, reader: &Type, writer: &Type) -> bool {
        use Type::{Bytes, Double, Float, Int, Long, String};
        match (reader, writer) {
            (Type::Named(reader), Type::Named(writer)) => {
                names_match(&self.reader.named[*reader], &self.writer[*writer])
            }
            (Long(_), Int(_))
            | (Float | Double, Int(_) | Long(_) | Float)
            | (Bytes(_), String)
            | (String, Bytes(_)) => true,
            _ => std::mem::discriminant(reader) == std::mem::discriminant(writer),
        }
    }

    fn types(&mut self, reader: &Type, writer: &Type, depth: usize) -> Result<Vec<Error>> {
        self.budget.spend(self.cost(reader))?;
        let depth = descend(depth, RECURSION_MAX)?;
        let (read, written) = (reader.name(&self.reader.named), writer.name(self.writer));
        let mismatch = || {
            vec![Error(format!(
                "the reader's {} cannot read the writer's {}",
                excerpt(read),
                excerpt(written)
            ))]
        };
        match (reader, writer) {
            (_, Type::Union(branches)) => {
                let mut problems = Vec::new();
                for branch in branches {
                    problems.extend(self.types(reader, branch, depth)?);
                    problems.truncate(PROBLEMS_MAX);
                }
                Ok(problems)
            }
            (Type::Union(branches), _) => {
                self.budget
                    .spend(branches.iter().map(|branch| self.cost(branch)).sum())?;
                let matching = branches
                    .iter()
                    .filter(|branch| self.matches(branch, writer));
                match matching.min_by_key(|branch| branch.name(&self.reader.named) != written) {
                    Some(branch) => self.types(branch, writer, depth),
                    None => Ok(mismatch()),
                }
            }
            _ if !self.matches(reader, writer) => Ok(mismatch()),
            (Type::Array(reader), Type::Array(writer)) | (Type::Map(reader), Type::Map(writer)) => {
                self.types(reader, writer, depth)
            }
            (Type::Named(reader), Type::Named(writer)) => self.named((*reader, *writer), depth),
            _ => Ok(Vec::new()),
        }
    }

    fn named(&mut self, pair: (usize, usize), depth: usize) -> Result<Vec<Error>> {
        if let Some(known) = self.known.get(&pair) {
            return Ok(known.clone());
        }
        self.known.insert(pair, Vec::new());
        let problems = match (&self.reader.named[pair.0].kind, &self.writer[pair.1].kind) {
            (Kind::Record(reader), Kind::Record(writer)) => self.fields(reader, writer, depth)?,
            (Kind::Fixed(read, _), Kind::Fixed(written, _)) if read != written => vec![Error(
                format!("the reader expects {read} bytes, but the writer has {written}"),
            )],
            (
                Kind::Enum {
                    symbols,
                    has_default: false,
                },
                Kind::Enum {
                    symbols: written, ..
                },
            ) => {
                self.budget.spend(symbols.len() + written.len())?;
                let known: HashSet<_> = symbols.iter().collect();
                let missing = written
                    .iter()
                    .filter(|symbol| !known.contains(symbol))
                    .take(PROBLEMS_MAX);
                missing
                    .map(|symbol| {
                        Error(format!(
                            "the reader's enum has neither the symbol `{}` nor a default",
                            excerpt(symbol)
                        ))
                    })
                    .collect()
            }
            _ => Vec::new(),
        };
        self.known.insert(pair, problems.clone());
        Ok(problems)
    }

    fn fields(&mut self, reader: &[Field], writer: &[Field], depth: usize) -> Result<Vec<Error>> {
        self.budget.spend(reader.len() + writer.len())?;
        let written: HashMap<_, _> = writer
            .iter()
            .map(|field| (&field.name, &field.of))
            .collect();
        let mut unclaimed = written.clone();
        for field in reader {
            unclaimed.remove(&field.name);
        }
        let mut problems = Vec::new();
        for field in reader {
            self.budget.spend(field.aliases.len())?;
            let by_alias = field
                .aliases
                .iter()
                .filter_map(|alias| unclaimed.remove(alias));
            let mut sources = written
                .get(&field.name)
                .copied()
                .into_iter()
                .chain(by_alias);
            let found = match sources.next() {
                Some(_) if sources.next().is_some() => vec![Error::of(
                    "its name and aliases match several of the writer's fields",
                )],
                Some(of) => self.types(&field.of, of, depth)?,
                None if self.reader.has_valid_default(field, &mut self.budget)? => continue,
                None => vec![Error::of(
                    "the writer lacks this field, and the reader has no valid default for it",
                )],
            };
            problems.extend(found.into_iter().map(|problem| problem.at(&field.name)));
            if problems.len() >= PROBLEMS_MAX {
                break;
            }
        }
        Ok(problems)
    }
}
