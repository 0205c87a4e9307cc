//! The command tree.

use clap::{Arg, CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::failure::Failure;
use crate::{
    acl, bench, broker, cluster, complete, consume, debug, demo, dev, drill, explain, generate,
    group, mirror, partition, probe, produce, quota, server, topic, transaction, user, verify,
};

/// Timberline: a log broker. Every record it acknowledges is on disk.
#[derive(Debug, Parser)]
#[command(
    name = "timberline",
    version,
    max_term_width = 100,
    after_help = "\
Try it:
  timberline demo                                     three brokers, a real file, kill -9, nothing lost
  timberline dev up                                   a cluster of three on this machine
  timberline server                                   a broker on 127.0.0.1:7071, data in ./timberline-data
  timberline topic create hello --partitions 1
  echo world | timberline produce hello
  timberline consume hello --from beginning --until-end

Exit codes: 0 done, 1 failed, 2 usage, 3 unhealthy, 4 timed out."
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// Parses the command line, or prints a usage error and exits.
    pub(crate) fn read() -> Cli {
        let command = without_empty_variables(Cli::command());
        let read = Cli::from_arg_matches(&command.get_matches());
        read.unwrap_or_else(|error| error.format(&mut Cli::command()).exit())
    }
}

/// Treats empty environment variables as unset, because container manifests may declare them
/// without a value.
pub(crate) fn without_empty_variables(command: clap::Command) -> clap::Command {
    let heed = |argument: Arg| {
        let value = argument.get_env().and_then(std::env::var_os);
        match value.is_some_and(|value| value.is_empty()) {
            true => argument.env(None::<&'static str>),
            false => argument,
        }
    };
    command
        .mut_args(heed)
        .mut_subcommands(without_empty_variables)
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Server(server::ServerArgs),
    Demo(demo::DemoArgs),
    Dev(dev::DevArgs),
    Drill(drill::DrillArgs),
    Topic(topic::TopicArgs),
    Produce(produce::ProduceArgs),
    Consume(consume::ConsumeArgs),
    Group(group::GroupArgs),
    Transaction(transaction::TransactionArgs),
    Cluster(cluster::ClusterArgs),
    Mirror(mirror::MirrorArgs),
    Partition(partition::PartitionArgs),
    Broker(broker::BrokerArgs),
    User(user::UserArgs),
    Acl(acl::AclArgs),
    Quota(quota::QuotaArgs),
    Bench(bench::BenchArgs),
    Probe(probe::ProbeArgs),
    Generate(generate::GenerateArgs),
    Verify(verify::VerifyArgs),
    Debug(debug::DebugArgs),
    Explain(explain::ExplainArgs),
    Completions(complete::CompletionsArgs),
}

/// Reserved commands that are not implemented.
const UNIMPLEMENTED: &[&[&str]] = &[
    &["profile"],
    &["man"],
    &["verify", "replicas"],
    &["bench", "failover"],
    &["cluster", "config"],
];

/// Rejects unimplemented commands with a different error than misspelt ones.
pub(crate) fn reject_unimplemented(
    arguments: impl IntoIterator<Item = String>,
) -> Result<(), Failure> {
    let words: Vec<String> = arguments.into_iter().skip(1).take(2).collect();
    let found = UNIMPLEMENTED.iter().find(|path| {
        path.len() <= words.len() && path.iter().zip(&words).all(|(known, word)| known == word)
    });
    match found {
        None => Ok(()),
        Some(path) => Err(Failure::not_built(format!(
            "`timberline {}` is not implemented",
            path.join(" ")
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_tree_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn only_unimplemented_commands_are_rejected() {
        let check = |line: &str| reject_unimplemented(line.split(' ').map(str::to_owned)).is_err();
        assert!(check("timberline verify replicas"));
        assert!(!check("timberline verify log"));
        assert!(!check("timberline"));
        assert!(!check("timberline drill group-join"));
        assert!(!check("timberline produce group"));
    }

    /// Checks that the command and its flags exist, ignoring placeholders.
    fn check_suggested_command(line: &str) -> Result<(), String> {
        let tree = Cli::command();
        let mut command = &tree;
        for word in line.split_whitespace().skip(1) {
            let flag = word.strip_prefix("--");
            let found = match flag {
                Some("help" | "version") => true,
                Some(flag) => command
                    .get_arguments()
                    .any(|arg| arg.get_long() == Some(flag)),
                None if command.has_subcommands() => match command.find_subcommand(word) {
                    Some(inner) => {
                        command = inner;
                        true
                    }
                    None => word.starts_with(|first: char| !first.is_ascii_lowercase()),
                },
                None => true,
            };
            if !found {
                return Err(format!("`{line}`: there is no {word}"));
            }
        }
        Ok(())
    }

    #[test]
    fn commands_suggested_by_errors_exist() {
        let brokers = timberline_client::Reason::ALL.iter();
        let local = crate::failure::LOCAL_REASONS.iter();
        let advice = brokers
            .map(|reason| reason.advice())
            .chain(local.map(|(_, _, next)| *next));
        let mut checked = 0;
        for text in advice {
            let quoted = text.split('`').skip(1).step_by(2);
            for line in quoted.filter(|quoted| quoted.starts_with("timberline ")) {
                check_suggested_command(line).unwrap();
                checked += 1;
            }
        }
        assert!(checked > 20, "{checked}");
        assert!(check_suggested_command("timberline cluster operations").is_err());
        assert!(check_suggested_command("timberline topic list --nonsense").is_err());
    }
}
