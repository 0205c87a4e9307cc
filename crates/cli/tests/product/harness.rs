//! Starting brokers and running commands.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
pub(crate) use timberline_test_support::wait_for;
use timberline_test_support::{
    TEST_TIMEOUT, free_address, isolated_command, watch_process, watch_stopped_cluster,
};

/// Timeout for commands that manage their own brokers.
const DRILL_TIMEOUT: Duration = Duration::from_mins(5);
/// Time allowed for an interrupted command to stop its brokers.
const END_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn binary() -> Command {
    let mut command = isolated_command(env!("CARGO_BIN_EXE_timberline"));
    // Isolate the test from the developer's environment.
    command.env("XDG_CONFIG_HOME", env!("CARGO_TARGET_TMPDIR"));
    command
}

/// A command's exit code and output.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: i32,
    pub(crate) bytes: Vec<u8>,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl CommandOutput {
    /// Asserts exit code 0 and no standard error output other than waiting notices.
    #[track_caller]
    pub(crate) fn ok(self) -> CommandOutput {
        let unexpected = self.err.lines().find(|line| !line.starts_with("waiting: "));
        assert_eq!(
            (self.code, unexpected),
            (0, None),
            "{}{}",
            self.out,
            self.err
        );
        self
    }

    /// Asserts the exit code and that standard error contains every part.
    #[track_caller]
    pub(crate) fn fails(self, code: i32, parts: &[&str]) -> CommandOutput {
        assert_eq!(self.code, code, "{}{}", self.out, self.err);
        for part in parts {
            assert!(self.err.contains(part), "`{part}` is not in: {}", self.err);
        }
        self
    }

    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {}", self.out))
    }

    #[track_caller]
    pub(crate) fn json_lines(&self) -> Vec<Value> {
        let lines = self.out.lines();
        lines
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }
}

impl From<Output> for CommandOutput {
    fn from(output: Output) -> CommandOutput {
        CommandOutput {
            code: output.status.code().unwrap_or(-1),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
            bytes: output.stdout,
        }
    }
}

/// Starts a command with piped input and output.
#[track_caller]
pub(crate) fn spawn(mut command: Command) -> Child {
    let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command.stderr(Stdio::piped()).spawn().unwrap()
}

/// Runs a command to completion with `input` on its standard input.
#[track_caller]
pub(crate) fn run(command: Command, input: &[u8]) -> CommandOutput {
    let mut child = spawn(command);
    let mut stdin = child.stdin.take().unwrap();
    let input = input.to_owned();
    let writer = std::thread::spawn(move || {
        // A command that fails early does not read all its input.
        let _ = stdin.write_all(&input);
    });
    let ran = finish(child);
    writer.join().unwrap();
    ran
}

/// Writes chunks with pauses. Holds back the last chunk until two broker kills are reported, so
/// that both kills occur during the transfer.
pub(crate) fn feed_through_two_kills(
    mut stdin: ChildStdin,
    bytes: Vec<u8>,
    piece_bytes: usize,
    pause: Duration,
) -> (mpsc::Sender<()>, JoinHandle<()>) {
    let (dead, kills) = mpsc::channel();
    let feeder = std::thread::spawn(move || {
        let mut pieces = bytes.chunks(piece_bytes).peekable();
        while let Some(piece) = pieces.next() {
            if pieces.peek().is_none() {
                // Fewer than two kills are signalled if the test has failed.
                let _ = kills.iter().take(2).count();
            }
            stdin.write_all(piece).unwrap();
            std::thread::sleep(pause);
        }
    });
    (dead, feeder)
}

/// Waits for a child with piped output, killing it on timeout.
#[track_caller]
pub(crate) fn finish(child: Child) -> CommandOutput {
    finish_within(child, TEST_TIMEOUT)
}

/// Like [`finish`], with a custom timeout.
#[track_caller]
pub(crate) fn finish_within(child: Child, timeout: Duration) -> CommandOutput {
    let pid = child.id();
    let (done, waited) = mpsc::channel();
    let waiter = std::thread::spawn(move || done.send(child.wait_with_output().unwrap()));
    let output = waited.recv_timeout(timeout).unwrap_or_else(|_| {
        // Send SIGINT first, because SIGKILL would orphan the command's brokers.
        signal(pid, Signal::INT);
        if let Ok(output) = waited.recv_timeout(END_TIMEOUT) {
            panic!(
                "a command did not end by itself: {:?}",
                CommandOutput::from(output)
            );
        }
        signal(pid, Signal::KILL);
        panic!("a command did not end");
    });
    waiter.join().unwrap().unwrap();
    output.into()
}

/// Runs `timberline` without a broker.
#[track_caller]
pub(crate) fn run_without_broker<S: AsRef<OsStr>>(
    args: impl IntoIterator<Item = S>,
) -> CommandOutput {
    let mut command = binary();
    command.args(args);
    run(command, b"")
}

/// Runs a drill or the demo, each of which starts its own brokers.
#[track_caller]
pub(crate) fn run_drill<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> CommandOutput {
    let mut command = binary();
    command
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let ran = finish_within(command.spawn().unwrap(), DRILL_TIMEOUT);
    if let Some((_, rest)) = ran.err.split_once("Logs and data of the brokers are in ") {
        watch_stopped_cluster(Path::new(rest.trim_end().trim_end_matches('.')));
    }
    ran
}

