//! `kafka-console-consumer`.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use clap::{ArgGroup, Args};
use timberline_kafka::Code;
use timberline_kafka::messages::fetch;
use timberline_mirror::committed_batches;
use tokio::time::{Instant, sleep, timeout};

use super::Bootstrap;
use super::cluster::check;
use super::formatter::Formatter;
use super::member::Member;
use super::offsets::{EARLIEST, LATEST, Offsets};
use super::properties::Properties;
use super::routing::{Partition, Route, Router, is_retriable};
use crate::failure::Failure;
use crate::output::warn;
use crate::selection::matcher;
use crate::signals::Signals;

/// The interval of commits, heartbeats and checks for new partitions.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);
const IDLE_DELAY: Duration = Duration::from_millis(50);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(8);
const PARTITION_BYTES: i32 = 1 << 20;

/// Print the records of topics.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("topics").required(true))]
pub(super) struct ConsumerArgs {
    #[command(flatten)]
    bootstrap: Bootstrap,
    #[arg(long, group = "topics")]
    topic: Option<String>,
    #[arg(long, alias = "whitelist", group = "topics", value_name = "REGEX")]
    include: Option<String>,
    #[arg(long)]
    group: Option<String>,
    /// Applies to the partitions for which the group has no offset.
    #[arg(long)]
    from_beginning: bool,
    #[arg(long, conflicts_with = "include")]
    partition: Option<i32>,
    /// earliest, latest or a number.
    #[arg(long, requires = "partition", conflicts_with = "from_beginning")]
    offset: Option<String>,
    #[arg(long, value_name = "N")]
    max_messages: Option<u64>,
    /// Exit if no record arrives for this long.
    #[arg(long, value_name = "MS")]
    timeout_ms: Option<u64>,
    /// read_committed or read_uncommitted.
    #[arg(long, value_name = "LEVEL")]
    isolation_level: Option<String>,
    /// print.timestamp, print.partition, print.offset, print.headers, print.key, print.value,
    /// key.separator, line.separator, headers.separator, null.literal, or key.deserializer and
    /// value.deserializer for strings and integers; repeatable.
    #[arg(long, visible_alias = "formatter-property", value_name = "KEY=VALUE")]
    property: Vec<String>,
    /// group.id, auto.offset.reset, enable.auto.commit or isolation.level; repeatable.
    #[arg(long, visible_alias = "command-property", value_name = "KEY=VALUE")]
    consumer_property: Vec<String>,
    /// A file with such properties.
    #[arg(long, visible_alias = "consumer.config", value_name = "FILE")]
    command_config: Option<std::path::PathBuf>,
    #[arg(long = "formatter", value_name = "CLASS", value_parser = ["org.apache.kafka.tools.consumer.DefaultMessageFormatter", "kafka.tools.DefaultMessageFormatter"])]
    _formatter: Option<String>,
}

struct Reader<'a> {
    args: &'a ConsumerArgs,
    router: Router,
    formatter: Formatter,
    member: Option<Member>,
    commits: bool,
    /// [`EARLIEST`], [`LATEST`] or an offset.
    start: i64,
    isolation_level: i8,
    positions: Offsets,
    committed: Offsets,
    printed: u64,
}

