//! Splits input into lines or chunks without copying, removing byte-order marks and Windows line
//! endings.

use std::io::{self, ErrorKind, Read};

use bytes::{Buf, Bytes, BytesMut};
use memchr::memmem::Finder;

use crate::failure::{BAD_INPUT, Failure};

/// Bytes read at a time.
const READ_BYTES: usize = 1 << 20;
/// Maximum line length in bytes, equal to the producer's maximum record size.
const LINE_BYTES_MAX: usize = 32 << 20;

/// The UTF-8 byte-order mark.
const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

/// Byte-order marks of other encodings, longest first because one is a prefix of another.
const OTHER_BOMS: &[(&[u8], &str)] = &[
    (b"\xff\xfe\0\0", "UTF-32LE"),
    (b"\0\0\xfe\xff", "UTF-32BE"),
    (b"\xff\xfe", "UTF-16LE"),
    (b"\xfe\xff", "UTF-16BE"),
];

/// The line delimiter.
#[derive(Clone, Debug)]
pub(super) enum Ending {
    /// LF. If the first line ends in CRLF, later lines may too.
    Newline,
    /// A custom byte sequence.
    Bytes(Vec<u8>),
}

/// Strips a leading byte-order mark.
pub(super) fn strip_bom(mut text: Bytes) -> Bytes {
    if text.starts_with(UTF8_BOM) {
        text.advance(UTF8_BOM.len());
    }
    text
}

/// Splits input into lines and strips the delimiter, which is optional after the last line.
pub(super) struct Lines<R> {
    source: R,
    delimiter: Finder<'static>,
    /// Whether to detect CRLF line endings.
    detect_crlf: bool,
    /// The first line ended with CRLF.
    uses_crlf: bool,
    /// The first line contains carriage returns.
    cr_only: bool,
    buffer: BytesMut,
    /// No delimiter begins before this position of the buffer.
    searched: usize,
    ended: bool,
    number: u64,
    /// The 1-based number of the first line to return.
    from: u64,
}

impl<R: Read> Lines<R> {
    /// Creates a reader that starts at the 1-based line number `from`.
    pub(super) fn new(source: R, ending: Ending, from: u64) -> Lines<R> {
        let (delimiter, may_return) = match ending {
            Ending::Newline => (b"\n".to_vec(), true),
            Ending::Bytes(bytes) => (bytes, false),
        };
        Lines {
            source,
            delimiter: Finder::new(&delimiter).into_owned(),
            detect_crlf: may_return,
            uses_crlf: false,
            cr_only: false,
            buffer: BytesMut::new(),
            searched: 0,
            ended: false,
            number: 0,
            from,
        }
    }

    /// The 1-based number of the last line returned.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Whether the input appears to use CR line endings. Valid once all input has been read.
    pub(super) fn may_use_cr_endings(&self) -> bool {
        self.cr_only && self.number == 1
    }

    /// Returns the next line. Calls `waiting` before each read that may block.
    pub(super) fn next_line(&mut self, waiting: impl FnMut()) -> Result<Option<Bytes>, Failure> {
        self.next_line_after(waiting, |_| {})
    }

    /// Like [`Lines::next_line`], but passes the lines before the first requested one to `skipped`.
    pub(super) fn next_line_after(
        &mut self,
        mut waiting: impl FnMut(),
        mut skipped: impl FnMut(&[u8]),
    ) -> Result<Option<Bytes>, Failure> {
        while let Some((line, is_ended)) = self.next_raw_line(&mut waiting)? {
            self.number += 1;
            let line = match self.number {
                1 => self.detect_format(line, is_ended)?,
                _ => Some(self.strip_cr(line)),
            };
            if self.number >= self.from {
                return Ok(line);
            }
            skipped(&line.unwrap_or_default());
        }
        if self.number + 1 < self.from {
            let message = format!(
                "the input has {} lines, there is no line {}",
                self.number, self.from
            );
            return Err(Failure::failed(message).reason(BAD_INPUT));
        }
        Ok(None)
    }

