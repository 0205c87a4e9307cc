//! Confirmation prompt for destructive commands.

use std::io::{self, IsTerminal, Write};

use timberline_client::Admin;

use crate::failure::Failure;
use crate::output::printable;

/// Prompts for a name on standard error and reads it from standard input, which need not be a
/// terminal. `target` names the cluster, and `noun` the expected input, e.g. `topic's name`.
pub(crate) fn confirm(target: &str, noun: &str, name: &str, action: &str) -> Result<(), Failure> {
    let mut errors = io::stderr();
    let _ = writeln!(errors, "This changes {}.", printable(target));
    let prompt = format!("Type the {noun} to {action} ({name}): ");
    let _ = write!(errors, "{}", printable(&prompt));
    let _ = errors.flush();
    let mut line = String::new();
    let read = io::stdin().read_line(&mut line);
    if !io::stdin().is_terminal() {
        let _ = writeln!(errors);
    }
    match read {
        Ok(0) | Err(_) => Err(Failure::usage(format!(
            "the {noun} was not entered; nothing was changed"
        ))
        .next("Run it on a terminal, or with --yes.")),
        Ok(_) if line.trim_end_matches(['\r', '\n']) == name => Ok(()),
        Ok(_) => Err(Failure::failed(format!(
            "the input does not match the {noun}; nothing was changed"
        ))),
    }
}

/// Like [`confirm`], but also fails if one of the topics is replaced during the prompt.
pub(crate) async fn confirm_for(
    admin: &Admin,
    target: &str,
    topics: &[String],
    (noun, name): (&str, &str),
    action: &str,
) -> Result<(), Failure> {
    let before = admin.list_topics(true).await?;
    confirm(target, noun, name, action)?;
    let after = admin.list_topics(true).await?;
    let mut named = after.iter().filter(|topic| topics.contains(&topic.name));
    match named.find(|topic| before.iter().all(|old| old.topic_id != topic.topic_id)) {
        Some(topic) => Err(Failure::failed(format!(
            "{} was created again during the prompt; nothing was changed",
            topic.name
        ))),
        None => Ok(()),
    }
}
