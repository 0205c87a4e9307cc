//! The KEY=VALUE options of the console producer and consumer. None is ignored unless it only tunes.

use std::collections::BTreeMap;
use std::path::Path;

use super::{UNSUPPORTED, configs};
use crate::failure::Failure;

/// Every write is idempotent and fully acknowledged, whatever these say.
const TUNING: [&str; 9] = [
    "acks",
    "batch.size",
    "client.id",
    "enable.idempotence",
    "group.protocol",
    "linger.ms",
    "max.poll.records",
    "max.request.size",
    "retries",
];

const SEPARATORS: [char; 4] = ['=', ':', ' ', '\t'];

pub(super) struct Properties(BTreeMap<String, String>);

impl Properties {
    pub(super) fn parse(options: &[String]) -> Result<Properties, Failure> {
        // A separator may be a space, so the value is not trimmed.
        let pair = |text: &String| {
            Ok((
                configs::setting(text)?.0,
                text.split_once('=').unwrap_or_default().1.to_owned(),
            ))
        };
        options
            .iter()
            .map(pair)
            .collect::<Result<_, _>>()
            .map(Properties)
    }

    /// Adds those properties of a file that no option has set.
    pub(super) fn with_file(mut self, path: Option<&Path>) -> Result<Properties, Failure> {
        let Some(path) = path else { return Ok(self) };
        let text = std::fs::read_to_string(path)
            .map_err(|error| Failure::failed(format!("{}: {error}", path.display())))?;
        // The last line for a key applies.
        for line in text.rsplit(['\r', '\n']).map(str::trim) {
            if !line.is_empty() && !line.starts_with(['#', '!']) {
                let (key, value) = line.split_once(SEPARATORS).unwrap_or((line, ""));
                self.0
                    .entry(key.to_owned())
                    .or_insert_with(|| value.trim_start_matches(SEPARATORS).to_owned());
            }
        }
        // The required option takes precedence.
        self.take("bootstrap.servers");
        Ok(self)
    }

    pub(super) fn take(&mut self, key: &str) -> Option<String> {
        self.0.remove(key)
    }

    pub(super) fn text(&mut self, key: &str, default: &str) -> String {
        self.take(key).unwrap_or_else(|| default.to_owned())
    }

    pub(super) fn flag(&mut self, key: &str, default: bool) -> bool {
        self.take(key)
            .map_or(default, |value| value.trim().eq_ignore_ascii_case("true"))
    }

    /// Fails for a property that was not taken.
    pub(super) fn finish(self) -> Result<(), Failure> {
        let is_harmless = |key: &str, value: &str| {
            TUNING.contains(&key)
                || (key, value) == ("security.protocol", "PLAINTEXT")
                || key.ends_with("serializer") && value.contains(".serialization.String")
        };
        match self.0.iter().find(|(key, value)| !is_harmless(key, value)) {
            Some((key, _)) => Err(
                Failure::failed(format!("the property {key} is not supported")).next(UNSUPPORTED),
            ),
            None => Ok(()),
        }
    }
}
