//! Runs a broker and examples as processes, with helpers to write and read topics.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tempfile::TempDir;
use timberline_client::{
    Client, ClientOptions, ConsumedRecord, ConsumerOptions, GroupDescription, Isolation, NewTopic,
    Position, ProducerOptions, ProducerRecord,
};
use timberline_test_support::SingleBroker;
pub(crate) use timberline_test_support::{TEST_TIMEOUT as TIMEOUT, example, until_true as until};

/// A process whose output goes to a file. Killed when dropped.
pub(crate) struct Process {
    child: Child,
    out: PathBuf,
    /// Whether the process has children that only it can stop.
    pub(crate) is_parent: bool,
}

impl Process {
    fn start(
        binary: &Path,
        args: &[&str],
        variables: &[(&str, &str)],
        directory: &Path,
    ) -> Process {
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        let out = directory.join(format!("{}.out", STARTED.fetch_add(1, Ordering::Relaxed)));
        let file = File::create(&out).unwrap();
        let mut command = Command::new(binary);
        command
            .args(args)
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap())
            .envs(variables.iter().copied());
        command
            .current_dir(directory)
            .stdin(Stdio::null())
            .stderr(file.try_clone().unwrap())
            .stdout(file);
        Process {
            child: command.spawn().unwrap(),
            out,
            is_parent: false,
        }
    }

    pub(crate) fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.out).unwrap()).into_owned()
    }

    pub(crate) fn signal(&mut self, signal: &str) {
        assert!(
            self.child.try_wait().unwrap().is_none(),
            "it has ended: {}",
            self.output()
        );
        let sent = Command::new("kill")
            .args(["-s", signal, &self.child.id().to_string()])
            .status();
        assert!(sent.unwrap().success());
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(mut self) {
        self.signal("KILL");
    }

    /// Sends SIGTERM and expects a successful exit.
    pub(crate) async fn stop(mut self) {
        self.signal("TERM");
        until("a process ends", async || {
            self.child.try_wait().unwrap().is_some()
        })
        .await;
        assert!(self.child.wait().unwrap().success(), "{}", self.output());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.is_parent && matches!(self.child.try_wait(), Ok(None)) {
            self.signal("TERM");
        } else {
            let _ = self.child.kill();
        }
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("{}:\n{}", self.out.display(), self.output());
        }
    }
}

/// A broker in a temporary directory, in which the examples run too. A killed worker holds its
/// partitions for 2 s.
pub(crate) struct Broker {
    process: SingleBroker,
    address: String,
    pub(crate) client: Client,
    pub(crate) directory: TempDir,
}

impl Broker {
    /// Starts a broker with these topics and partition counts.
    pub(crate) async fn start(topics: &[(&str, i32)]) -> Broker {
        let directory = TempDir::new().unwrap();
        let process = SingleBroker::start(directory.path(), "groups.session_timeout=2s");
        let address = process.address();
        let client = Client::connect(ClientOptions::default().bootstrap([&address]))
            .await
            .unwrap();
        for (name, partitions) in topics {
            client
                .admin()
                .create_topic(NewTopic::new(*name, *partitions))
                .await
                .unwrap();
        }
        Broker {
            process,
            address,
            client,
            directory,
        }
    }

    /// Kills the broker and restarts it on the same port.
    pub(crate) fn kill_and_restart(&mut self) {
        self.process.kill_and_restart();
    }

    /// Starts an example with frequent checkpoints into `snapshots`; other arguments are separated
    /// by spaces.
    pub(crate) fn worker(&self, name: &str, args: &str) -> Process {
        let args = format!("--snapshots snapshots --checkpoint-ms 50 {args}");
        self.run(name, &args.split(' ').collect::<Vec<_>>())
    }

    pub(crate) fn run(&self, name: &str, args: &[&str]) -> Process {
        Process::start(
            &example(name),
            args,
            &[("TIMBERLINE_BOOTSTRAP", &self.address)],
            self.directory.path(),
        )
    }

    pub(crate) async fn write(&self, records: impl IntoIterator<Item = ProducerRecord>) {
        let producer = self
            .client
            .producer(ProducerOptions::default())
            .await
            .unwrap();
        for record in records {
            drop(producer.send(record).await.unwrap());
        }
        producer.flush().await.unwrap();
    }

    /// All committed records of a topic, partition by partition.
    pub(crate) async fn read(&self, topic: &str) -> Vec<ConsumedRecord> {
        let mut records = Vec::new();
        for partition in 0..self.client.metadata(topic).await.unwrap().partitions.len() as i32 {
            let end = self
                .client
                .admin()
                .list_offsets(topic, &[(partition, Position::Latest)])
                .await
                .unwrap()[0]
                .offset;
            let options = ConsumerOptions::default().isolation(Isolation::ReadCommitted);
            let mut consumer = self.client.consumer(options).await.unwrap();
            consumer
                .assign(topic, partition, Position::Offset(0))
                .await
                .unwrap();
            until("a topic is read", async || {
                // The last offset may be a transaction marker with no record after it.
                while let Ok(record) =
                    tokio::time::timeout(Duration::from_millis(10), consumer.recv()).await
                {
                    records.push(record.unwrap());
                }
                consumer.position(topic, partition) >= Some(end)
            })
            .await;
        }
        records
    }

    pub(crate) async fn group(&self, name: &str) -> GroupDescription {
        self.client
            .admin()
            .describe_group(name, true)
            .await
            .unwrap_or_default()
    }

    /// The sum of a group's offsets.
    pub(crate) async fn committed(&self, group: &str) -> i64 {
        self.group(group)
            .await
            .partitions
            .iter()
            .filter_map(|item| item.committed)
            .sum()
    }

    /// Waits until the group's committed offsets reach the end of its input topic.
    pub(crate) async fn caught_up(&self, group: &str) {
        until("the group has no lag", async || {
            let partitions = self.group(group).await.partitions;
            let topic = match partitions.first() {
                Some(first) => self.client.metadata(&first.topic).await.unwrap(),
                None => return false,
            };
            partitions.len() == topic.partitions.len()
                && partitions
                    .iter()
                    .all(|item| item.committed.is_some() && item.lag == Some(0))
        })
        .await;
    }

    /// Waits until `members` members own partitions.
    pub(crate) async fn wait_for_members(&self, group: &str, members: usize) {
        until("the partitions are shared", async || {
            let all = self.group(group).await.members;
            all.len() == members
                && all
                    .iter()
                    .all(|item| !item.assigned.is_empty() && item.assigned == item.target)
        })
        .await;
    }
}

pub(crate) fn text(bytes: &Option<bytes::Bytes>) -> String {
    String::from_utf8_lossy(bytes.as_deref().unwrap_or_default()).into_owned()
}

/// Formats each record as `KEY:VALUE` and sorts the lines.
pub(crate) fn lines(records: &[ConsumedRecord]) -> Vec<String> {
    let mut lines: Vec<String> = records
        .iter()
        .map(|item| format!("{}:{}", text(&item.key), text(&item.value)))
        .collect();
    lines.sort();
    lines
}

/// Returns a header that the worker added to a dead letter.
pub(crate) fn header(record: &ConsumedRecord, name: &str) -> Option<String> {
    let name = format!("dead-letter.{name}");
    record
        .headers
        .iter()
        .find(|(key, _)| *key == name)
        .map(|(_, value)| text(value))
}
