//! Runs the commands of `queue work`, so that none outlives the worker.
//!
//! Each command has a process group, which the worker kills when the command must stop. A supervisor
//! process does that if the worker itself is killed. It learns of the groups through a pipe, whose end
//! tells it that the worker is gone. A group is known only once its command has started, so until then
//! the supervisor recognizes the command by its input.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::io::{self, BufRead, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::{ChildStdin, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::json;
use timberline_client::QueueRecord;
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::signal::unix::SignalKind;

use crate::failure::Failure;
use crate::signals::listen;

/// The only argument of the supervisor.
const SUPERVISOR: &str = "--supervise-queue-commands";
/// A longer key or header is not passed, because it could exceed the limit on the environment.
const VARIABLE_BYTES_MAX: usize = 32 << 10;
/// The limit for all headers as JSON. Linux allows 128 KiB for one variable.
const HEADERS_BYTES_MAX: usize = 120 << 10;
const HEADER_PREFIX: &str = "QUEUE_HEADER_";

fn kill(group: i32) {
    if let Some(group) = Pid::from_raw(group.max(0)).filter(|group| !group.is_init()) {
        let _ = kill_process_group(group, Signal::KILL);
    }
}

/// The process groups whose leaders read one of these pipes. Only Linux can tell.
fn readers(pipes: &HashSet<String>) -> Vec<i32> {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let reader = |process: std::fs::DirEntry| {
        let input = std::fs::read_link(process.path().join("fd/0")).ok()?;
        pipes.get(input.to_str()?)?;
        process.file_name().to_str()?.parse().ok()
    };
    processes.filter_map(reader).collect()
}

/// Runs the supervisor, if this process is one. Each line of its input adds a process group or the
/// pipe of a starting command, or removes one with a leading `-`.
pub(crate) fn supervise() -> Option<Result<(), Failure>> {
    std::env::args_os()
        .nth(1)
        .filter(|argument| argument == SUPERVISOR)?;
    // Stopping the worker by name signals this process too, and the worker then still has commands.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build();
    let _ignored = runtime.as_ref().map(|runtime| {
        let _context = runtime.enter();
        [
            SignalKind::terminate(),
            SignalKind::interrupt(),
            SignalKind::hangup(),
        ]
        .map(listen)
    });
    let mut known = HashSet::new();
    for line in io::stdin().lock().lines().map_while(Result::ok) {
        match line.strip_prefix('-') {
            Some(ended) => known.remove(ended),
            None => known.insert(line),
        };
    }
    let groups = known.iter().filter_map(|entry| entry.parse().ok());
    groups.chain(readers(&known)).for_each(kill);
    Some(Ok(()))
}

/// A program with its arguments.
pub(super) struct Runner {
    program: OsString,
    arguments: Vec<OsString>,
    /// Variables to set or remove.
    environment: Vec<(&'static str, Option<String>)>,
    supervisor: ChildStdin,
}

/// Kills a command and its descendants when dropped, unless the command has succeeded. After a
/// failure they could otherwise run beside the next attempt.
struct Running<'a> {
    runner: &'a Runner,
    group: i32,
    has_succeeded: bool,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        if !self.has_succeeded {
            kill(self.group);
        }
        let _ = self.runner.tell_supervisor(format_args!("-{}", self.group));
    }
}

