//! Makes text safe for a terminal.

use std::io::{self, IsTerminal, Write};

/// Whether a character can control the terminal, or reorder the text around it.
pub(crate) fn is_unsafe(character: char) -> bool {
    character.is_control() || matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces control characters, so that text from other clients cannot control the terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(is_unsafe, "\u{fffd}")
}

/// Like [`printable`], but keeps line breaks.
pub(crate) fn printable_lines(text: &str) -> String {
    text.replace(|c| c != '\n' && is_unsafe(c), "\u{fffd}")
}

/// Where the data of records is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Destination {
    /// Receives escapes for control characters other than line feeds and tabs, and for bytes that
    /// are not UTF-8.
    Terminal,
    /// A file or a pipe, which receives the bytes unchanged.
    Stream,
}

impl Destination {
    pub(crate) fn of_stdout() -> Destination {
        match io::stdout().is_terminal() {
            true => Destination::Terminal,
            false => Destination::Stream,
        }
    }

    pub(crate) fn write(self, out: &mut impl Write, data: &[u8]) -> io::Result<()> {
        if self == Destination::Stream {
            return out.write_all(data);
        }
        for chunk in data.utf8_chunks() {
            write_escaped(out, chunk.valid(), |character| match character.is_ascii() {
                true => [character as u8].escape_ascii().to_string(),
                false => character.escape_unicode().to_string(),
            })?;
            write!(out, "{}", chunk.invalid().escape_ascii())?;
        }
        Ok(())
    }

    /// Writes a value as compact JSON, which itself escapes only the first 32 characters.
    pub(crate) fn write_json(
        self,
        out: &mut impl Write,
        value: &impl serde::Serialize,
    ) -> io::Result<()> {
        match self {
            Destination::Stream => Ok(serde_json::to_writer(out, value)?),
            Destination::Terminal => {
                write_escaped(out, &serde_json::to_string(value)?, |character| {
                    format!("\\u{:04x}", u32::from(character))
                })
            }
        }
    }
}

fn write_escaped(out: &mut impl Write, text: &str, escape: fn(char) -> String) -> io::Result<()> {
    let mut written = 0;
    for (at, found) in text.match_indices(|c| !matches!(c, '\n' | '\t') && is_unsafe(c)) {
        let escaped: String = found.chars().map(escape).collect();
        write!(out, "{}{escaped}", &text[written..at])?;
        written = at + found.len();
    }
    out.write_all(&text.as_bytes()[written..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_terminal_gets_escapes() {
        let data = b"a\tb\n\x1b[2K\r\xc2\x9b\xe2\x80\xae\x9bZo\xc3\xab";
        let written = |destination: Destination| {
            let mut out = Vec::new();
            destination.write(&mut out, data).unwrap();
            out
        };
        assert_eq!(written(Destination::Stream), data);
        assert_eq!(
            String::from_utf8(written(Destination::Terminal)).unwrap(),
            "a\tb\n\\x1b[2K\\r\\u{9b}\\u{202e}\\x9bZoë"
        );
    }

    #[test]
    fn json_for_a_terminal_has_the_same_value() {
        let (value, mut out) = ("\u{1b}\u{7f}\u{9b}\u{202e}ë", Vec::new());
        Destination::Terminal.write_json(&mut out, &value).unwrap();
        let text = String::from_utf8(out).unwrap();
        assert!(!text.contains(is_unsafe), "{text:?}");
        assert_eq!(serde_json::from_str::<String>(&text).unwrap(), value);
    }
}
