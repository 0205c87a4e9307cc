//! `kafka-console-producer`.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use timberline_kafka::messages::{init_producer_id, produce};
use timberline_record::{
    BatchBuilder, BatchOptions, Codec, Header, Limits, ProducerStamp, partition_of_key,
};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::Bootstrap;
use super::cluster::check;
use super::properties::Properties;
use super::routing::{Route, Router};
use crate::failure::Failure;
use crate::output::print_text;

/// The lines of one read are sent together.
const READ_BYTES: usize = 256 << 10;
/// Kafka's default, so that the same topics accept a batch.
const BATCH_BYTES: usize = 16 << 10;
const LINE_BYTES_MAX: usize = 64 << 20;

/// Write each line of standard input as a record.
#[derive(Debug, Args)]
pub(super) struct ProducerArgs {
    #[command(flatten)]
    bootstrap: Bootstrap,
    #[arg(long)]
    topic: String,
    /// parse.key, key.separator, parse.headers, headers.delimiter, headers.separator,
    /// headers.key.separator, null.marker or ignore.error; repeatable.
    #[arg(long, visible_alias = "reader-property", value_name = "KEY=VALUE")]
    property: Vec<String>,
    /// compression.type. Tuning, such as acks and linger.ms, has no effect.
    #[arg(long, visible_alias = "command-property", value_name = "KEY=VALUE")]
    producer_property: Vec<String>,
    /// A file with such properties.
    #[arg(long, visible_alias = "producer.config", value_name = "FILE")]
    command_config: Option<std::path::PathBuf>,
    #[arg(long, value_name = "CODEC", num_args = 0..=1, default_missing_value = "gzip")]
    compression_codec: Option<String>,
    /// Has no effect, because every write is acknowledged.
    #[arg(long = "sync")]
    _sync: bool,
    /// Has no effect.
    #[arg(long = "request-required-acks", visible_aliases = ["batch-size", "timeout"], value_name = "VALUE", allow_hyphen_values = true)]
    _tuning: Vec<String>,
}

/// How a line is split.
struct Syntax {
    key_separator: Option<String>,
    /// What follows the headers, what is between them, and what follows a header's key.
    header_separators: Option<[String; 3]>,
    null_marker: Option<String>,
    ignores_errors: bool,
}

struct Line<'a> {
    headers: Vec<Header>,
    key: Option<&'a [u8]>,
    value: Option<&'a [u8]>,
}

impl Syntax {
    fn of(mut properties: Properties) -> Result<Syntax, Failure> {
        let headers = [
            ("headers.delimiter", "\t"),
            ("headers.separator", ","),
            ("headers.key.separator", ":"),
        ];
        // A separator is a known property even if it is not used.
        let key_separator = properties.text("key.separator", "\t");
        let headers = headers.map(|(key, default)| properties.text(key, default));
        let syntax = Syntax {
            key_separator: properties.flag("parse.key", false).then_some(key_separator),
            header_separators: properties.flag("parse.headers", false).then_some(headers),
            null_marker: properties.take("null.marker"),
            ignores_errors: properties.flag("ignore.error", false),
        };
        properties.finish().map(|()| syntax)
    }

    fn unless_null<'a>(&self, text: &'a [u8]) -> Option<&'a [u8]> {
        Some(text).filter(|text| self.null_marker.as_deref().map(str::as_bytes) != Some(text))
    }

    /// Removes the part before a separator from `rest`.
    fn take<'a>(
        &self,
        rest: &mut &'a [u8],
        separator: &str,
        name: &str,
    ) -> Result<Option<&'a [u8]>, String> {
        match memchr::memmem::find(rest, separator.as_bytes()) {
            Some(at) => {
                let whole = std::mem::replace(rest, &rest[at + separator.len()..]);
                Ok(self.unless_null(&whole[..at]))
            }
            None if self.ignores_errors => Ok(None),
            None => Err(format!("No {name} found")),
        }
    }

    fn parse<'a>(&self, mut rest: &'a [u8]) -> Result<Line<'a>, String> {
        let mut headers = Vec::new();
        if let Some([end, between, after_key]) = &self.header_separators
            && let Some(all) = self.take(&mut rest, end, "headers delimiter")?
        {
            for mut pair in String::from_utf8_lossy(all)
                .split(between)
                .map(str::as_bytes)
            {
                headers.push(
                    match self.take(&mut pair, after_key, "header key separator")? {
                        Some(key) => {
                            Header::new(key.to_vec(), self.unless_null(pair).map(<[u8]>::to_vec))
                        }
                        None => Header::new(pair.to_vec(), None::<Vec<u8>>),
                    },
                );
            }
        }
        let key = match &self.key_separator {
            Some(separator) => self.take(&mut rest, separator, "key separator")?,
            None => None,
        };
        Ok(Line {
            headers,
            key,
            value: self.unless_null(rest),
        })
    }
}

/// An idempotent producer with one request in flight.
struct Writer<'a> {
    router: Router,
    topic: &'a str,
    partitions: usize,
    options: BatchOptions,
    producer: init_producer_id::Response,
    batches: BTreeMap<i32, BatchBuilder>,
    sequences: BTreeMap<i32, i32>,
    /// Selects the partition of records without a key, and changes with each full batch.
    rotation: usize,
}

