//! The flags with which `timberline produce` selects schemas.

use clap::Args;

use super::api::RegistryUrl;

#[derive(Debug, Args)]
pub(crate) struct EncodingArgs {
    /// Encode JSON values with the latest schema of the subject TOPIC-value.
    #[arg(long, group = "value_schema", conflicts_with = "file")]
    encode: bool,

    /// Like --encode, with this subject.
    #[arg(
        long,
        value_name = "SUBJECT",
        group = "value_schema",
        conflicts_with = "file"
    )]
    subject: Option<String>,

    /// Encode values with this version instead of the latest.
    #[arg(long, value_name = "N", requires = "value_schema")]
    schema_version: Option<u32>,

    /// The Protobuf message of the values [default: the schema's first].
    #[arg(long, value_name = "NAME", requires = "value_schema")]
    message: Option<String>,

    /// Encode JSON keys with the latest schema of this subject.
    #[arg(long, value_name = "SUBJECT", conflicts_with = "file")]
    key_subject: Option<String>,

    /// The Protobuf message of the keys.
    #[arg(long, value_name = "NAME", requires = "key_subject")]
    key_message: Option<String>,

    #[command(flatten)]
    pub(crate) registry: RegistryUrl,
}

/// A subject, a version and a Protobuf message.
type Choice = (String, String, Option<String>);

pub(super) fn or_latest(version: Option<u32>) -> String {
    version.map_or_else(|| "latest".to_owned(), |number| number.to_string())
}

impl EncodingArgs {
    /// The schemas of the keys and of the values.
    pub(crate) fn choices(&self, topic: &str) -> [Option<Choice>; 2] {
        let value = self
            .subject
            .clone()
            .or_else(|| self.encode.then(|| format!("{topic}-value")));
        [
            self.key_subject
                .clone()
                .map(|subject| (subject, or_latest(None), self.key_message.clone())),
            value.map(|subject| {
                (
                    subject,
                    or_latest(self.schema_version),
                    self.message.clone(),
                )
            }),
        ]
    }
}
