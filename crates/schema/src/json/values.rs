//! The types, order and equality of JSON values, for which 1 and 1.0 are the same integer.

use std::cmp::Ordering;

use serde_json::{Number, Value};

/// A set of types.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Types(pub(super) u8);

/// The name of each bit. The last stands for numbers that are not integers.
const NAMES: [&str; 7] = [
    "null", "boolean", "string", "array", "object", "integer", "number",
];

impl Default for Types {
    fn default() -> Types {
        Types((1 << NAMES.len()) - 1)
    }
}

impl Types {
    pub(super) const NONE: Types = Types(0);
    pub(super) const STRING: Types = Types(1 << 2);
    pub(super) const ARRAY: Types = Types(1 << 3);
    pub(super) const OBJECT: Types = Types(1 << 4);
    const INTEGER: Types = Types(1 << 5);
    pub(super) const FRACTION: Types = Types(1 << 6);
    pub(super) const NUMBER: Types = Types(Types::INTEGER.0 | Types::FRACTION.0);

    pub(super) fn named(name: &str) -> Option<Types> {
        let types = Types(1 << NAMES.iter().position(|known| *known == name)?);
        Some(if types == Types::FRACTION {
            Types::NUMBER
        } else {
            types
        })
    }

    pub(super) fn of(value: &Value) -> Types {
        match value {
            Value::Null => Types(1),
            Value::Bool(_) => Types(1 << 1),
            Value::String(_) => Types::STRING,
            Value::Array(_) => Types::ARRAY,
            Value::Object(_) => Types::OBJECT,
            Value::Number(number) if float(number).fract() == 0.0 => Types::INTEGER,
            Value::Number(_) => Types::FRACTION,
        }
    }

    pub(super) fn overlaps(self, other: Types) -> bool {
        self.0 & other.0 != 0
    }

    pub(super) fn each(self) -> impl Iterator<Item = Types> {
        (0..NAMES.len())
            .map(|bit| Types(1 << bit))
            .filter(move |one| self.overlaps(*one))
    }
}

impl std::fmt::Display for Types {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let shown = self
            .each()
            .filter(|one| *one != Types::INTEGER || !self.overlaps(Types::FRACTION));
        f.write_str(&Vec::from_iter(shown.map(|one| NAMES[one.0.ilog2() as usize])).join(" or "))
    }
}

pub(super) fn float(number: &Number) -> f64 {
    number.as_f64().unwrap_or_default()
}

fn integer(number: &Number) -> Option<i128> {
    let value = float(number);
    let is_whole = value.fract() == 0.0 && value.abs() < 1e38;
    number.as_i128().or(is_whole.then_some(value as i128))
}

pub(super) fn compare(left: &Number, right: &Number) -> Ordering {
    match integer(left).zip(integer(right)) {
        Some((left, right)) => left.cmp(&right),
        None => float(left).total_cmp(&float(right)),
    }
}

/// `unit` is positive. Allows for the rounding of decimal fractions, as in 19.99 / 0.01.
pub(super) fn is_multiple(number: &Number, unit: &Number) -> bool {
    if let Some((number, unit)) = integer(number).zip(integer(unit)) {
        return number % unit == 0;
    }
    let quotient = float(number) / float(unit);
    (quotient - quotient.round()).abs() <= 2.0 * f64::EPSILON * quotient.abs()
}

/// A text that is equal for equal values.
pub(super) fn canonical(value: &Value) -> String {
    match value {
        Value::Number(number) => {
            integer(number).map_or_else(|| number.to_string(), |whole| whole.to_string())
        }
        Value::Array(items) => format!(
            "[{}]",
            Vec::from_iter(items.iter().map(canonical)).join(",")
        ),
        Value::Object(object) => {
            let mut entries = Vec::from_iter(
                object
                    .iter()
                    .map(|(key, value)| format!("{key:?}:{}", canonical(value))),
            );
            entries.sort();
            format!("{{{}}}", entries.join(","))
        }
        other => other.to_string(),
    }
}