fn invalid(error: timberline_record::Error) -> Failure {
    Failure::failed(error.to_string())
}

impl Writer<'_> {
    async fn add(
        &mut self,
        Line {
            headers,
            key,
            value,
        }: Line<'_>,
    ) -> Result<(), Failure> {
        let number = key.map_or(self.rotation % self.partitions, |key| {
            partition_of_key(key, self.partitions)
        }) as i32;
        if self
            .batches
            .get(&number)
            .is_some_and(|batch| batch.encoded_len() + value.map_or(0, <[u8]>::len) > BATCH_BYTES)
        {
            self.flush().await?;
            self.rotation += 1;
        }
        let now_ms = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_millis() as i64;
        let batch = self
            .batches
            .entry(number)
            .or_insert_with(|| BatchBuilder::with_options(self.options));
        batch.append(now_ms, key, value, &headers).map_err(invalid)
    }

    async fn flush(&mut self) -> Result<(), Failure> {
        while let Some((index, batch)) = self.batches.pop_first() {
            let sequence = self.sequences.entry(index).or_default();
            let stamp = ProducerStamp {
                id: self.producer.producer_id,
                epoch: self.producer.producer_epoch,
                base_sequence: *sequence,
            };
            *sequence = sequence.wrapping_add(batch.record_count() as i32) & i32::MAX;
            let records = Some(batch.build(Some(stamp)).map_err(invalid)?.into_bytes());
            let topic = produce::TopicProduceData {
                name: self.topic.to_owned(),
                partition_data: vec![produce::PartitionProduceData { index, records }],
                ..Default::default()
            };
            let request = produce::Request {
                transactional_id: None,
                acks: -1,
                timeout_ms: 25_000,
                topic_data: vec![topic],
            };
            let only = |response: &produce::Response| {
                response
                    .responses
                    .iter()
                    .flat_map(|topic| &topic.partition_responses)
                    .next()
                    .cloned()
                    .unwrap_or_default()
            };
            let route = Route::Leader(&(self.topic.to_owned(), index));
            let result = only(
                &self
                    .router
                    .retry(route, &request, 9, |response| only(response).error_code)
                    .await?,
            );
            check(result.error_code, result.error_message.as_deref())?;
        }
        Ok(())
    }
}

fn codec(args: &ProducerArgs) -> Result<Codec, Failure> {
    let mut properties =
        Properties::parse(&args.producer_property)?.with_file(args.command_config.as_deref())?;
    let name = args
        .compression_codec
        .clone()
        .unwrap_or(properties.text("compression.type", "none"));
    properties.finish()?;
    Ok(match &*name {
        "none" => Codec::None,
        "gzip" => Codec::Gzip,
        "snappy" => Codec::Snappy,
        "lz4" => Codec::Lz4,
        "zstd" => Codec::Zstd,
        _ => {
            return Err(Failure::failed(
                "the codec must be none, gzip, snappy, lz4 or zstd",
            ));
        }
    })
}

pub(super) async fn run(args: &ProducerArgs) -> Result<(), Failure> {
    let (syntax, codec) = (
        Syntax::of(Properties::parse(&args.property)?)?,
        codec(args)?,
    );
    let mut router = Router::connect(&args.bootstrap).await?;
    router.await_topic(&args.topic).await?;
    let request = init_producer_id::Request {
        transactional_id: None,
        ..Default::default()
    };
    let mut writer = Writer {
        producer: router
            .call(Route::Any, &request, 4, |response| response.error_code)
            .await?,
        partitions: router.partitions(&args.topic).len().max(1),
        router,
        topic: &args.topic,
        options: BatchOptions {
            codec,
            limits: Limits::stored(),
            ..BatchOptions::default()
        },
        batches: BTreeMap::new(),
        sequences: BTreeMap::new(),
        rotation: rand::random::<u16>().into(),
    };
    let mut number = 0;
    let mut add = async |writer: &mut Writer<'_>, line: &[u8]| {
        number += 1;
        match syntax.parse(line) {
            Ok(line) => writer.add(line).await,
            Err(flaw) => writer.flush().await.and(Err(Failure::failed(format!(
                "{flaw} on line number {number}"
            )))),
        }
    };
    let (mut input, mut line, mut previous) = (
        BufReader::with_capacity(READ_BYTES, tokio::io::stdin()),
        Vec::new(),
        0,
    );
    loop {
        if std::io::stdin().is_terminal() {
            print_text(">")?;
        }
        let chunk = input.fill_buf().await?;
        for &byte in chunk {
            match (std::mem::replace(&mut previous, byte), byte) {
                (b'\r', b'\n') => {}
                (_, b'\r' | b'\n') => add(&mut writer, &std::mem::take(&mut line)).await?,
                _ if line.len() == LINE_BYTES_MAX => {
                    return Err(Failure::failed(format!(
                        "a line exceeds {LINE_BYTES_MAX} bytes"
                    )));
                }
                _ => line.push(byte),
            }
        }
        let length = chunk.len();
        input.consume(length);
        if length == 0 && !line.is_empty() {
            add(&mut writer, &line).await?;
        }
        writer.flush().await?;
        if length == 0 {
            return Ok(());
        }
    }
}
