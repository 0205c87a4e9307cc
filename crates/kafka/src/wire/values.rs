//! Encodings of numbers, strings, bytes and arrays.

use bytes::Bytes;
use uuid::Uuid;

use super::output::total;
use super::{Error, Input, Nullable, Output, Wire};

/// Maximum string length in non-flexible versions.
const TEXT_MAX: usize = i16::MAX as usize;

/// A sequence of record batches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Records(pub Vec<Bytes>);

macro_rules! numbers {
    ($($number:ty),*) => {$(
        impl Wire for $number {
            fn read(input: &mut Input) -> Result<Self, Error> {
                Ok(<$number>::from_be_bytes(input.array()?))
            }

            fn write(&self, output: &mut Output) {
                output.put(&self.to_be_bytes());
            }
        }
    )*};
}
numbers!(i8, i16, u16, i32, i64, f64);

impl Wire for bool {
    fn read(input: &mut Input) -> Result<Self, Error> {
        Ok(i8::read(input)? != 0)
    }

    fn write(&self, output: &mut Output) {
        i8::from(*self).write(output);
    }
}

impl Wire for Uuid {
    fn read(input: &mut Input) -> Result<Self, Error> {
        Ok(Uuid::from_bytes(input.array()?))
    }

    fn write(&self, output: &mut Output) {
        output.put(self.as_bytes());
    }
}

/// Truncates a string to fit a 16-bit length.
fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_MAX)]
}

impl Nullable for String {
    fn read_option(input: &mut Input) -> Result<Option<Self>, Error> {
        let Some(length) = input.length(true)? else {
            return Ok(None);
        };
        let bytes = input.take(length)?;
        let text = std::str::from_utf8(&bytes).map_err(|_| Error::Text)?;
        Ok(Some(text.to_owned()))
    }

    fn write_option(value: Option<&Self>, output: &mut Output) {
        let text = value.map(|text| match output.is_flexible() {
            true => text.as_str(),
            false => shortened(text),
        });
        output.length(text.map(str::len), true);
        output.put(text.unwrap_or_default().as_bytes());
    }
}

impl Nullable for Bytes {
    fn read_option(input: &mut Input) -> Result<Option<Self>, Error> {
        let length = input.length(false)?;
        length.map(|length| input.take(length)).transpose()
    }

    fn write_option(value: Option<&Self>, output: &mut Output) {
        output.length(value.map(Bytes::len), false);
        if let Some(bytes) = value {
            output.piece(bytes.clone());
        }
    }
}

impl Nullable for Records {
    fn read_option(input: &mut Input) -> Result<Option<Self>, Error> {
        let bytes = Bytes::read_option(input)?;
        Ok(bytes.map(|bytes| match bytes.is_empty() {
            true => Records::default(),
            false => Records(vec![bytes]),
        }))
    }

    fn write_option(value: Option<&Self>, output: &mut Output) {
        output.length(value.map(|records| total(&records.0)), false);
        for batch in value.into_iter().flat_map(|records| &records.0) {
            output.piece(batch.clone());
        }
    }
}

impl<T: Wire> Nullable for Vec<T> {
    fn read_option(input: &mut Input) -> Result<Option<Self>, Error> {
        let Some(count) = input.length(false)? else {
            return Ok(None);
        };
        input.claim(count, size_of::<T>())?;
        let mut list = Vec::with_capacity(count);
        for _ in 0..count {
            list.push(T::read(input)?);
        }
        Ok(Some(list))
    }

    fn write_option(value: Option<&Self>, output: &mut Output) {
        output.length(value.map(Vec::len), false);
        for element in value.into_iter().flatten() {
            element.write(output);
        }
    }
}

macro_rules! with_null {
    ($([$($generic:tt)*] $type:ty;)*) => {$(
        impl $($generic)* Wire for $type {
            fn read(input: &mut Input) -> Result<Self, Error> {
                Self::read_option(input)?.ok_or(Error::Missing)
            }

            fn write(&self, output: &mut Output) {
                Self::write_option(Some(self), output);
            }
        }
    )*};
}
with_null! {
    [] String;
    [] Bytes;
    [] Records;
    [<T: Wire>] Vec<T>;
}

impl<T: Nullable> Wire for Option<T> {
    fn read(input: &mut Input) -> Result<Self, Error> {
        T::read_option(input)
    }

    fn write(&self, output: &mut Output) {
        T::write_option(self.as_ref(), output);
    }
}
