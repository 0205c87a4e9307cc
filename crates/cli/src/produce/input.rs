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
const MARK: &[u8] = b"\xef\xbb\xbf";

/// Byte-order marks of other encodings, longest first because one is a prefix of another.
const OTHER_MARKS: &[(&[u8], &str)] = &[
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
pub(super) fn without_mark(mut text: Bytes) -> Bytes {
    if text.starts_with(MARK) {
        text.advance(MARK.len());
    }
    text
}

/// Splits input into lines and strips the delimiter, which is optional after the last line.
pub(super) struct Lines<R> {
    source: R,
    delimiter: Finder<'static>,
    /// Whether to detect CRLF line endings.
    may_return: bool,
    /// The first line ended with CRLF.
    returns: bool,
    /// The input contains carriage returns but no newline.
    only_returns: bool,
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
            may_return,
            returns: false,
            only_returns: false,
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
    pub(super) fn may_end_in_returns(&self) -> bool {
        self.only_returns
    }

    /// Returns the next line. Calls `waiting` before each read that may block.
    pub(super) fn next_line(
        &mut self,
        mut waiting: impl FnMut(),
    ) -> Result<Option<Bytes>, Failure> {
        while let Some((line, is_ended)) = self.cut(&mut waiting)? {
            self.number += 1;
            let line = match self.number {
                1 => self.first(line, is_ended)?,
                _ => Some(self.without_return(line)),
            };
            if self.number >= self.from {
                return Ok(line);
            }
        }
        if self.number + 1 < self.from {
            let why = format!(
                "the input has {} lines, there is no line {}",
                self.number, self.from
            );
            return Err(Failure::failed(why).reason(BAD_INPUT));
        }
        Ok(None)
    }

    /// Detects the encoding and line ending from the first line. A lone byte-order mark is not a
    /// line.
    fn first(&mut self, line: Bytes, is_ended: bool) -> Result<Option<Bytes>, Failure> {
        if self.is_text() {
            let other = OTHER_MARKS.iter().find(|(mark, _)| line.starts_with(mark));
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
        self.returns = self.may_return && is_ended && line.ends_with(b"\r");
        let inside = &line[..line.len().saturating_sub(1)];
        self.only_returns = self.may_return && !is_ended && memchr::memchr(b'\r', inside).is_some();
        let is_marked = self.is_text() && line.starts_with(MARK);
        if !is_marked {
            return Ok(Some(self.without_return(line)));
        }
        let line = self.without_return(without_mark(line));
        Ok(Some(line).filter(|line| is_ended || !line.is_empty()))
    }

    /// Whether the delimiter ends in a newline. Other delimiters may separate binary data.
    fn is_text(&self) -> bool {
        self.delimiter.needle().ends_with(b"\n")
    }

    fn without_return(&self, mut line: Bytes) -> Bytes {
        if self.returns && line.ends_with(b"\r") {
            line.truncate(line.len() - 1);
        }
        line
    }

    /// Returns the next raw line and whether a delimiter follows it.
    fn cut(&mut self, waiting: &mut impl FnMut()) -> Result<Option<(Bytes, bool)>, Failure> {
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
                .next("Use --file for input that is not line-based."));
            }
            waiting();
            let read = read_into(&mut self.source, &mut self.buffer, READ_BYTES);
            self.ended = read.map_err(unreadable)? == 0;
        }
    }
}

/// Splits input into fixed-size chunks; the last may be shorter.
pub(super) struct Pieces<R> {
    source: R,
    size: usize,
    buffer: BytesMut,
}

impl<R: Read> Pieces<R> {
    pub(super) fn new(source: R, size: usize) -> Pieces<R> {
        Pieces {
            source,
            size,
            buffer: BytesMut::new(),
        }
    }

    /// Returns the next chunk. Calls `waiting` before each read that may block.
    pub(super) fn next_piece(
        &mut self,
        mut waiting: impl FnMut(),
    ) -> Result<Option<Bytes>, Failure> {
        while self.buffer.len() < self.size {
            waiting();
            let room = (self.size - self.buffer.len()).max(READ_BYTES);
            if read_into(&mut self.source, &mut self.buffer, room).map_err(unreadable)? == 0 {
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

/// Appends up to `room` bytes to the buffer. Returns 0 at the end of input.
fn read_into(source: &mut impl Read, buffer: &mut BytesMut, room: usize) -> io::Result<usize> {
    let len = buffer.len();
    buffer.resize(len + room, 0);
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
    fn lines_are_cut_wherever_reads_end() {
        for step in 1..9 {
            assert_eq!(lines(b"a\n\nbc\n", b"\n", step), ["a", "", "bc"]);
            assert_eq!(lines(b"a\nlast", b"\n", step), ["a", "last"]);
            assert_eq!(lines(b"a--b-c--", b"--", step), ["a", "b-c"]);
            assert_eq!(lines(b"a---b", b"--", step), ["a", "-b"]);
            assert_eq!(lines(b"", b"\n", step), [""; 0]);
        }
    }

    #[test]
    fn marks_and_windows_line_ends_are_no_part_of_lines() {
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
    fn text_in_another_encoding_is_refused_and_the_encoding_named() {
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
    fn lines_can_be_read_from_any_on() {
        let from = |from| read(b"\xef\xbb\xbfa\r\nb\r\nc\r\n", &Ending::Newline, from, 4);
        assert_eq!(from(2).unwrap(), ["b", "c"]);
        assert_eq!(from(4).unwrap(), [""; 0]);
        let error = format!("{:?}", from(5).unwrap_err());
        assert!(error.contains("3 lines"), "{error}");
    }

    #[test]
    fn pieces_have_their_size_wherever_reads_end() {
        for step in 1..9 {
            let mut pieces = Pieces::new(Trickle(b"abcdefgh", step), 3);
            let mut all = Vec::new();
            while let Some(piece) = pieces.next_piece(|| {}).unwrap() {
                all.push(piece);
            }
            assert_eq!(all, ["abc", "def", "gh"]);
        }
    }
}
