//! The flags that change settings, and the confirmation of changes that the broker calls destructive.

use std::collections::BTreeMap;

use clap::Args;
use futures::{StreamExt, stream};
use timberline_client::{Admin, ConfigChange, Reason, TopicChange};

use super::CONCURRENT_PREVIEWS;
use crate::failure::{Failure, cause_of};
use crate::output::warn;
use crate::values::parse_setting;

#[derive(Debug, Args)]
pub(crate) struct Changes {
    /// Set a key; repeatable. Durations and sizes may have a unit, such as 7d or 10GiB.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_setting)]
    set: Vec<(String, String)>,
    /// Reset a key to its default; repeatable.
    #[arg(long, value_name = "KEY")]
    reset: Vec<String>,
    /// Skip the confirmation of a change that can delete records.
    #[arg(short, long)]
    yes: bool,
    /// Validate without making changes.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

impl Changes {
    pub(crate) fn list(&self) -> Result<Vec<ConfigChange>, Failure> {
        let set = (self.set.iter()).map(|(key, value)| ConfigChange::set(key, value));
        let mut changes = BTreeMap::new();
        for change in set.chain(self.reset.iter().map(ConfigChange::reset)) {
            if let Some(twice) = changes.insert(change.key.clone(), change) {
                return Err(Failure::usage(format!("{} is given twice", twice.key)));
            }
        }
        Ok(changes.into_values().collect())
    }

    /// Whether a destructive change needs a confirmation.
    pub(crate) fn asks(&self) -> bool {
        !self.yes && !self.dry_run
    }

    /// The output of a dry run.
    pub(crate) fn planned(&self, changes: &[ConfigChange]) -> Option<String> {
        let line = |change: &ConfigChange| match &change.value {
            Some(value) => format!("would set {}={value}\n", change.key),
            None => format!("would reset {}\n", change.key),
        };
        (self.dry_run && !changes.is_empty()).then(|| changes.iter().map(line).collect())
    }
}

/// Prints the warnings about a change, and returns the topics for which it is destructive, or may be.
/// `validate` tells whether the change is possible at all.
pub(super) async fn destructive(
    admin: &Admin,
    topics: &[String],
    change: TopicChange<'_>,
    validate: impl AsyncFn(&str) -> Result<(), timberline_client::Error>,
) -> Vec<String> {
    let previews = stream::iter(topics).map(|topic| admin.preview_topic_change(topic, change));
    let previews: Vec<_> = previews.buffered(CONCURRENT_PREVIEWS).collect().await;
    let mut found = Vec::new();
    for (topic, preview) in topics.iter().zip(previews) {
        let (is_destructive, warnings) = match preview {
            Ok(preview) => (
                preview.needs_confirmation(),
                preview.warnings.iter().map(ToString::to_string).collect(),
            ),
            // The change reports these.
            Err(error)
                if matches!(
                    error.reason(),
                    Some(Reason::UnknownTopic | Reason::InvalidConfig)
                ) =>
            {
                continue;
            }
            Err(error) => {
                let cause = cause_of(&error);
                (
                    true,
                    vec![format!(
                        "the effect of the change on {topic} is unknown: {cause}"
                    )],
                )
            }
        };
        if warnings.is_empty()
            || validate(topic)
                .await
                .is_err_and(|error| !error.is_retriable())
        {
            continue;
        }
        warnings.iter().for_each(|message| warn(message));
        found.extend(is_destructive.then(|| topic.clone()));
    }
    found
}
