//! The topics that a command names or matches.

use std::collections::HashSet;
use std::io::Write;

use clap::Args;
use clap_complete::ArgValueCandidates;
use regex::Regex;
use timberline_client::Admin;

use crate::complete::topics;
use crate::failure::Failure;
use crate::scheduled;

/// The prefix of the queues' default dead-letter topics. A change in bulk must not expire their jobs.
const DEAD_LETTERS: &str = "__dead-letters.";

#[derive(Debug, Args)]
pub(crate) struct Topics {
    /// One or more topics.
    #[arg(value_name = "TOPIC", required = true, add = ArgValueCandidates::new(topics))]
    topics: Vec<String>,
    /// Treat each TOPIC as a regular expression that must match a whole name. Internal topics and the
    /// default dead-letter topics never match.
    #[arg(long)]
    regex: bool,
}

/// Returns a test of whether any pattern matches a whole name.
pub(crate) fn matcher(patterns: &[String]) -> Result<impl Fn(&str) -> bool, Failure> {
    // Unbalanced parentheses must not escape from the anchors.
    let compile = |pattern: &String| {
        Regex::new(pattern).and_then(|_| Regex::new(&format!("^(?:{pattern})$")))
    };
    let compiled: Result<Vec<_>, _> = patterns.iter().map(compile).collect();
    let compiled = compiled.map_err(|error| Failure::usage(error.to_string()))?;
    Ok(move |name: &str| compiled.iter().any(|pattern| pattern.is_match(name)))
}

pub(crate) fn distinct(names: &[String]) -> Vec<String> {
    let mut seen = HashSet::new();
    names
        .iter()
        .filter(|name| seen.insert(*name))
        .cloned()
        .collect()
}

impl Topics {
    /// Whether the arguments can stand for only one topic.
    pub(crate) fn is_single(&self) -> bool {
        !self.regex && self.topics.len() == 1
    }

    /// The distinct names, of which there may be none.
    pub(crate) async fn find(&self, admin: &Admin) -> Result<Vec<String>, Failure> {
        if !self.regex {
            return Ok(distinct(&self.topics));
        }
        let matches = matcher(&self.topics)?;
        let names = admin
            .list_topics(false)
            .await?
            .into_iter()
            .map(|topic| topic.name);
        let found =
            Vec::from_iter(names.filter(|name| matches(name) && !name.starts_with(DEAD_LETTERS)));
        for pattern in self.topics.chunks(1).filter(|_| !found.is_empty()) {
            let matches = matcher(pattern)?;
            if !found.iter().any(|name| matches(name)) {
                let _ = writeln!(
                    std::io::stderr(),
                    "warning: no topic matches {}",
                    pattern[0]
                );
            }
        }
        Ok(found)
    }

    /// Like [`Topics::resolve`], but patterns do not match delay topics, whose records are not due.
    pub(crate) async fn resolve_for_reading(&self, admin: &Admin) -> Result<Vec<String>, Failure> {
        let mut names = self.resolve(admin).await?;
        if self.regex {
            let schedules = scheduled::look_up(admin, &names).await;
            names.retain(|name| !schedules.iter().any(|found| found.delay_topic == *name));
        }
        match names.is_empty() {
            true => Err(Failure::failed("only delay topics match")
                .next("Read a delay topic without --regex.")),
            false => Ok(names),
        }
    }

    /// The distinct names, of which there is at least one.
    pub(crate) async fn resolve(&self, admin: &Admin) -> Result<Vec<String>, Failure> {
        let found = Some(self.find(admin).await?).filter(|names| !names.is_empty());
        found.ok_or_else(|| {
            Failure::failed(format!("no topic matches {}", self.topics.join(" or ")))
                .next("A pattern must match the whole name, as 'logs-.*' does.")
        })
    }
}
