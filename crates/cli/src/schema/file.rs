//! Reads the schema of `timberline schema register` and `check`.

use std::io::Read;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use crate::failure::Failure;

/// More than any registry accepts.
const FILE_BYTES_MAX: u64 = 8 << 20;

#[derive(Debug, Args)]
pub(super) struct SchemaFile {
    /// The schema's file, or `-` for standard input.
    file: PathBuf,

    /// The schema's type [default: by the file's extension and content].
    #[arg(long = "type", value_name = "TYPE", value_enum, ignore_case = true)]
    kind: Option<Kind>,

    /// A schema that this one imports by NAME; repeatable.
    #[arg(long, value_name = "NAME=SUBJECT:VERSION", value_parser = parse_reference)]
    reference: Vec<Value>,

    /// Ignore the order of Protobuf's fields, and check Avro's defaults.
    #[arg(long)]
    pub(super) normalize: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Kind {
    Avro,
    Protobuf,
    Json,
}

fn parse_reference(text: &str) -> Result<Value, &'static str> {
    let parsed = text.split_once('=').and_then(|(name, rest)| {
        let (subject, version) = rest.rsplit_once(':')?;
        let version: i32 = if version == "latest" {
            -1
        } else {
            version.parse().ok()?
        };
        Some(json!({"name": name, "subject": subject, "version": version}))
    });
    parsed.ok_or("expected NAME=SUBJECT:VERSION, such as money.proto=money:1")
}

impl SchemaFile {
    fn guess_kind(&self, text: &str) -> Option<Kind> {
        let json: Value = serde_json::from_str(text).unwrap_or_default();
        let extension = self
            .file
            .extension()
            .unwrap_or_default()
            .to_ascii_lowercase();
        match (extension.to_str(), json["type"].as_str()) {
            (Some("proto"), _) => Some(Kind::Protobuf),
            (Some("avsc"), _) | (_, Some("record" | "enum" | "fixed")) => Some(Kind::Avro),
            (_, Some("object")) => Some(Kind::Json),
            _ => json.get("$schema").map(|_| Kind::Json),
        }
    }

    /// The body of the request.
    pub(super) fn read(&self) -> Result<Value, Failure> {
        let failed = |error| Failure::failed(format!("reading {}: {error}", self.file.display()));
        let source: Box<dyn Read> = match self.file.as_os_str() == "-" {
            true => Box::new(std::io::stdin()),
            false => Box::new(std::fs::File::open(&self.file).map_err(failed)?),
        };
        let text = std::io::read_to_string(source.take(FILE_BYTES_MAX)).map_err(failed)?;
        if text.len() as u64 == FILE_BYTES_MAX {
            return Err(failed(std::io::ErrorKind::FileTooLarge.into()));
        }
        let text = timberline_text::without_bom(&text);
        let kind = self.kind.or_else(|| self.guess_kind(text));
        let kind = kind.ok_or_else(|| match serde_json::from_str::<Value>(text) {
            Err(error) if text.trim_start().starts_with('{') => {
                Failure::usage(format!("the schema is not valid JSON: {error}"))
                    .next("Correct the file. For Avro with comments, add --type avro.")
            }
            _ => Failure::usage("the schema's type is unknown")
                .next("Add --type avro, protobuf or json."),
        })?;
        Ok(
            json!({"schema": text, "schemaType": format!("{kind:?}").to_uppercase(), "references": self.reference}),
        )
    }
}
