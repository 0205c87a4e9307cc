//! Checks Avro's binary encoding, and optionally prints it as JSON.

use serde::Serialize;

use super::logical::show_decimal;
use super::{Avro, Kind, Logical, Named, Type, is_optional};
use crate::envelope::{read_zigzag, take, utf8};
use crate::error::{Error, Result, fail};
use crate::limits::{Budget, NESTING_MAX, check_output, descend};

struct Reader<'a, const PRINTS: bool> {
    named: &'a [Named],
    input: &'a [u8],
    out: Vec<u8>,
    budget: Budget,
}

impl Avro {
    /// Returns JSON if `PRINTS`, and otherwise allocates nothing.
    pub(crate) fn read<const PRINTS: bool>(&self, input: &[u8]) -> Result<String> {
        let mut reader = Reader::<PRINTS> {
            named: &self.named,
            input,
            out: Vec::new(),
            budget: Budget::for_payload(input),
        };
        match &self.root {
            // Confluent's serializers omit the length of such a payload.
            Type::Bytes(logical) => reader.bytes(input.len() as i64, *logical)?,
            root => reader.value(root, 0)?,
        }
        if !reader.input.is_empty() {
            fail!("{} bytes follow the end of the data", reader.input.len());
        }
        String::from_utf8(reader.out).map_err(Error::of)
    }
}

impl<'a, const PRINTS: bool> Reader<'a, PRINTS> {
    fn punctuate(&mut self, sign: u8) {
        if PRINTS {
            self.out.push(sign);
        }
    }

    /// Ends an array or object, each of whose items is followed by a comma.
    fn close(&mut self, sign: u8) {
        self.out.pop_if(|last| *last == b',');
        self.punctuate(sign);
    }

    fn print(&mut self, value: impl Serialize) -> Result<()> {
        if PRINTS {
            serde_json::to_writer(&mut self.out, &value).map_err(Error::of)?;
            check_output(self.out.len())?;
        }
        Ok(())
    }

    fn long(&mut self) -> Result<i64> {
        read_zigzag(&mut self.input)
    }

    fn fixed<const N: usize>(&mut self) -> Result<[u8; N]> {
        take(&mut self.input, N as i64)?
            .try_into()
            .map_err(Error::of)
    }

    fn string(&mut self) -> Result<&'a str> {
        let len = self.long()?;
        utf8(take(&mut self.input, len)?)
    }

    fn choose<T>(&mut self, choices: &'a [T], of: &str) -> Result<&'a T> {
        let index = self.long()?;
        match usize::try_from(index)
            .ok()
            .and_then(|index| choices.get(index))
        {
            Some(choice) => Ok(choice),
            None => fail!("the {of} has no index {index}"),
        }
    }

    fn value(&mut self, of: &'a Type, depth: usize) -> Result<()> {
        self.budget.spend(1)?;
        match of {
            Type::Null => self.print(()),
            Type::Boolean => match self.fixed()? {
                [byte @ (0 | 1)] => self.print(byte == 1),
                [byte] => fail!("{byte} is not a boolean"),
            },
            Type::Int(logical) | Type::Long(logical) => {
                let number = self.long()?;
                if matches!(of, Type::Int(_)) && i32::try_from(number).is_err() {
                    fail!("{number} is too large for an int");
                }
                match PRINTS.then(|| logical.show_time(number)).flatten() {
                    Some(time) => self.print(time),
                    None => self.print(number),
                }
            }
            Type::Float => self
                .fixed()
                .and_then(|bytes| self.float(f32::from_le_bytes(bytes))),
            Type::Double => self
                .fixed()
                .and_then(|bytes| self.float(f64::from_le_bytes(bytes))),
            Type::Bytes(logical) => self.long().and_then(|len| self.bytes(len, *logical)),
            Type::String => self.string().and_then(|text| self.print(text)),
            Type::Array(items) => self.blocks(items, false, depth),
            Type::Map(values) => self.blocks(values, true, depth),
            Type::Union(branches) => {
                let branch = self.choose(branches, "union")?;
                if is_optional(branches) || matches!(branch, Type::Null) {
                    return self.value(branch, depth);
                }
                self.punctuate(b'{');
                self.member(branch.name(self.named), branch, depth)?;
                self.close(b'}');
                Ok(())
            }
            Type::Named(index) => match &self.named[*index].kind {
                Kind::Enum { symbols, .. } => self
                    .choose(symbols, "enum")
                    .and_then(|symbol| self.print(symbol)),
                Kind::Fixed(size, logical) => self.bytes(*size as i64, *logical),
                Kind::Record(fields) => {
                    let depth = descend(depth, NESTING_MAX)?;
                    self.punctuate(b'{');
                    for field in fields {
                        self.member(&field.name, &field.of, depth)?;
                    }
                    self.close(b'}');
                    Ok(())
                }
            },
        }
    }

    fn member(&mut self, name: &str, of: &'a Type, depth: usize) -> Result<()> {
        self.print(name)?;
        self.punctuate(b':');
        self.value(of, depth).map_err(|error| error.at(name))?;
        self.punctuate(b',');
        Ok(())
    }

    fn float(&mut self, number: impl Serialize + Into<f64> + Copy) -> Result<()> {
        match number.into() {
            f64::INFINITY => self.print("Infinity"),
            f64::NEG_INFINITY => self.print("-Infinity"),
            other if other.is_nan() => self.print("NaN"),
            _ => self.print(number),
        }
    }

    fn bytes(&mut self, len: i64, logical: Logical) -> Result<()> {
        let bytes = take(&mut self.input, len)?;
        match logical {
            _ if !PRINTS => Ok(()),
            Logical::Decimal { scale, .. } => match show_decimal(bytes, scale) {
                Some(text) => self.print(text),
                None => fail!("the decimal exceeds its precision"),
            },
            // Avro's JSON encoding has one character for each byte.
            _ => self.print(String::from_iter(bytes.iter().copied().map(char::from))),
        }
    }

    fn blocks(&mut self, items: &'a Type, is_map: bool, depth: usize) -> Result<()> {
        let (depth, mut index) = (descend(depth, NESTING_MAX)?, 0);
        self.punctuate(if is_map { b'{' } else { b'[' });
        loop {
            let count = self.long()?;
            if count == 0 {
                self.close(if is_map { b'}' } else { b']' });
                return Ok(());
            }
            // Readers use this size to skip the block.
            let size = (count < 0).then(|| self.long()).transpose()?;
            let before = self.input.len();
            for _ in 0..count.unsigned_abs() {
                if is_map {
                    self.string()
                        .and_then(|key| self.member(key, items, depth))?;
                } else {
                    self.value(items, depth)
                        .map_err(|error| error.at(&index.to_string()))?;
                    self.punctuate(b',');
                    index += 1;
                }
            }
            if size.is_some_and(|size| size != (before - self.input.len()) as i64) {
                fail!("a block does not have its stated size");
            }
        }
    }
}
