//! The text of schemas.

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
            [b'/', b'/', ..] => rest.find('\n'),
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

/// Whether parsing and printing the JSON would change the digits of a number.
pub(crate) fn has_inexact_number(text: &str) -> bool {
    let digits = |number: &str| {
        number
            .split(['e', 'E'])
            .next()
            .unwrap_or_default()
            .replace('.', "")
            .trim_matches('0')
            .to_owned()
    };
    let numbers =
        tokens(text).filter(|token| token.starts_with(|first: char| first.is_ascii_digit()));
    numbers
        .filter(|number| number.parse::<i64>().is_err())
        .any(|number| {
            number
                .parse::<f64>()
                .is_ok_and(|parsed| digits(&format!("{parsed:e}")) != digits(number))
        })
}

/// The text to store for `json`, which was parsed from `source`.
pub(crate) fn compact(json: &Value, source: &str) -> String {
    match has_inexact_number(source) {
        true => tokens(source).map(str::trim_ascii).collect(),
        false => json.to_string(),
    }
}
