//! Decodes untrusted bytes.

use bytes::{Buf, Bytes};

use super::Error;

/// Memory limit for a decoded message, excluding its frame.
pub const PREALLOCATED_MAX: usize = 64 << 20;
/// Maximum tagged fields per structure.
const TAGS_MAX: usize = 10_000;
/// Maximum elements per array, as in Kafka.
const ELEMENTS_MAX: usize = 1_000_000;

/// The unread part of a message.
#[derive(Debug)]
pub struct Input {
    bytes: Bytes,
    version: i16,
    flexible: bool,
    budget: usize,
}

impl Input {
    /// Creates a reader for a message of the given version.
    pub fn new(bytes: Bytes, version: i16, flexible: bool) -> Input {
        Input {
            bytes,
            version,
            flexible,
            budget: PREALLOCATED_MAX,
        }
    }

    /// The memory of the arrays that have been read.
    pub(crate) fn allocated(&self) -> usize {
        PREALLOCATED_MAX - self.budget
    }

    /// The message version.
    pub fn version(&self) -> i16 {
        self.version
    }

    /// Whether the version uses the flexible encoding.
    pub fn is_flexible(&self) -> bool {
        self.flexible
    }

    /// The number of unread bytes.
    pub fn left(&self) -> usize {
        self.bytes.len()
    }

    /// Takes `len` bytes without copying.
    ///
    /// # Errors
    /// [`Error::Short`].
    pub fn take(&mut self, len: usize) -> Result<Bytes, Error> {
        match len.checked_sub(self.bytes.len()) {
            None | Some(0) => Ok(self.bytes.split_to(len)),
            Some(missing) => Err(Error::Short(missing)),
        }
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let first = self.bytes.first_chunk::<N>().copied();
        let array = first.ok_or_else(|| Error::Short(N - self.bytes.len()))?;
        self.bytes.advance(N);
        Ok(array)
    }

    /// Reads an unsigned varint.
    ///
    /// # Errors
    /// [`Error::Short`], [`Error::Number`].
    pub fn varint(&mut self) -> Result<u32, Error> {
        let mut value = 0u32;
        for shift in (0..35).step_by(7) {
            let [byte] = self.array::<1>()?;
            let part = u32::from(byte & 0x7f);
            if shift == 28 && part > 0xf {
                return Err(Error::Number);
            }
            value |= part << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(Error::Number)
    }

    /// Reads a length prefix; `None` for null.
    pub(super) fn length(&mut self, short: bool) -> Result<Option<usize>, Error> {
        if self.flexible {
            return Ok((self.varint()? as usize).checked_sub(1));
        }
        let length = match short {
            true => i32::from(i16::from_be_bytes(self.array()?)),
            false => i32::from_be_bytes(self.array()?),
        };
        // Only -1 means null; other negative lengths are invalid.
        match length {
            -1 => Ok(None),
            length => usize::try_from(length)
                .map(Some)
                .map_err(|_| Error::Missing),
        }
    }

    /// Checks `count` against the remaining input and charges `each` bytes per element to the
    /// memory budget.
    pub(super) fn claim(&mut self, count: usize, each: usize) -> Result<(), Error> {
        let left = self.left();
        if count > left {
            return Err(Error::Count { count, left });
        }
        let needed = count
            .checked_mul(each)
            .and_then(|taken| self.budget.checked_sub(taken));
        self.budget = needed
            .filter(|_| count <= ELEMENTS_MAX)
            .ok_or(Error::Parts)?;
        Ok(())
    }

    /// Reads a structure's tagged fields, skipping those that `take` ignores.
    pub(crate) fn tags(
        &mut self,
        mut take: impl FnMut(u32, &mut Input) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if !self.flexible {
            return Ok(());
        }
        let count = self.varint()? as usize;
        if count > TAGS_MAX {
            return Err(Error::Parts);
        }
        for _ in 0..count {
            let tag = self.varint()?;
            let len = self.varint()? as usize;
            let mut field = Input {
                bytes: self.take(len)?,
                version: self.version,
                flexible: self.flexible,
                budget: self.budget,
            };
            take(tag, &mut field)?;
            self.budget = field.budget;
        }
        Ok(())
    }
}
