//! The text of schemas.

use std::cell::OnceCell;
use std::collections::HashMap;

use serde_json::Value;

use crate::error::{Error, Result, fail};
use crate::limits::STEPS_MAX;

/// A schema language.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Apache Avro.
    Avro,
    /// Protocol Buffers, syntax 2 or 3.
    Protobuf,
    /// JSON Schema, drafts 4 to 2020-12.
    Json,
}

impl Format {
    /// All formats.
    pub const ALL: [Format; 3] = [Format::Json, Format::Protobuf, Format::Avro];

    /// The value of `schemaType`.
    pub fn name(self) -> &'static str {
        match self {
            Format::Avro => "AVRO",
            Format::Protobuf => "PROTOBUF",
            Format::Json => "JSON",
        }
    }

    /// Parses `schemaType`, which is absent for Avro.
    pub fn named(name: Option<&str>) -> Option<Format> {
        let name = name.filter(|name| !name.is_empty()).unwrap_or("AVRO");
        Format::ALL.into_iter().find(|format| format.name() == name)
    }
}

/// A referenced schema.
#[derive(Clone, Copy, Debug)]
pub struct Dependency<'a> {
    /// Avro's full name, Protobuf's import path, or the URL in a `$ref`.
    pub name: &'a str,
    /// The schema.
    pub text: &'a str,
}

/// An upper bound on the values that parsing allocates. A container has room for four.
pub(crate) fn count_values(text: &[u8]) -> usize {
    text.iter()
        .map(|byte| usize::from(*byte == b',') + 4 * usize::from(matches!(byte, b'[' | b'{')))
        .sum()
}

/// Parses JSON into a bounded number of values.
pub(crate) fn parse_json(text: &[u8]) -> Result<Value> {
    if 4 * text.len() > STEPS_MAX && count_values(text) > STEPS_MAX {
        fail!("the JSON has too many values");
    }
    serde_json::from_slice(text).map_err(invalid_json)
}

pub(crate) fn invalid_json(cause: impl std::fmt::Display) -> Error {
    Error::of(format_args!("invalid JSON: {cause}"))
}

pub(crate) fn with_sorted_keys(mut value: Value) -> String {
    value.sort_all_objects();
    value.to_string()
}

/// Splits JSON into strings, comments, numbers and single characters.
fn tokens(mut rest: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let mut is_escaped = true;
        let ends_string = |byte| {
            let was_escaped = is_escaped;
            is_escaped = !was_escaped && byte == b'\\';
            !was_escaped && byte == b'"'
        };
        let len = match rest.as_bytes() {
            [b'"', ..] => rest.bytes().position(ends_string).map(|at| at + 1),
            [b'/', b'/', ..] => rest.find(['\n', '\r']),
            [b'/', b'*', ..] => rest[2..].find("*/").map(|at| at + 4),
            [b'0'..=b'9', ..] => {
                rest.find(|char| !matches!(char, '0'..='9' | '.' | 'e' | 'E' | '+' | '-'))
            }
            _ => Some(rest.chars().next()?.len_utf8()),
        };
        let token;
        (token, rest) = rest.split_at(len.unwrap_or(rest.len()));
        Some(token)
    })
}

/// Avro's Java parser accepts comments, and schema files often start with a licence.
pub(crate) fn without_comments(text: &str) -> String {
    tokens(text)
        .map(|token| {
            if token.starts_with("//") || token.starts_with("/*") {
                " "
            } else {
                token
            }
        })
        .collect()
}

/// The unsigned numbers in JSON that are parsed as doubles, with their texts.
fn doubles(text: &str) -> impl Iterator<Item = (f64, &str)> {
    tokens(text)
        .filter(|token| token.starts_with(|first: char| first.is_ascii_digit()))
        .filter(|number| number.parse::<i64>().is_err())
        .filter_map(|number| Some((number.parse().ok()?, number)))
}

fn significant_digits(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    mantissa.replace('.', "").trim_matches('0').to_owned()
}

fn is_exact((parsed, text): (f64, &str)) -> bool {
    significant_digits(&format!("{parsed:e}")) == significant_digits(text)
}

/// Whether parsing and printing the JSON would change the digits of a number.
pub(crate) fn has_inexact_number(text: &str) -> bool {
    !doubles(text).all(is_exact)
}

/// Recovers the digits of the numbers that parsing some JSON has rounded to doubles.
#[derive(Default)]
pub(crate) struct Literals<'a> {
    json: &'a [u8],
    /// By the double's bits. `None` if different numbers were rounded to it.
    texts: OnceCell<HashMap<u64, Option<Literal<'a>>>>,
}

#[derive(Clone, Copy, PartialEq)]
enum Literal<'a> {
    Exact,
    Rounded(&'a str),
}

impl<'a> Literals<'a> {
    pub(crate) fn of(json: &'a [u8]) -> Literals<'a> {
        Literals {
            json,
            texts: OnceCell::new(),
        }
    }

    /// The exact value that was parsed as `number`. Only a rounded one can have an exponent.
    pub(crate) fn text_of(&self, number: f64) -> Option<String> {
        let texts = self.texts.get_or_init(|| {
            let mut texts = HashMap::new();
            for (parsed, text) in doubles(str::from_utf8(self.json).unwrap_or_default()) {
                let literal = if is_exact((parsed, text)) {
                    Literal::Exact
                } else {
                    Literal::Rounded(text)
                };
                texts
                    .entry(parsed.to_bits())
                    .or_insert(Some(literal))
                    .take_if(|known| *known != literal);
            }
            texts
        });
        Some(match (*texts.get(&number.abs().to_bits())?)? {
            Literal::Exact => number.to_string(),
            Literal::Rounded(text) if number.is_sign_negative() => format!("-{text}"),
            Literal::Rounded(text) => text.to_owned(),
        })
    }
}

/// The text to store for `json`, which was parsed from `source`.
pub(crate) fn compact(json: &Value, source: &str) -> String {
    match has_inexact_number(source) {
        true => tokens(source).map(str::trim_ascii).collect(),
        false => json.to_string(),
    }
}