    /// Detects the encoding and line ending from the first line. A lone byte-order mark is not a
    /// line.
    fn detect_format(&mut self, line: Bytes, is_ended: bool) -> Result<Option<Bytes>, Failure> {
        if self.is_text() {
            let other = OTHER_BOMS.iter().find(|(mark, _)| line.starts_with(mark));
            if let Some((_, encoding)) = other {
                return Err(Failure::failed(format!(
                    "the input is {encoding} text, as its byte-order mark says, and not UTF-8"
                ))
                .reason(BAD_INPUT)
                .next(format!(
                    "Convert it first: `iconv -f {encoding} -t UTF-8 FILE | timberline produce …`."
                )));
            }
        }
        self.uses_crlf = self.detect_crlf && is_ended && line.ends_with(b"\r");
        let inside = &line[..line.len().saturating_sub(1)];
        self.cr_only = self.detect_crlf && memchr::memchr(b'\r', inside).is_some();
        let is_marked = self.is_text() && line.starts_with(UTF8_BOM);
        if !is_marked {
            return Ok(Some(self.strip_cr(line)));
        }
        let line = self.strip_cr(strip_bom(line));
        Ok(Some(line).filter(|line| is_ended || !line.is_empty()))
    }

    /// Whether the delimiter is a line ending. Other delimiters may separate binary data.
    pub(super) fn is_text(&self) -> bool {
        matches!(self.delimiter.needle(), [.., b'\n'] | b"\r")
    }

    fn strip_cr(&self, mut line: Bytes) -> Bytes {
        if self.uses_crlf && line.ends_with(b"\r") {
            line.truncate(line.len() - 1);
        }
        line
    }

    /// Returns the next raw line and whether a delimiter follows it.
    fn next_raw_line(
        &mut self,
        waiting: &mut impl FnMut(),
    ) -> Result<Option<(Bytes, bool)>, Failure> {
        let width = self.delimiter.needle().len();
        loop {
            if let Some(found) = self.delimiter.find(&self.buffer[self.searched..]) {
                let mut line = self.buffer.split_to(self.searched + found + width);
                line.truncate(line.len() - width);
                self.searched = 0;
                return Ok(Some((line.freeze(), true)));
            }
            if self.ended {
                self.searched = 0;
                let rest = self.buffer.split().freeze();
                return Ok(Some((rest, false)).filter(|(rest, _)| !rest.is_empty()));
            }
            // The buffer may end with a partial delimiter.
            self.searched = (self.buffer.len() + 1).saturating_sub(width);
            if self.buffer.len() > LINE_BYTES_MAX {
                let number = self.number + 1;
                return Err(Failure::failed(format!(
                    "line {number} is longer than {LINE_BYTES_MAX} bytes"
                ))
                .reason(BAD_INPUT)
                .next(match self.detect_crlf && self.buffer.contains(&b'\r') {
true => r"If lines end with carriage returns, use --delimiter '\r'. Use --file for input that is not line-based.",
false => "Use --file for input that is not line-based.", }));
            }
            waiting();
            let read = read_into(&mut self.source, &mut self.buffer, READ_BYTES);
            self.ended = read.map_err(unreadable)? == 0;
        }
    }
}

/// Splits input into fixed-size chunks; the last may be shorter.
pub(super) struct Chunks<R> {
    source: R,
    size: usize,
    buffer: BytesMut,
}

impl<R: Read> Chunks<R> {
    pub(super) fn new(source: R, size: usize) -> Chunks<R> {
        Chunks {
            source,
            size,
            buffer: BytesMut::new(),
        }
    }

    /// Returns the next chunk. Calls `waiting` before each read that may block.
    pub(super) fn next_chunk(
        &mut self,
        mut waiting: impl FnMut(),
    ) -> Result<Option<Bytes>, Failure> {
        while self.buffer.len() < self.size {
            waiting();
            let max_bytes = (self.size - self.buffer.len()).max(READ_BYTES);
            if read_into(&mut self.source, &mut self.buffer, max_bytes).map_err(unreadable)? == 0 {
                let rest = self.buffer.split().freeze();
                return Ok(Some(rest).filter(|rest| !rest.is_empty()));
            }
        }
        Ok(Some(self.buffer.split_to(self.size).freeze()))
    }
}

fn unreadable(error: io::Error) -> Failure {
    Failure::failed(format!("reading the input: {error}")).reason(BAD_INPUT)
}

