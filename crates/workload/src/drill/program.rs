//! An external producer for drills.
//!
//! The shell starts it with `KAFKA`, `TIMBERLINE_BOOTSTRAP` and `TOPIC` set. Each input line holds
//! a partition, a sequence number and a hexadecimal value. Each output line holds the partition,
//! the number, and the offset or an error. At the end of input, the producer waits for pending
//! records and exits.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::oneshot;

use crate::cluster::Cluster;
use crate::error::{Error, Result};

/// Timeout for pending records. Kafka clients time out after two minutes.
const EXIT_TIMEOUT: Duration = Duration::from_secs(150);

/// A record's offset or error.
type Outcome = Result<i64, String>;

/// Outcome channels, keyed by partition and sequence number.
type Waiters = HashMap<(i32, u64), oneshot::Sender<Outcome>>;

/// Pending records, or `None` after the client's output has closed.
#[derive(Debug)]
struct PendingRecords(Mutex<Option<Waiters>>);

impl PendingRecords {
    fn lock(&self) -> MutexGuard<'_, Option<Waiters>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a pending record. Returns `None` if the client's output has closed.
    fn add(&self, partition: i32, number: u64) -> Option<oneshot::Receiver<Outcome>> {
        let (sender, outcome) = oneshot::channel();
        self.lock().as_mut()?.insert((partition, number), sender);
        Some(outcome)
    }

    /// Handles an output line, ignoring lines that match no pending record.
    fn handle_line(&self, line: &str) {
        let mut words = line.trim().splitn(3, ' ');
        let record = (|| Some((words.next()?.parse().ok()?, words.next()?.parse().ok()?)))();
        let (Some(record), Some(outcome)) = (record, words.next()) else {
            return;
        };
        let sender = self.lock().as_mut().and_then(|open| open.remove(&record));
        if let Some(sender) = sender {
            let _ = sender.send(outcome.parse().map_err(|_| outcome.to_owned()));
        }
    }
}

/// A running external client. Dropping it kills its process group.
#[derive(Debug)]
pub struct ClientProgram {
    child: Child,
    group: Option<Pid>,
    /// The client's standard input, or `None` once closed.
    input: Option<ChildStdin>,
    pending: Arc<PendingRecords>,
    line: String,
}

impl ClientProgram {
    /// Starts `command` as a producer for a topic of this cluster.
    pub(super) fn start(command: &str, cluster: &Cluster, topic: &str) -> Result<ClientProgram> {
        let kafka: Vec<_> = cluster
            .specs()
            .filter_map(|spec| spec.addresses.kafka)
            .map(|address| address.to_string())
            .collect();
        let mut shell = Command::new("sh");
        shell
            .args(["-c", command])
            .env("KAFKA", kafka.join(","))
            .env("TIMBERLINE_BOOTSTRAP", cluster.bootstrap())
            .env("TOPIC", topic);
        ClientProgram::spawn(shell)
    }

    fn spawn(mut shell: Command) -> Result<ClientProgram> {
        let mut child = shell
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()
            .map_err(Error::io("starting the client program"))?;
        let group = child.id().and_then(|id| Pid::from_raw(id as i32));
        let (Some(input), Some(output)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(Error::ClientProgram(
                "standard input or output is unavailable".to_owned(),
            ));
        };
        let open = Arc::new(PendingRecords(Mutex::new(Some(HashMap::new()))));
        tokio::spawn(listen(output, Arc::clone(&open)));
        Ok(ClientProgram {
            child,
            group,
            input: Some(input),
            pending: open,
            line: String::new(),
        })
    }

    /// Sends a record and returns a channel for its outcome. The channel closes if the client exits
    /// first.
    pub(super) async fn send(
        &mut self,
        partition: i32,
        number: u64,
        value: &[u8],
    ) -> Result<oneshot::Receiver<Outcome>> {
        self.line.clear();
        let _ = write!(self.line, "{partition} {number} ");
        for byte in value {
            let _ = write!(self.line, "{byte:02x}");
        }
        self.line.push('\n');
        if let Some(input) = &mut self.input
            && let Some(outcome) = self.pending.add(partition, number)
            && input.write_all(self.line.as_bytes()).await.is_ok()
        {
            return Ok(outcome);
        }
        let status = self.child.wait().await;
        Err(ended(status.map_err(Error::io("the client program"))?))
    }

    /// Closes standard input and waits for the client to exit.
    pub(super) async fn finish(mut self) -> Result<()> {
        // Dropping the handle closes the client's input.
        self.input = None;
        match tokio::time::timeout(EXIT_TIMEOUT, self.child.wait()).await {
            Ok(Ok(status)) if status.success() => Ok(()),
            Ok(Ok(status)) => Err(ended(status)),
            Ok(Err(error)) => Err(Error::io("the client program")(error)),
            Err(_) => Err(Error::ClientProgram(format!(
                "it did not exit within {EXIT_TIMEOUT:?} after its input was closed"
            ))),
        }
    }
}

impl Drop for ClientProgram {
    fn drop(&mut self) {
        // The PID may be reused once the process has been reaped.
        if let (Some(group), Some(_)) = (self.group, self.child.id()) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

fn ended(status: ExitStatus) -> Error {
    Error::ClientProgram(format!("it ended early, with {status}"))
}

async fn listen(output: ChildStdout, open: Arc<PendingRecords>) {
    let mut lines = BufReader::new(output).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        open.handle_line(&line);
    }
    open.lock().take();
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(script: &str) -> ClientProgram {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]);
        ClientProgram::spawn(shell).unwrap()
    }

    #[tokio::test]
    async fn outcomes_are_matched_to_records() {
        let mut program = program(
            "while read -r partition number value; do
                case $number in
                    1) echo $partition $number no such topic ;;
                    2) ;;
                    *) echo hello; echo $partition $number $((16 + 0x$value)) ;;
                esac
            done",
        );
        let stored = program.send(3, 0, &[0x01, 0xff]).await.unwrap();
        let rejected = program.send(3, 1, &[0]).await.unwrap();
        let untold = program.send(3, 2, &[0]).await.unwrap();
        assert_eq!(stored.await.unwrap(), Ok(16 + 0x1ff));
        assert_eq!(rejected.await.unwrap(), Err("no such topic".to_owned()));
        program.finish().await.unwrap();
        assert!(untold.await.is_err());
    }

    #[tokio::test]
    async fn an_early_exit_is_reported_with_its_status() {
        let mut ended = program("exit 3");
        let error = loop {
            if let Err(error) = ended.send(0, 0, &[0]).await {
                break error.to_string();
            }
        };
        assert!(error.contains("exit status: 3"), "{error}");
        let error = program("cat > /dev/null; exit 4").finish().await;
        let error = error.unwrap_err().to_string();
        assert!(error.contains("exit status: 4"), "{error}");
    }
}