pub(crate) fn signal(pid: u32, signal: Signal) {
    let pid = Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
    kill_process(pid, signal).unwrap();
}

/// A broker with a temporary data directory.
pub(crate) struct Broker {
    dir: TempDir,
    child: Option<Child>,
    pub(crate) grpc: String,
    /// Additional environment variables for the broker.
    environment: Vec<(String, String)>,
}

impl Broker {
    #[track_caller]
    pub(crate) fn start() -> Broker {
        Broker::start_with(&[])
    }

    /// Starts a broker with additional `server` flags.
    #[track_caller]
    pub(crate) fn start_with(flags: &[&str]) -> Broker {
        Broker::start_in(Vec::new(), flags)
    }

    /// Starts a broker with additional environment variables.
    #[track_caller]
    pub(crate) fn start_in(environment: Vec<(String, String)>, flags: &[&str]) -> Broker {
        let dir = TempDir::new().unwrap();
        let mut broker = Broker {
            dir,
            child: None,
            // Use a port that stays free across restarts.
            grpc: free_address().to_string(),
            environment,
        };
        broker.spawn(flags);
        broker
    }

    /// Starts or restarts the broker with the same directory and port.
    #[track_caller]
    pub(crate) fn spawn(&mut self, flags: &[&str]) {
        let out = self.dir.path().join("stdout");
        let child = binary()
            .arg("server")
            .arg("--data-dir")
            .arg(self.data_dir())
            .args(["--grpc-listen", &self.grpc, "--http-listen", "127.0.0.1:0"])
            .args(flags)
            .envs(self.environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(File::create(&out).unwrap())
            .stderr(File::create(self.log_path()).unwrap())
            .spawn()
            .unwrap();
        self.child = Some(child);
        watch_process(1, &self.log_path(), self.grpc.parse().unwrap());
        let announced = wait_for("the broker to serve", || {
            let text = fs::read_to_string(&out).unwrap();
            text.contains("  data ").then_some(text)
        });
        let line = announced
            .lines()
            .find(|line| line.contains("gRPC"))
            .unwrap();
        self.grpc = line.split_whitespace().nth(1).unwrap().to_owned();
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Returns a path in the broker's temporary directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn log_path(&self) -> PathBuf {
        self.dir.path().join("stderr")
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap()
    }

    pub(crate) fn announced(&self) -> String {
        fs::read_to_string(self.dir.path().join("stdout")).unwrap()
    }

    /// The broker's HTTP address.
    pub(crate) fn http(&self) -> String {
        let output = self.announced();
        let http = output.split("http://").nth(1).unwrap();
        http.split('/').next().unwrap().to_owned()
    }

    /// The body of the response to a GET request.
    pub(crate) fn get(&self, path: &str) -> String {
        let mut stream = std::net::TcpStream::connect(self.http()).unwrap();
        write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
        let response = std::io::read_to_string(stream).unwrap();
        response.split_once("\r\n\r\n").unwrap().1.to_owned()
    }

    pub(crate) fn grpc(&self) -> &str {
        &self.grpc
    }

    /// Builds a command that connects to this broker.
    pub(crate) fn command<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Command {
        let mut command = binary();
        command.args(args).env("TIMBERLINE_BOOTSTRAP", &self.grpc);
        command
    }

    #[track_caller]
    pub(crate) fn run(&self, args: &[&str]) -> CommandOutput {
        run(self.command(args), b"")
    }

    #[track_caller]
    pub(crate) fn run_with(&self, args: &[&str], input: impl AsRef<[u8]>) -> CommandOutput {
        run(self.command(args), input.as_ref())
    }

    /// The broker's process ID.
    #[track_caller]
    pub(crate) fn pid(&self) -> u32 {
        self.child.as_ref().unwrap().id()
    }

    /// Takes the child process so that the caller can wait for it. The broker can then be spawned
    /// again.
    #[track_caller]
    pub(crate) fn take(&mut self) -> Child {
        self.child.take().unwrap()
    }

    /// Kills the broker with SIGKILL.
    #[track_caller]
    pub(crate) fn kill(&mut self) {
        let mut child = self.child.take().unwrap();
        signal(child.id(), Signal::KILL);
        child.wait().unwrap();
    }

    /// Stops the broker with SIGTERM and returns its exit status.
    #[track_caller]
    pub(crate) fn stop(&mut self) -> ExitStatus {
        let mut child = self.child.take().unwrap();
        signal(child.id(), Signal::TERM);
        wait_for("the broker to stop", || child.try_wait().unwrap())
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Every segment file below a data directory.
pub(crate) fn segments(data_dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for topic in fs::read_dir(data_dir.join("logs")).unwrap() {
        for file in fs::read_dir(topic.unwrap().path()).unwrap() {
            found.push(file.unwrap().path());
        }
    }
    found.sort();
    found
}

/// Random bytes.
pub(crate) fn random(len: usize) -> Vec<u8> {
    use rand::{Rng, SeedableRng};
    let mut bytes = vec![0; len];
    rand::rngs::SmallRng::seed_from_u64(7).fill_bytes(&mut bytes);
    bytes
}
