//! Converts JSON to Avro's binary encoding. A union's value may or may not name its type.

use serde_json::{Map, Value};

use super::logical::{is_decimal, parse_decimal, show_decimal};
use super::{Avro, AvroEncoding, Field, Kind, Logical, Named, Type, is_optional};
use crate::envelope::write_zigzag;
use crate::error::{Error, Result, excerpt, fail};
use crate::limits::{Budget, NESTING_MAX, check_output, descend};
use crate::source::{Literals, parse_json};

struct Writer<'a> {
    named: &'a [Named],
    out: &'a mut Vec<u8>,
    budget: Budget,
    literals: Literals<'a>,
    /// A default has only Avro's own forms: a decimal's bytes, a time's number, a union's bare value.
    is_in_default: bool,
    encoding: AvroEncoding,
    /// Whether the last error asks for an encoding, so that no other branch of a union may be tried.
    needs_encoding: bool,
}

impl Avro {
    fn writer<'a>(&'a self, out: &'a mut Vec<u8>) -> Writer<'a> {
        Writer {
            named: &self.named,
            out,
            budget: Budget::full(),
            literals: Literals::default(),
            is_in_default: false,
            encoding: AvroEncoding::Text,
            needs_encoding: false,
        }
    }

    pub(crate) fn write(
        &self,
        source: &[u8],
        encoding: AvroEncoding,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        let json = &parse_json(source)?;
        let mut writer = Writer {
            literals: Literals::of(source),
            encoding,
            ..self.writer(out)
        };
        match &self.root {
            Type::Bytes(logical) => writer
                .bytes_of(json, *logical, 0)
                .map(|bytes| writer.out.extend(bytes)),
            root => writer.value(root, json, 0),
        }
    }

    pub(super) fn has_valid_default(&self, field: &Field, budget: &mut Budget) -> Result<bool> {
        let mut out = Vec::new();
        let mut writer = self.writer(&mut out);
        std::mem::swap(&mut writer.budget, budget);
        let is_valid = writer.absent(field, 0).is_ok();
        *budget = writer.budget;
        budget.spend(1).map(|()| is_valid)
    }

    pub(crate) fn check_defaults(&self) -> Result<()> {
        let mut out = Vec::new();
        let mut writer = self.writer(&mut out);
        for named in &self.named {
            let Kind::Record(fields) = &named.kind else {
                continue;
            };
            for field in fields.iter().filter(|field| field.default.is_some()) {
                writer
                    .absent(field, 0)
                    .map_err(|error| error.at(&field.name))?;
            }
        }
        Ok(())
    }
}

fn float_of(json: &Value) -> Option<f64> {
    match json.as_str() {
        Some(text @ ("NaN" | "Infinity" | "-Infinity")) => text.parse().ok(),
        _ => json.as_f64(),
    }
}