/// Appends up to `max_bytes` bytes to the buffer. Returns 0 at the end of input.
fn read_into(source: &mut impl Read, buffer: &mut BytesMut, max_bytes: usize) -> io::Result<usize> {
    let len = buffer.len();
    buffer.resize(len + max_bytes, 0);
    loop {
        match source.read(&mut buffer[len..]) {
            Ok(read) => {
                buffer.truncate(len + read);
                return Ok(read);
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => {
                buffer.truncate(len);
                return Err(error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader that returns a few bytes at a time.
    struct Trickle<'a>(&'a [u8], usize);

    impl Read for Trickle<'_> {
        fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
            let len = self.1.min(self.0.len()).min(out.len());
            out[..len].copy_from_slice(&self.0[..len]);
            self.0 = &self.0[len..];
            Ok(len)
        }
    }

    fn read(text: &[u8], ending: &Ending, from: u64, step: usize) -> Result<Vec<Bytes>, Failure> {
        let mut lines = Lines::new(Trickle(text, step), ending.clone(), from);
        let mut all = Vec::new();
        while let Some(line) = lines.next_line(|| {})? {
            all.push(line);
            assert_eq!(lines.number() + 1 - from, all.len() as u64);
        }
        Ok(all)
    }

    fn lines(text: &[u8], delimiter: &[u8], step: usize) -> Vec<Bytes> {
        read(text, &Ending::Bytes(delimiter.to_vec()), 1, step).unwrap()
    }

    #[test]
    fn line_splitting_is_independent_of_read_size() {
        for step in 1..9 {
            assert_eq!(lines(b"a\n\nbc\n", b"\n", step), ["a", "", "bc"]);
            assert_eq!(lines(b"a\nlast", b"\n", step), ["a", "last"]);
            assert_eq!(lines(b"a--b-c--", b"--", step), ["a", "b-c"]);
            assert_eq!(lines(b"a---b", b"--", step), ["a", "-b"]);
            assert_eq!(lines(b"", b"\n", step), [""; 0]);
        }
    }

    #[test]
    fn boms_and_crlf_are_stripped() {
        for step in 1..9 {
            let text = |text: &[u8]| read(text, &Ending::Newline, 1, step).unwrap();
            assert_eq!(text(b"\xef\xbb\xbfa\r\n\r\nb\r\n"), ["a", "", "b"]);
            assert_eq!(text(b"a\r\nb\nc\r"), ["a", "b", "c"]);
            assert_eq!(text(b"a\nb\r\n"), ["a", "b\r"], "the first line has none");
            assert_eq!(text(b"a\r"), ["a\r"], "nor has a line without an end");
            assert_eq!(text(b"\xef\xbb\xbf"), [""; 0]);
            assert_eq!(text(b"\xef\xbb\xbf\n"), [""]);
            assert_eq!(lines(b"\xef\xbb\xbfa\r\n", b"\n", step), ["a\r"]);
            // Binary input may start with bytes that resemble a byte-order mark.
            let bytes = lines(b"\xef\xbb\xbfa\0\xff\xfe\0", b"\0", step);
            assert_eq!(bytes, [&b"\xef\xbb\xbfa"[..], b"\xff\xfe"]);
        }
    }

    #[test]
    fn other_encodings_are_rejected_by_name() {
        for (text, encoding) in [
            (&b"\xff\xfea\0\n\0"[..], "UTF-16LE"),
            (b"\xfe\xff\0a\0\n", "UTF-16BE"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32LE"),
        ] {
            let error = read(text, &Ending::Newline, 1, 3).unwrap_err();
            assert!(format!("{error:?}").contains(encoding), "{error:?}");
        }
    }

    #[test]
    fn reading_can_start_at_any_line() {
        let from = |from| read(b"\xef\xbb\xbfa\r\nb\r\nc\r\n", &Ending::Newline, from, 4);
        assert_eq!(from(2).unwrap(), ["b", "c"]);
        assert_eq!(from(4).unwrap(), [""; 0]);
        let error = format!("{:?}", from(5).unwrap_err());
        assert!(error.contains("3 lines"), "{error}");
    }

    #[test]
    fn chunk_size_is_independent_of_read_size() {
        for step in 1..9 {
            let mut pieces = Chunks::new(Trickle(b"abcdefgh", step), 3);
            let mut all = Vec::new();
            while let Some(piece) = pieces.next_chunk(|| {}).unwrap() {
                all.push(piece);
            }
            assert_eq!(all, ["abc", "def", "gh"]);
        }
    }
}
