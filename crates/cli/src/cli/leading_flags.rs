//! Lets connection flags, such as `--profile`, precede the subcommand.
//!
//! They are not global flags, because commands that connect to no cluster must reject them.

use std::ffi::OsString;

use clap::{Args, Command};

use crate::connect::ClientArgs;

/// The number of words that the connection flag `word` takes up, including its value.
fn length_of_flag(connection: &Command, word: &str) -> Option<usize> {
    connection.get_arguments().find_map(|flag| {
        let long = flag.get_long().map(|name| format!("--{name}"));
        let short = flag.get_short().map(|letter| format!("-{letter}"));
        let after = |name: Option<String>| word.strip_prefix(&name?);
        match (after(long), after(short)) {
            (Some(""), _) | (_, Some("")) => {
                Some(1 + usize::from(flag.get_action().takes_values()))
            }
            (Some(value), _) if value.starts_with('=') => Some(1),
            (_, Some(_)) => Some(1),
            _ => None,
        }
    })
}

/// Moves the connection flags that precede the last subcommand to just after it.
pub(super) fn reorder(tree: &Command, words: Vec<OsString>) -> Vec<OsString> {
    let connection = ClientArgs::augment_args(Command::new("connection"));
    let mut words = words.into_iter().peekable();
    let (mut path, mut flags) = (Vec::from_iter(words.next()), Vec::new());
    let mut command = tree;
    while command.has_subcommands() {
        let word = words.peek().map(|word| word.to_string_lossy().into_owned());
        let word = word.unwrap_or_default();
        if let Some(inner) = command.find_subcommand(&word) {
            command = inner;
            path.extend(words.next());
        } else if let Some(length) = length_of_flag(&connection, &word) {
            flags.extend(words.by_ref().take(length));
        } else {
            // No command will run, so the flags would only hide clap's help or error.
            flags.clear();
            break;
        }
    }
    path.into_iter().chain(flags).chain(words).collect()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn only_leading_connection_flags_move() {
        let tree = Cli::command();
        let words = |line: &str| Vec::from_iter(line.split(' ').map(OsString::from));
        for (given, expected) in [
            ("t --profile p topic list", "t topic list --profile p"),
            ("t topic --profile=p list", "t topic list --profile=p"),
            (
                "t --profile topic topic list",
                "t topic list --profile topic",
            ),
            ("t -b h:1 --tls produce a", "t produce -b h:1 --tls a"),
            (
                "t -bh:1 --tls-ca f consume a",
                "t consume -bh:1 --tls-ca f a",
            ),
            ("t -b h queue work q -- x -b", "t queue work -b h q -- x -b"),
            ("t produce a --profile p", "t produce a --profile p"),
            ("t --profile p topic --help", "t topic --help"),
            ("t --profile p tpoic list", "t tpoic list"),
            ("t --profiles p topic list", "t --profiles p topic list"),
        ] {
            assert_eq!(reorder(&tree, words(given)), words(expected), "{given}");
        }
    }
}
