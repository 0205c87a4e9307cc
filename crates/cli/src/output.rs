//! Output formats: tables, JSON, JSON lines and YAML.
//!
//! Fields of the machine-readable formats are stable; table columns are not.

use std::fmt::Write as _;
use std::io::{self, Write};

use clap::ValueEnum;
use comfy_table::{CellAlignment, Table, presets};
use serde::{Serialize, Serializer};
use serde_json::Value;
use serde_saphyr::DoubleQuoted;

use crate::failure::Failure;
use crate::terminal::is_unsafe;
pub(crate) use crate::terminal::{printable, printable_lines};

/// The output format selected with `-o`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// A human-readable table.
    #[default]
    Table,
    /// A table with additional columns.
    Wide,
    /// One JSON document.
    Json,
    /// One JSON object per line.
    Jsonl,
    /// One YAML document.
    Yaml,
}

impl Format {
    /// Whether the format is human-readable.
    pub(crate) fn is_table(self) -> bool {
        matches!(self, Format::Table | Format::Wide)
    }

    /// Whether the format includes the additional table columns.
    pub(crate) fn is_wide(self) -> bool {
        self == Format::Wide
    }
}

/// Prints machine-readable output or human-readable text, depending on the format.
pub(crate) fn print(
    format: Format,
    value: &Value,
    table: impl FnOnce() -> String,
) -> Result<(), Failure> {
    let text = match format {
        Format::Table | Format::Wide => table(),
        Format::Json => pretty(value),
        Format::Jsonl => match value {
            Value::Array(items) => items.iter().fold(String::new(), |mut text, item| {
                let _ = writeln!(text, "{item}");
                text
            }),
            single => format!("{single}\n"),
        },
        Format::Yaml => yaml(value)?,
    };
    print_text(&match format.is_table() {
        true => printable_lines(&text),
        false => escaped(&text),
    })
}

/// Escapes the characters that JSON permits in strings, but a terminal interprets.
pub(crate) fn escaped(json: &str) -> String {
    json.chars()
        .fold(String::with_capacity(json.len()), |mut text, character| {
            match character != '\n' && is_unsafe(character) {
                true => text.push_str(&format!("\\u{:04x}", u32::from(character))),
                false => text.push(character),
            }
            text
        })
}

/// Prints text as it is.
pub(crate) fn print_text(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()?;
    Ok(())
}

fn pretty(value: &Value) -> String {
    format!("{value:#}\n")
}

/// Formats a borderless table. The columns named in `right` are right-aligned.
pub(crate) fn columns(headers: &[&str], right: &[&str], rows: Vec<Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(headers.iter().copied());
    for row in rows {
        table.add_row(row.iter().map(|cell| printable(cell)));
    }
    for (at, header) in headers.iter().enumerate() {
        if let Some(column) = table.column_mut(at) {
            column.set_padding((0, 2));
            if right.contains(header) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
    }
    let mut text = String::new();
    for line in table.lines() {
        let _ = writeln!(text, "{}", line.trim_end());
    }
    text
}

/// Formats name-value pairs, one per line.
pub(crate) fn key_values(pairs: &[(&str, String)]) -> String {
    let width = pairs.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    pairs.iter().fold(String::new(), |mut text, (name, value)| {
        let _ = writeln!(text, "{name:width$}  {}", printable(value));
        text
    })
}

fn yaml(value: &Value) -> Result<String, Failure> {
    serde_saphyr::to_string(&Quoted(value)).map_err(|error| Failure::failed(error.to_string()))
}

/// Puts strings in double quotes, the only style in which YAML interprets [`escaped`] characters.
struct Quoted<'a>(&'a Value);

impl Serialize for Quoted<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::String(text) => DoubleQuoted(text).serialize(serializer),
            Value::Array(items) => serializer.collect_seq(items.iter().map(Quoted)),
            Value::Object(fields) => {
                serializer.collect_map(fields.iter().map(|(key, field)| (key, Quoted(field))))
            }
            other => other.serialize(serializer),
        }
    }
}

/// Quotes a name for a suggested shell command.
pub(crate) fn shell_word(name: &str) -> String {
    // Only a NUL byte cannot be quoted, and no argument contains one.
    shlex::try_quote(name).unwrap_or_default().into_owned()
}

/// A field that is empty if it has no value.
pub(crate) fn present(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

/// A table's cell for such a field.
pub(crate) fn or_dash(text: &str) -> String {
    present(text).unwrap_or_else(|| "-".to_owned())
}

pub(crate) fn warn(message: &str) {
    let _ = writeln!(std::io::stderr(), "warning: {}", printable(message));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn yaml_nests_and_strings_keep_their_value() {
        let value = json!([
            {"name": "a: b", "parts": [{"m": 1, "list": []}, {"m": 2}], "none": null},
            {"name": "c\u{202e}\nd", "inner": {"x.y": true, "no": "no"}},
            7
        ]);
        let expected = r#"- name: "a: b"
  parts:
  - m: 1
    list: []
  - m: 2
  none: null
- name: "c\u202e\nd"
  inner:
    x.y: true
    "no": "no"
- 7
"#;
        assert_eq!(escaped(&yaml(&value).unwrap()), expected);
    }

    #[test]
    fn a_name_cannot_control_the_terminal_or_add_a_line() {
        let name = "a\u{1b}[2J\u{9b}\u{202e}\nb";
        let shown = "a\u{fffd}[2J\u{fffd}\u{fffd}\u{fffd}b";
        assert_eq!(
            columns(&["N"], &[], vec![vec![name.into()]]),
            format!("N\n{shown}\n")
        );
        assert_eq!(key_values(&[("n", name.into())]), format!("n  {shown}\n"));
        let json = escaped(&pretty(&json!(name)));
        assert!(json.is_ascii() && serde_json::from_str::<String>(&json).unwrap() == name);
    }

    #[test]
    fn columns_are_aligned_without_trailing_blanks() {
        let text = columns(
            &["NAME", "N"],
            &["N"],
            vec![
                vec!["long name".to_owned(), "1".to_owned()],
                vec!["x".to_owned(), "10".to_owned()],
            ],
        );
        assert_eq!(text, "NAME        N\nlong name   1\nx          10\n");
    }
}
