//! `timberline completions`, including candidates fetched from a running cluster.
//!
//! The shell invokes this binary with [`VARIABLE`] set to obtain current candidates.

use std::time::Duration;

use clap::{Args, ValueEnum};
use clap_complete::CompletionCandidate;
use clap_complete::env::Shells;
use timberline_client::{Admin, Client};

use crate::connect::ClientArgs;
use crate::failure::Failure;
use crate::output::print_text;
use crate::values::count;

/// Set by the completion script to request candidates.
pub(crate) const VARIABLE: &str = "TIMBERLINE_COMPLETE";
/// Timeout for fetching candidates.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Print a shell's completion script.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  source <(timberline completions bash)                                    for this shell
  timberline completions fish > ~/.config/fish/completions/timberline.fish")]
pub(crate) struct CompletionsArgs {
    /// The shell.
    shell: Shell,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Shell {
    Bash,
    Elvish,
    Fish,
    Powershell,
    Zsh,
}

pub(crate) fn run(args: &CompletionsArgs) -> Result<(), Failure> {
    let name = match args.shell {
        Shell::Bash => "bash",
        Shell::Elvish => "elvish",
        Shell::Fish => "fish",
        Shell::Powershell => "powershell",
        Shell::Zsh => "zsh",
    };
    let shells = Shells::builtins();
    let Some(shell) = shells.completer(name) else {
        return Err(Failure::failed(format!("no completions for {name}")));
    };
    let program = env!("CARGO_BIN_NAME");
    let mut script = Vec::new();
    shell
        .write_registration(VARIABLE, program, program, program, &mut script)
        .map_err(|error| Failure::failed(format!("writing the completions: {error}")))?;
    print_text(&String::from_utf8_lossy(&script))
}

/// Topics of the current cluster; empty if it does not respond promptly.
pub(crate) fn topics() -> Vec<CompletionCandidate> {
    let topics = query(async |admin| admin.list_topics(false).await.ok());
    topics
        .unwrap_or_default()
        .into_iter()
        .map(|topic| {
            let help = count(topic.partitions.len(), "partition");
            CompletionCandidate::new(topic.name).help(Some(help.into()))
        })
        .collect()
}

/// Completion candidates for consumer groups.
pub(crate) fn groups() -> Vec<CompletionCandidate> {
    let listed = query(async |admin| admin.list_groups("").await.ok());
    let groups = listed.map(|listed| listed.groups).unwrap_or_default();
    groups
        .into_iter()
        .map(|group| {
            let help = count(group.members, "member");
            CompletionCandidate::new(group.group_id).help(Some(help.into()))
        })
        .collect()
}

/// Completion candidates for queues.
pub(crate) fn queues() -> Vec<CompletionCandidate> {
    let listed = query(async |admin| admin.list_queues().await.ok());
    let groups = listed
        .into_iter()
        .flat_map(|listed| listed.queues)
        .map(|queue| queue.group_id);
    groups.map(CompletionCandidate::new).collect()
}

/// Completion candidates for transactional IDs.
pub(crate) fn transactional_ids() -> Vec<CompletionCandidate> {
    let listed = query(async |admin| admin.list_transactions("", None).await.ok());
    let all = listed.map(|listed| listed.transactions).unwrap_or_default();
    all.into_iter()
        .map(|entry| {
            let phase = entry.phase().as_str();
            CompletionCandidate::new(entry.transactional_id).help(Some(phase.into()))
        })
        .collect()
}

fn query<T>(request: impl AsyncFnOnce(Admin) -> Option<T>) -> Option<T> {
    let asked = async {
        let options = ClientArgs::without_flags()?.options().ok()?;
        let client = Client::connect(options).await.ok()?;
        request(client.admin()).await
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .ok()?;
    let response = runtime.block_on(async { tokio::time::timeout(TIMEOUT, asked).await });
    response.ok().flatten()
}