/// The variables that describe a record, except those that the environment cannot hold.
fn variables(record: &QueueRecord) -> Vec<(String, OsString)> {
    let mut variables = vec![
        ("QUEUE_TOPIC".to_owned(), record.topic.clone().into()),
        (
            "QUEUE_PARTITION".to_owned(),
            record.partition.to_string().into(),
        ),
        ("QUEUE_OFFSET".to_owned(), record.offset.to_string().into()),
        (
            "QUEUE_ATTEMPT".to_owned(),
            record.delivery_count.to_string().into(),
        ),
    ];
    let mut add = |name: String, value: &[u8]| {
        if !value.contains(&0) {
            variables.push((name, OsStr::from_bytes(value).to_owned()));
        }
    };
    if let Some(key) = record
        .key
        .as_ref()
        .filter(|key| key.len() <= VARIABLE_BYTES_MAX)
    {
        add("QUEUE_KEY".to_owned(), key);
    }
    let legal = |sign: char| match sign.is_ascii_alphanumeric() {
        true => sign.to_ascii_uppercase(),
        false => '_',
    };
    let (mut listed, mut room) = (Vec::new(), HEADERS_BYTES_MAX);
    for (name, value) in &record.headers {
        if name
            .len()
            .max(value.as_ref().map_or(0, |value| value.len()))
            > VARIABLE_BYTES_MAX
        {
            continue;
        }
        let entry = json!({"key": name, "value": value.as_deref().map(String::from_utf8_lossy)})
            .to_string();
        let Some(left) = room.checked_sub(entry.len() + 1) else {
            continue;
        };
        room = left;
        listed.push(entry);
        if let Some(value) = value {
            add(
                HEADER_PREFIX
                    .chars()
                    .chain(name.chars().map(legal))
                    .collect(),
                value,
            );
        }
    }
    add(
        "QUEUE_HEADERS".to_owned(),
        format!("[{}]", listed.join(",")).as_bytes(),
    );
    variables
}

impl Runner {
    /// Starts the supervisor. Returns `None` without a command.
    pub(super) fn start(
        command: &[OsString],
        client: &crate::connect::ClientArgs,
    ) -> Result<Option<Runner>, Failure> {
        let Some((program, arguments)) = command.split_first() else {
            return Ok(None);
        };
        let spawn = || {
            let mut supervisor = std::process::Command::new(std::env::current_exe()?);
            // Signals for the worker's process group must not end it.
            supervisor.arg(SUPERVISOR).process_group(0);
            supervisor
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            supervisor
                .spawn()?
                .stdin
                .ok_or(io::Error::from(io::ErrorKind::BrokenPipe))
        };
        let supervisor = spawn().map_err(|error| {
            Failure::failed(format!("cannot start the commands' supervisor: {error}"))
        })?;
        Ok(Some(Runner {
            program: program.clone(),
            arguments: arguments.to_vec(),
            environment: client.inherited()?,
            supervisor,
        }))
    }

    fn tell_supervisor(&self, line: impl Display) -> io::Result<()> {
        // One short write to a pipe is atomic.
        (&self.supervisor).write_all(format!("{line}\n").as_bytes())
    }

    /// Starts a command under supervision, and returns it with its input.
    fn spawn(&self, mut command: Command) -> io::Result<(Child, pipe::Sender)> {
        let (input, receiver) = pipe::pipe()?;
        let receiver = receiver.into_blocking_fd()?;
        let pipe = format!("pipe:[{}]", rustix::fs::fstat(&receiver)?.st_ino);
        // The supervisor may have been killed together with the worker, which finishes its commands.
        let _ = self.tell_supervisor(&pipe);
        let child = command.stdin(receiver).spawn();
        if let Some(group) = child.as_ref().ok().and_then(Child::id) {
            let _ = self.tell_supervisor(group);
        }
        let _ = self.tell_supervisor(format_args!("-{pipe}"));
        Ok((child?, input))
    }

    /// Runs the command for a record. Dropping the future kills the command.
    pub(super) async fn run(&self, record: &QueueRecord) -> Result<ExitStatus, String> {
        let failed = |error| format!("cannot run {:?}: {error}", self.program);
        let mut command = Command::new(&self.program);
        // A group of its own also keeps Ctrl-C from interrupting the command.
        command.args(&self.arguments).process_group(0);
        for (name, _) in std::env::vars_os() {
            if name == "QUEUE_KEY"
                || name == "QUEUE_HEADERS"
                || name.as_bytes().starts_with(HEADER_PREFIX.as_bytes())
            {
                command.env_remove(name);
            }
        }
        for (name, value) in &self.environment {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command.envs(variables(record));
        let (mut child, mut input) = self.spawn(command).map_err(failed)?;
        let mut running = Running {
            runner: self,
            group: child.id().map_or(0, |id| id as i32),
            has_succeeded: false,
        };
        let feed = async {
            // The command need not read its input.
            let _ = (input.write_all(record.value.as_deref().unwrap_or_default())).await;
            drop(input);
            std::future::pending().await
        };
        let status = tokio::select! {
            status = child.wait() => status.map_err(failed)?,
            never = feed => never,
        };
        running.has_succeeded = status.success();
        Ok(status)
    }
}