impl Writer<'_> {
    fn count(&mut self, count: usize) {
        write_zigzag(count as i64, self.out);
    }

    fn with_length(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.out.extend(bytes);
    }

    fn value(&mut self, of: &Type, json: &Value, depth: usize) -> Result<()> {
        self.budget
            .spend(1 + json.as_str().map_or(0, str::len) / 64)?;
        let named = self.named;
        let wrong = || Error(format!("expected {}", excerpt(of.name(named))));
        match (of, json) {
            (Type::Null, Value::Null) => {}
            (Type::Boolean, Value::Bool(value)) => self.out.push(u8::from(*value)),
            (Type::Int(logical) | Type::Long(logical), _) => {
                let text = json.as_str().filter(|_| !self.is_in_default);
                let number = json.as_i64().or_else(|| logical.parse_time(text?));
                if number.is_none()
                    && !self.is_in_default
                    && let Some(example) = logical.show_time(0)
                {
                    if text
                        .is_some_and(|text| Logical::Time { unit_ns: 1 }.parse_time(text).is_some())
                    {
                        fail!(
                            "the time is more precise than its type; shorten it to the form {example}"
                        );
                    }
                    fail!("expected a number, or a time in the form {example}");
                }
                let fits =
                    |number: &i64| matches!(of, Type::Long(_)) || i32::try_from(*number).is_ok();
                write_zigzag(number.filter(fits).ok_or_else(wrong)?, self.out);
            }
            (Type::Float, _) => {
                let number = float_of(json)
                    .filter(|number| number.is_finite() == (*number as f32).is_finite());
                self.out
                    .extend((number.ok_or_else(wrong)? as f32).to_le_bytes());
            }
            (Type::Double, _) => self
                .out
                .extend(float_of(json).ok_or_else(wrong)?.to_le_bytes()),
            (Type::Bytes(logical), _) => {
                let bytes = self.bytes_of(json, *logical, 0)?;
                self.with_length(&bytes);
            }
            (Type::String, Value::String(text)) => self.with_length(text.as_bytes()),
            (Type::Array(of), Value::Array(items)) => {
                let depth = descend(depth, NESTING_MAX)?;
                self.count(items.len());
                for (index, item) in items.iter().enumerate() {
                    self.value(of, item, depth)
                        .map_err(|error| error.at(&index.to_string()))?;
                }
                self.out.extend((!items.is_empty()).then_some(0));
            }
            (Type::Map(of), Value::Object(entries)) => {
                let depth = descend(depth, NESTING_MAX)?;
                self.count(entries.len());
                for (key, value) in entries {
                    self.with_length(key.as_bytes());
                    self.value(of, value, depth)
                        .map_err(|error| error.at(key))?;
                }
                self.out.extend((!entries.is_empty()).then_some(0));
            }
            (Type::Union(branches), _) => self.union(branches, json, depth)?,
            (Type::Named(index), _) => match (&named[*index].kind, json) {
                (Kind::Record(fields), Value::Object(object)) => {
                    self.record(fields, object, depth)?
                }
                (Kind::Enum { symbols, .. }, Value::String(text)) => {
                    self.budget.spend(symbols.len() / 64)?;
                    match symbols.iter().position(|symbol| symbol == text) {
                        Some(index) => self.count(index),
                        None => fail!("the enum has no symbol `{}`", excerpt(text)),
                    }
                }
                (Kind::Fixed(size, logical), _) => match self.bytes_of(json, *logical, *size)? {
                    bytes if bytes.len() == *size => self.out.extend(bytes),
                    _ => fail!("expected {size} bytes"),
                },
                _ => return Err(wrong()),
            },
            _ => return Err(wrong()),
        }
        check_output(self.out.len())
    }

    fn ask_for_encoding(&mut self, problem: &str) -> Error {
        self.needs_encoding = true;
        Error(format!(
            "{problem}; add ?avro_encoding=standard (Avro's JSON encoding) or ?avro_encoding=text \
             to the URL, or set kafka.rest_avro_encoding"
        ))
    }

    /// A decimal is extended to `size` bytes.
    fn bytes_of(&mut self, json: &Value, logical: Logical, size: usize) -> Result<Vec<u8>> {
        check_output(size)?;
        let raw: Option<Vec<u8>> = json
            .as_str()
            .and_then(|text| text.chars().map(|char| u8::try_from(char).ok()).collect());
        let (Logical::Decimal { precision, scale }, false) = (logical, self.is_in_default) else {
            return raw.ok_or_else(|| {
                Error::of("expected bytes, as a string of characters up to \\u00ff")
            });
        };
        let standard =
            || raw.filter(|raw| [0, raw.len()].contains(&size) && is_decimal(raw, precision));
        if self.encoding == AvroEncoding::Standard {
            return standard().ok_or_else(|| Error(format!(
                "the standard encoding expects the bytes of a decimal of at most {precision} digits"
            )));
        }
        let text = match json {
            Value::Number(number) if !number.is_f64() => Some(number.to_string()),
            Value::Number(number) => number
                .as_f64()
                .and_then(|number| self.literals.text_of(number)),
            _ => json.as_str().map(str::to_owned),
        };
        let bytes = text
            .as_ref()
            .and_then(|text| parse_decimal(text, precision, scale));
        // Any text is also a string of bytes, but bytes hardly ever have a point at the scale.
        let is_canonical = |bytes: &Vec<u8>| scale > 0 && show_decimal(bytes, scale) == text;
        if self.encoding == AvroEncoding::Unknown
            && !bytes.as_ref().is_some_and(is_canonical)
            && standard().is_some()
        {
            return Err(self.ask_for_encoding(match bytes {
                Some(_) => "the decimal can be read as text or as bytes",
                None => "the decimal is valid only as bytes",
            }));
        }
        let Some(bytes) = bytes else {
            fail!(
                "expected a decimal of at most {precision} digits, {scale} of them after the point"
            );
        };
        let sign = if bytes[0] >= 0x80 { 0xff } else { 0 };
        Ok([vec![sign; size.saturating_sub(bytes.len())], bytes].concat())
    }

    fn record(
        &mut self,
        fields: &[Field],
        object: &Map<String, Value>,
        depth: usize,
    ) -> Result<()> {
        let depth = descend(depth, NESTING_MAX)?;
        self.budget.spend(fields.len() / 8)?;
        let known = fields
            .iter()
            .filter(|field| object.contains_key(&field.name));
        if known.count() < object.len() {
            self.budget.spend(fields.len() * object.len() / 64)?;
            let is_unknown = |key: &&String| fields.iter().all(|field| field.name != **key);
            fail!(
                "the schema has no field `{}`",
                excerpt(object.keys().find(is_unknown).map_or("", String::as_str))
            );
        }
        for field in fields {
            let written = match object.get(&field.name) {
                Some(value) => self.value(&field.of, value, depth),
                None => self.absent(field, depth),
            };
            written.map_err(|error| error.at(&field.name))?;
        }
        Ok(())
    }

    fn absent(&mut self, field: &Field, depth: usize) -> Result<()> {
        let Some(default) = &field.default else {
            fail!("the field is missing and has no default");
        };
        let before = std::mem::replace(&mut self.is_in_default, true);
        let written = self.value(&field.of, default, depth);
        self.is_in_default = before;
        written.map_err(|error| error.at("default"))
    }

    fn union(&mut self, branches: &[Type], json: &Value, depth: usize) -> Result<()> {
        self.budget.spend(branches.len() / 8)?;
        let only_entry = json
            .as_object()
            .filter(|object| object.len() == 1 && !self.is_in_default)
            .and_then(|object| object.iter().next());
        let tagged = only_entry.and_then(|(name, value)| {
            Some((
                branches
                    .iter()
                    .position(|branch| branch.name(self.named) == name)?,
                value,
            ))
        });
        match (self.encoding, tagged) {
            _ if self.is_in_default || json.is_null() => {}
            (AvroEncoding::Standard, Some((index, value))) => {
                self.count(index);
                return self.value(&branches[index], value, depth);
            }
            (AvroEncoding::Standard, None) => {
                fail!("the standard encoding expects an object that names one of the union's types")
            }
            (AvroEncoding::Unknown, Some((index, value))) => {
                let start = self.out.len();
                self.count(index);
                match self.value(&branches[index], value, depth) {
                    Err(error) if self.needs_encoding => return Err(error),
                    Err(_) => self.out.truncate(start),
                    Ok(()) => {
                        let end = self.out.len();
                        if is_optional(branches)
                            && self.text_union(branches, json, None, depth).is_ok()
                        {
                            return Err(self.ask_for_encoding(
                                "the object's key can be a type's name or a part of the value",
                            ));
                        }
                        self.out.truncate(end);
                        return self.budget.spend(1);
                    }
                }
            }
            _ => {}
        }
        self.text_union(branches, json, tagged, depth)
    }

    /// Writes a value that is not in the standard encoding, and so has only text inside.
    fn text_union(
        &mut self,
        branches: &[Type],
        json: &Value,
        tagged: Option<(usize, &Value)>,
        depth: usize,
    ) -> Result<()> {
        let before = std::mem::replace(&mut self.encoding, AvroEncoding::Text);
        let written = self.first_match(branches, json, tagged, depth);
        self.encoding = before;
        written
    }

    fn first_match(
        &mut self,
        branches: &[Type],
        json: &Value,
        tagged: Option<(usize, &Value)>,
        depth: usize,
    ) -> Result<()> {
        let mut bare = Vec::from_iter(
            (0..branches.len())
                .filter(|index| matches!(branches[*index], Type::Null) == json.is_null()),
        );
        // A number gets the type that keeps most of its digits, and a default the first that fits.
        bare.sort_by_key(|index| match branches[*index] {
            _ if self.is_in_default => 0,
            Type::Bytes(_) | Type::Named(_) if json.is_f64() => 3,
            Type::Float => 2,
            Type::Double => 1,
            _ => 0,
        });
        // The form that decoding prints has precedence.
        let (first, last) = if is_optional(branches) {
            (None, tagged)
        } else {
            (tagged, None)
        };
        let (start, mut problem) = (self.out.len(), None);
        for (index, value) in first
            .into_iter()
            .chain(bare.into_iter().map(|index| (index, json)))
            .chain(last)
        {
            self.count(index);
            let Err(error) = self.value(&branches[index], value, depth) else {
                return Ok(());
            };
            self.budget.spend(1)?;
            self.out.truncate(start);
            problem.get_or_insert(error);
        }
        let problem = problem.filter(|_| is_optional(branches) || tagged.is_some());
        Err(problem.unwrap_or_else(|| Error::of("the value has none of the union's types")))
    }
}
