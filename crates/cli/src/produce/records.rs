//! Parses JSON records in any layout: one or several per line, or spanning multiple lines,
//! optionally inside an array.

use bytes::{Buf, Bytes, BytesMut};

use super::input::strip_bom;
use crate::failure::{BAD_INPUT, Failure};
use crate::json::{ParseError, RecordJson};

/// Maximum size of a record's JSON text in bytes, including base64 and escapes.
const TEXT_BYTES_MAX: usize = 64 << 20;

/// An incremental parser that takes lines and yields records.
#[derive(Default)]
pub(super) struct Records {
    /// Unparsed input.
    rest: Bytes,
    /// The line on which the unparsed text begins.
    first: u64,
    /// The number of the last line appended.
    last: u64,
    /// Whether the last line may have completed a record.
    may_end: bool,
    /// Whether the last bracket between records has opened an array.
    is_in_array: bool,
}

/// A record and its position in the input.
pub(super) struct LocatedRecord {
    pub(super) json: RecordJson,
    /// The line on which the record begins.
    pub(super) line: u64,
    /// The last completely parsed line.
    pub(super) done: u64,
}

impl Records {
    /// Appends the next input line.
    pub(super) fn push(&mut self, line: Bytes, number: u64) {
        // Concatenated files may contain byte-order marks on any line.
        let line = strip_bom(line);
        self.may_end = memchr::memchr(b'}', &line).is_some();
        self.last = number;
        if self.rest.is_empty() {
            self.rest = line;
            self.first = number;
            return;
        }
        let mut text = BytesMut::from(std::mem::take(&mut self.rest));
        text.extend_from_slice(b"\n");
        text.extend_from_slice(&line);
        self.rest = text.freeze();
    }

    /// Notes whether a line before `--from-line` opens or closes an array. The line may be invalid,
    /// so it is not parsed. Indented brackets are inside records.
    pub(super) fn pass_over(&mut self, line: &[u8]) {
        self.last += 1;
        let line = match self.last == 1 {
            true => line.trim_ascii(),
            false => line.trim_ascii_end(),
        };
        match line {
            [b' ' | b'\t', ..] => {}
            [.., b']'] => self.is_in_array = false,
            [b'[', ..] => self.is_in_array = true,
            _ => {}
        }
    }

    /// Returns the next record if it is completely buffered.
    pub(super) fn next(&mut self) -> Result<Option<LocatedRecord>, Failure> {
        self.skip_between();
        if self.rest.is_empty() || (!self.may_end && self.rest.starts_with(b"{")) {
            return self.check_length();
        }
        match RecordJson::parse(&self.rest) {
            Ok((json, bytes)) => {
                let line = self.first;
                self.skip(bytes);
                self.skip_between();
                let done = self.last - u64::from(!self.rest.is_empty());
                Ok(Some(LocatedRecord { json, line, done }))
            }
            Err(ParseError::Unfinished) => self.check_length(),
            Err(ParseError::Invalid {
                line,
                reason: message,
            }) => {
                let number = self.first + line as u64 - 1;
                Err(bad_line(number, self.first, &message))
            }
        }
    }

    /// Checks that the input does not end inside a record or an array.
    pub(super) fn finish(&self) -> Result<(), Failure> {
        if !self.rest.is_empty() {
            let reason = "the input ends in the middle of this record";
            return Err(bad_line(self.first, self.first, reason));
        }
        match self.is_in_array {
            false => Ok(()),
            true => {
                let reason = "the input is incomplete: it ends before the array's closing `]`";
                Err(bad_line(self.last, self.last + 1, reason))
            }
        }
    }

    fn check_length(&self) -> Result<Option<LocatedRecord>, Failure> {
        match self.rest.len() > TEXT_BYTES_MAX {
            true => Err(bad_line(self.first, self.first, "unterminated record")),
            false => Ok(None),
        }
    }

    /// Skips whitespace, commas and array brackets between records.
    fn skip_between(&mut self) {
        let is_between = |byte: &&u8| byte.is_ascii_whitespace() || b",[]".contains(byte);
        let bytes = self.rest.iter().take_while(is_between).count();
        if let Some(at) = memchr::memrchr2(b'[', b']', &self.rest[..bytes]) {
            self.is_in_array = self.rest[at] == b'[';
        }
        self.skip(bytes);
    }

    fn skip(&mut self, bytes: usize) {
        self.first += memchr::memchr_iter(b'\n', &self.rest[..bytes]).count() as u64;
        self.rest.advance(bytes);
    }
}

/// The error for an invalid line in the record that starts at line `from`. Earlier records were
/// sent.
pub(super) fn bad_line(number: u64, from: u64, reason: &str) -> Failure {
    let failure = Failure::failed(format!("line {number}: {reason}")).reason(BAD_INPUT);
    with_resume_hint(failure, from)
}

pub(crate) fn with_resume_hint(failure: Failure, number: u64) -> Failure {
    match number {
        1 => failure,
        _ => failure.also(&format!(
            "The lines before it are stored: resume with `--from-line {number}`."
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each record's first line and the last fully consumed line, plus any error that
    /// stopped parsing.
    fn read(text: &str) -> (Vec<(u64, u64)>, Option<String>) {
        let mut records = Records::default();
        let mut found = Vec::new();
        for (line, number) in text.split('\n').zip(1..) {
            records.push(Bytes::copy_from_slice(line.as_bytes()), number);
            loop {
                match records.next() {
                    Ok(Some(record)) => found.push((record.line, record.done)),
                    Ok(None) => break,
                    Err(error) => return (found, Some(format!("{error:?}"))),
                }
            }
        }
        let ended = records.finish().err();
        (found, ended.map(|error| format!("{error:?}")))
    }

    #[test]
    fn any_layout_is_accepted() {
        let each_line = "{\"value\":\"a\"}\n\n{\"value\":\"b\"}";
        assert_eq!(read(each_line), (vec![(1, 1), (3, 3)], None));
        let array = "[\n{\"value\":\"a\"},\n{\"value\":\"b\"}\n]";
        assert_eq!(read(array), (vec![(2, 2), (3, 3)], None));
        let one_line = "[{\"value\":\"a\"},{\"value\":\"b\"}]";
        assert_eq!(read(one_line), (vec![(1, 0), (1, 1)], None));
        let spread = "[\n  {\n    \"value\": \"}\"\n  }, {\n    \"headers\": [\n      {\"key\": \"a\"}\n    ]\n  }\n]";
        assert_eq!(read(spread), (vec![(2, 3), (4, 8)], None));
    }

    #[test]
    fn errors_include_the_line_number() {
        for (text, count, part) in [
            (
                "{\"value\":\"a\"}\n{\"value\":\"b\"\n{\"value\":\"c\"}",
                1,
                "line 3",
            ),
            ("{\n\"vlaue\":\"a\"}", 0, "line 2"),
            ("{\"value\":\"a\"}\n{\"value\":", 1, "line 2"),
            (
                "[\n{\"value\":\"a\"},",
                1,
                "line 2: the input is incomplete",
            ),
            (
                "[]\n[{\"value\":\"]\"}",
                1,
                "line 2: the input is incomplete",
            ),
            ("# exported\n{\"value\":\"a\"}", 0, "line 1"),
        ] {
            let (found, ended) = read(text);
            let ended = ended.unwrap();
            assert_eq!(found.len(), count, "{text}");
            assert!(ended.contains(part), "{text}: {ended}");
        }
    }
}
