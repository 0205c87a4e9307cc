//! Runs brokers and examples as processes and generates records for them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tempfile::TempDir;
use timberline_client::{
    Client, ClientOptions, NewTopic, ProducerOptions, ProducerRecord, TransactionOptions,
    TransactionalProducer,
};
pub(crate) use timberline_test_support::wait_for;
use timberline_test_support::{SingleBroker, example, isolated_command};
use tokio::task::JoinHandle;

/// How long a process is suspended. This is longer than the session timeout.
const PAUSE: Duration = Duration::from_millis(1_800);

/// A process whose output goes to a file. Killed when dropped.
pub(crate) struct Process {
    child: Child,
    out: PathBuf,
}

impl Process {
    pub(crate) fn start(mut command: Command, out: PathBuf) -> Process {
        let file = File::create(&out).unwrap();
        let child = command
            .stderr(file.try_clone().unwrap())
            .stdout(file)
            .spawn()
            .unwrap();
        Process { child, out }
    }

    /// Returns the output so far.
    pub(crate) fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.out).unwrap()).into_owned()
    }

    /// Waits for this many lines of output.
    #[track_caller]
    pub(crate) fn wait_for_lines(&mut self, lines: usize) -> String {
        wait_for("a line of an example", || {
            let output = self.output();
            let ended = self.child.try_wait().unwrap();
            assert!(ended.is_none(), "ended ({ended:?}): {output}");
            (output.lines().count() >= lines).then_some(output)
        })
    }

    /// Waits for a successful exit and returns the output.
    #[track_caller]
    pub(crate) fn wait_for_exit(mut self) -> String {
        let status = wait_for("an example to end", || self.child.try_wait().unwrap());
        assert!(status.success(), "{status}: {}", self.output());
        self.output()
    }

    /// Sends SIGTERM, waits for a successful exit and returns the output.
    #[track_caller]
    pub(crate) fn stop(self) -> String {
        self.signal("TERM");
        self.wait_for_exit()
    }

    fn signal(&self, signal: &str) {
        let pid = self.child.id().to_string();
        let sent = Command::new("kill").args(["-s", signal, &pid]).status();
        assert!(sent.unwrap().success());
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(self) {
        self.kill_for_output();
    }

    /// Kills the process with SIGKILL, and returns all its output.
    pub(crate) fn kill_for_output(mut self) -> String {
        let ended = self.child.try_wait().unwrap();
        assert!(ended.is_none(), "ended ({ended:?}): {}", self.output());
        self.child.kill().unwrap();
        self.child.wait().unwrap();
        self.output()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("{}:\n{}", self.out.display(), self.output());
        }
    }
}

/// A broker that stores its data in a temporary directory. A killed group member keeps its
/// partitions for one second.
pub(crate) struct Broker {
    process: SingleBroker,
    dir: TempDir,
    grpc: String,
    started: usize,
}

impl Broker {
    pub(crate) fn start() -> Broker {
        let dir = TempDir::new().unwrap();
        let process = SingleBroker::start(dir.path(), "groups.session_timeout=1s");
        Broker {
            grpc: process.address(),
            process,
            dir,
            started: 0,
        }
    }

    /// Kills the broker and restarts it on the same port.
    pub(crate) fn kill_and_restart(&mut self) {
        self.process.kill_and_restart();
    }

    /// Returns a path in the broker's temporary directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn out(&mut self, name: &str) -> PathBuf {
        self.started += 1;
        self.path(&format!("{name}-{}.out", self.started))
    }

    /// Starts an example.
    pub(crate) fn example(&mut self, name: &str, args: &[&str]) -> Process {
        let mut example = isolated_command(example(name));
        example.stdin(Stdio::null());
        example.args(args).env("TIMBERLINE_BOOTSTRAP", &self.grpc);
        Process::start(example, self.out(name))
    }

    pub(crate) async fn client(&self) -> Client {
        let options = ClientOptions::default().bootstrap([&self.grpc]);
        Client::connect(options).await.unwrap()
    }

    pub(crate) async fn topic(&self, name: &str, partitions: i32) -> Client {
        let client = self.client().await;
        let topic = NewTopic::new(name, partitions);
        client.admin().create_topic(topic).await.unwrap();
        client
    }
}

/// Sends records until stopped. Keys are `k0` to `k9`, values count up from 0, and timestamps start
/// at 0 and are one second apart. Aborted transactions lie between them.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    task: JoinHandle<u64>,
}

impl Load {
    pub(crate) fn start(client: Client, topic: &'static str) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let producer = client.producer(ProducerOptions::default()).await.unwrap();
            let (mut sent, mut aborting) = (0, transactional(&client).await);
            while !stopped.load(Ordering::Relaxed) {
                for number in sent..sent + 20 {
                    // `flush` reports failures.
                    drop(producer.send(record(topic, number)).await.unwrap());
                }
                sent += 20;
                producer.flush().await.unwrap();
                if sent % 100 == 20 {
                    abort_record(&mut aborting, topic).await;
                }
                // Throttle the load, so that kills fall between many small batches.
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            sent
        });
        Load { stop, task }
    }

    /// Stops the load and returns the number of records sent.
    pub(crate) async fn stop(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap()
    }
}

/// The value of aborted records.
pub(crate) const ABORTED: &str = "aborted";

pub(crate) async fn transactional(client: &Client) -> TransactionalProducer {
    let producer = client.transactional_producer("aborting", TransactionOptions::default());
    producer.await.unwrap()
}

/// Writes a record in a transaction, and aborts it.
pub(crate) async fn abort_record(producer: &mut TransactionalProducer, topic: &str) {
    let transaction = producer.transaction().await.unwrap();
    transaction
        .send(ProducerRecord::value(topic, ABORTED))
        .await
        .unwrap();
    transaction.flush().await.unwrap();
    transaction.abort().await.unwrap();
}

fn record(topic: &str, number: u64) -> ProducerRecord {
    ProducerRecord::keyed(topic, format!("k{}", number % 10), number.to_string())
        .with_timestamp_ms(number as i64 * 1_000)
}

/// Returns the expected counts per minute and key for a [`Load`] of this size.
pub(crate) fn windows(records: u64) -> BTreeMap<(u64, String), u64> {
    let mut counts = BTreeMap::new();
    for number in 0..records {
        let begin = number / 60 * 60_000;
        *counts
            .entry((begin, format!("k{}", number % 10)))
            .or_insert(0) += 1;
    }
    counts
}

/// Runs two instances of an example and kills them alternately, `kills` times in total.
pub(crate) fn kill_alternately(
    broker: &mut Broker,
    example: &str,
    args: &[&str],
    kills: usize,
) -> [Process; 2] {
    let mut first = broker.example(example, args);
    let mut other = broker.example(example, args);
    for _ in 0..kills {
        // Wait until the process is consuming.
        first.wait_for_lines(5);
        first.kill();
        first = other;
        other = broker.example(example, args);
    }
    first.wait_for_lines(5);
    other.wait_for_lines(5);
    [first, other]
}

/// Suspends the first process until its partitions have moved to the second, then resumes it.
pub(crate) fn pause(first: &mut Process, other: &mut Process) {
    let lines = |process: &Process| process.output().lines().count();
    let (first_lines, other_lines) = (lines(first), lines(other));
    first.signal("STOP");
    // Do not wait for output from `other`, which may be blocked on a lock that the suspended
    // process holds.
    std::thread::sleep(PAUSE);
    first.signal("CONT");
    first.wait_for_lines(first_lines + 5);
    other.wait_for_lines(other_lines + 5);
}