impl Reader<'_> {
    async fn open(args: &ConsumerArgs) -> Result<Reader<'_>, Failure> {
        let (formatter, mut properties) = (
            Formatter::of(Properties::parse(&args.property)?)?,
            Properties::parse(&args.consumer_property)?
                .with_file(args.command_config.as_deref())?,
        );
        let reset = properties.text(
            "auto.offset.reset",
            if args.from_beginning {
                "earliest"
            } else {
                "latest"
            },
        );
        let start = match args.offset.as_deref().unwrap_or(&reset) {
            "earliest" => EARLIEST,
            "latest" => LATEST,
            text => text
                .parse()
                .ok()
                .filter(|offset| *offset >= 0)
                .ok_or_else(|| {
                    Failure::failed("the offset must be earliest, latest or a number")
                })?,
        };
        let isolation_level = match args
            .isolation_level
            .clone()
            .or(properties.take("isolation.level"))
            .as_deref()
        {
            None | Some("read_uncommitted") => 0,
            Some("read_committed") => 1,
            Some(_) => {
                return Err(Failure::failed(
                    "the isolation level must be read_committed or read_uncommitted",
                ));
            }
        };
        let member = args
            .group
            .clone()
            .or(properties.take("group.id"))
            .map(Member::new);
        if member.is_some() && args.partition.is_some() {
            return Err(Failure::failed(
                "a group and --partition exclude each other",
            ));
        }
        let commits = properties.flag("enable.auto.commit", true);
        properties.finish()?;
        let router = Router::connect(&args.bootstrap).await?;
        Ok(Reader {
            args,
            router,
            formatter,
            member,
            commits,
            start,
            isolation_level,
            positions: Offsets::new(),
            committed: Offsets::new(),
            printed: 0,
        })
    }

    fn is_done(&self) -> bool {
        Some(self.printed) == self.args.max_messages
    }

    async fn commit(&mut self) -> Result<(), Failure> {
        if let Some(member) = self
            .member
            .as_ref()
            .filter(|_| self.commits && self.positions != self.committed)
        {
            member.commit(&mut self.router, &self.positions).await?;
            self.committed = self.positions.clone();
        }
        Ok(())
    }

    /// Selects the partitions to read. A new one starts at its group's offset, or else at `start`.
    async fn assign(&mut self, topics: Vec<String>, start: i64) -> Result<(), Failure> {
        self.positions
            .retain(|(topic, _), _| self.router.topics.contains_key(topic));
        self.commit().await?;
        let mut wanted = Vec::from_iter(
            topics
                .iter()
                .flat_map(|topic| self.router.partitions(topic)),
        );
        if let Some(member) = self.member.as_mut().filter(|_| !wanted.is_empty()) {
            wanted = member.heartbeat(&mut self.router, topics).await?;
        }
        self.positions
            .retain(|partition, _| wanted.contains(partition));
        wanted.retain(|partition| {
            self.args.partition.is_none_or(|only| only == partition.1)
                && !self.positions.contains_key(partition)
        });
        let committed = match self.member.as_ref().filter(|_| !wanted.is_empty()) {
            Some(member) => self.router.committed(&member.group).await?,
            None => Offsets::new(),
        };
        for partition in wanted {
            self.seek(
                &partition,
                committed.get(&partition).copied().unwrap_or(start),
            )
            .await?;
        }
        Ok(())
    }

    async fn seek(&mut self, partition: &Partition, mut offset: i64) -> Result<(), Failure> {
        if offset < 0 {
            offset = self
                .router
                .isolated_offset_at(partition, offset, self.isolation_level)
                .await?;
        }
        self.positions.insert(partition.clone(), offset);
        Ok(())
    }

    /// Fetches once from each leader. One that is unavailable is tried again after the next update.
    async fn fetch(&mut self) -> Result<(), Failure> {
        let mut by_leader = BTreeMap::<_, Vec<_>>::new();
        for (partition, offset) in &self.positions {
            let partitions = vec![fetch::FetchPartition {
                partition: partition.1,
                fetch_offset: *offset,
                partition_max_bytes: PARTITION_BYTES,
                ..Default::default()
            }];
            by_leader
                .entry(self.router.leader(partition))
                .or_default()
                .push(fetch::FetchTopic {
                    topic: partition.0.clone(),
                    partitions,
                    ..Default::default()
                });
        }
        for (leader, topics) in by_leader {
            let request = fetch::Request {
                max_bytes: 50 * PARTITION_BYTES,
                isolation_level: self.isolation_level,
                topics,
                ..Default::default()
            };
            let response = self.router.send(Route::Broker(leader), &request, 12).await;
            for topic in response
                .inspect_err(|failure| warn(failure.cause()))
                .unwrap_or_default()
                .responses
            {
                for data in topic.partitions {
                    let partition = (topic.topic.clone(), data.partition_index);
                    match data.error_code {
                        0 => self.print(&partition, data)?,
                        code if code == Code::OffsetOutOfRange.number() => {
                            self.seek(&partition, self.start.min(LATEST)).await?
                        }
                        code if is_retriable(code) => {}
                        code => check(code, None)?,
                    }
                }
            }
        }
        Ok(())
    }

    fn print(&mut self, partition: &Partition, data: fetch::PartitionData) -> Result<(), Failure> {
        let (mut position, mut lines) = (
            self.positions.get(partition).copied().unwrap_or(0),
            Vec::new(),
        );
        'batches: for batch in committed_batches(data) {
            for record in batch.records.map_err(Failure::failed)? {
                if self.is_done() {
                    break 'batches;
                }
                if record.offset >= position {
                    lines.extend(self.formatter.line(partition.1, &record)?);
                    (position, self.printed) = (record.offset + 1, self.printed + 1);
                }
            }
            position = position.max(batch.next_offset);
        }
        let mut output = std::io::stdout().lock();
        crate::terminal::Destination::of_stdout().write(&mut output, &lines)?;
        output.flush()?;
        self.positions.insert(partition.clone(), position);
        Ok(())
    }

    async fn read(&mut self) -> Result<(), Failure> {
        let (args, mut start) = (self.args, self.start);
        let matches = matcher(args.include.as_slice())?;
        if let Some(topic) = &args.topic
            && timeout(UPDATE_INTERVAL, self.router.await_topic(topic))
                .await
                .ok()
                .transpose()?
                .is_none()
        {
            warn(&format!("waiting for topic {topic}"));
        }
        let (mut update_at, mut printed_at) = (Instant::now(), Instant::now());
        while !self.is_done() {
            if Instant::now() >= update_at {
                // The fetch reports an outage.
                let _ = self.router.refresh().await;
                let included = self
                    .router
                    .topics
                    .iter()
                    .filter(|(name, topic)| !topic.is_internal && matches(name));
                self.assign(
                    included
                        .map(|(name, _)| name)
                        .chain(&args.topic)
                        .cloned()
                        .collect(),
                    start,
                )
                .await?;
                // All records of a later partition are new.
                start = if self.member.is_some() {
                    start
                } else {
                    EARLIEST
                };
                update_at = Instant::now() + UPDATE_INTERVAL;
            }
            let before = self.printed;
            self.fetch().await?;
            if self.printed > before {
                printed_at = Instant::now();
            } else if args
                .timeout_ms
                .is_some_and(|ms| printed_at.elapsed().as_millis() >= ms.into())
            {
                break;
            } else {
                sleep(IDLE_DELAY).await;
            }
        }
        Ok(())
    }

    async fn close(&mut self) -> Result<(), Failure> {
        self.commit().await?;
        match &self.member {
            Some(member) => member.leave(&mut self.router).await,
            None => Ok(()),
        }
    }
}

pub(super) async fn run(args: &ConsumerArgs) -> Result<(), Failure> {
    let (mut reader, mut signals) = (Reader::open(args).await?, Signals::listen()?);
    let result = tokio::select! {
        result = reader.read() => result,
        name = signals.next() => match args.max_messages.is_some() || args.timeout_ms.is_some() {
            true => Err(Failure::interrupted(name)),
            false => Ok(()),
        },
    };
    let closed = timeout(CLOSE_TIMEOUT, reader.close()).await;
    let _ = writeln!(
        std::io::stderr(),
        "Processed a total of {} messages",
        reader.printed
    );
    result.and(closed.unwrap_or_else(|_| {
        Err(Failure::failed(
            "the last offsets may not have been committed",
        ))
    }))
}
