//! Benchmarks compaction of one partition on one broker: throughput, memory, steady-state disk
//! usage and the impact on other producers.

use std::io::Write;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use timberline_benches::{MB, Spread, bench_dir, print_line, random_bytes};
use timberline_client::{
    Client, ClientOptions, ConfigChange, ConsumerOptions, NewTopic, Position, ProducerOptions,
    ProducerRecord,
};
use timberline_record::Codec;

use crate::broker::Broker;
use crate::process;

const TOPIC: &str = "keys";
const KEY_BYTES: usize = 12;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Upper bound on the time the broker takes to schedule a segment roll or compaction.
const SCHEDULING_DELAY_MAX: Duration = Duration::from_secs(1);
/// Minimum number of measurements per broker for a median.
const SAMPLES_MIN: usize = 6;
/// How long the baseline thread alternately spins and sleeps. Matches the time a compaction pass
/// works between pauses.
const SPIN: Duration = Duration::from_micros(500);

#[derive(clap::Args)]
pub(crate) struct Load {
    /// Total number of records. Each key is written once, then keys are chosen at random.
    #[arg(long, default_value_t = 10_000_000)]
    records: u32,
    /// Number of distinct keys.
    #[arg(long, default_value_t = 2_000_000)]
    keys: u32,
    /// Combined key and value size in bytes; half of each value is compressible.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u16).range(20..))]
    size: u16,
    #[arg(long, default_value = "lz4")]
    codec: Codec,
    /// The topic's `segment.bytes`.
    #[arg(long, default_value_t = 128 << 20)]
    segment_bytes: u64,
    /// Compact during writes with default topic settings and report the steady-state size, instead
    /// of compacting at the end.
    #[arg(long)]
    steady: bool,
}

/// Writes records and tracks the latest offset of each key.
struct Writer<'a> {
    load: &'a Load,
    client: Client,
    rng: SmallRng,
    newest: Vec<u32>,
    next: u32,
}

impl<'a> Writer<'a> {
    async fn begin(load: &'a Load, broker: &Broker) -> anyhow::Result<Writer<'a>> {
        let client =
            Client::connect(ClientOptions::default().bootstrap([broker.grpc().to_owned()])).await?;
        let policy = if load.steady { "compact" } else { "delete" };
        let topic = NewTopic::new(TOPIC, 1)
            .config("cleanup.policy", policy)
            .config("segment.bytes", load.segment_bytes.to_string());
        client.admin().create_topic(topic).await?;
        Ok(Writer {
            load,
            client,
            rng: SmallRng::seed_from_u64(1),
            newest: vec![0; load.keys as usize],
            next: 0,
        })
    }

    async fn write(&mut self, records: u32) -> anyhow::Result<()> {
        let producer = self
            .client
            .producer(ProducerOptions::default().codec(self.load.codec))
            .await?;
        let (size, noise) = (usize::from(self.load.size), random_bytes(16 << 20, 1));
        let template = ProducerRecord::new(TOPIC);
        for offset in self.next..self.next + records {
            let key = if offset < self.load.keys {
                offset
            } else {
                self.rng.random_range(0..self.load.keys)
            };
            self.newest[key as usize] = offset;
            let mut both = Vec::with_capacity(size);
            write!(both, "{key:0KEY_BYTES$}")?;
            both.extend_from_slice(
                &noise[self.rng.random_range(0..noise.len() - size)..][..(size - KEY_BYTES) / 2],
            );
            both.resize(size, b' ');
            let mut value = bytes::Bytes::from(both);
            let record = ProducerRecord {
                key: Some(value.split_to(KEY_BYTES)),
                value: Some(value),
                ..template.clone()
            };
            drop(producer.send(record).await?);
        }
        self.next += records;
        Ok(producer.flush().await?)
    }

    /// Triggers compaction of the whole log.
    async fn compact(&self) -> anyhow::Result<()> {
        let admin = self.client.admin();
        // Roll the active segment first, so that one compaction decision covers all records.
        admin
            .alter_config(TOPIC, &[ConfigChange::set("segment.ms", "1")], false)
            .await?;
        tokio::time::sleep(SCHEDULING_DELAY_MAX).await;
        admin
            .alter_config(
                TOPIC,
                &[ConfigChange::set("cleanup.policy", "compact")],
                false,
            )
            .await?;
        Ok(())
    }

    /// Returns the size on disk, the offset compacted up to, and whether compaction is in progress.
    async fn status(&self) -> anyhow::Result<(f64, i64, bool)> {
        let topic = self.client.admin().describe_topic(TOPIC).await?;
        let bytes = topic.partitions.first().map_or(0, |state| state.size_bytes) as f64;
        let compaction = topic.partitions.first().and_then(|state| state.compaction);
        Ok(compaction.map_or((bytes, 0, true), |progress| {
            (bytes, progress.compacted_offset, progress.pending)
        }))
    }

    /// Checks that each key's latest record is present, and returns the number of other records.
    async fn check(&self) -> anyhow::Result<u64> {
        let mut consumer = self.client.consumer(ConsumerOptions::default()).await?;
        consumer.assign(TOPIC, 0, Position::Earliest).await?;
        let (mut at, mut newest, mut others) = (0, 0, 0);
        while at < i64::from(self.next) {
            let batch = consumer.recv_batch().await?;
            for record in batch.records() {
                let record = record?;
                let key: usize = str::from_utf8(&record.key.unwrap_or_default())?.parse()?;
                if i64::from(self.newest[key]) == record.offset {
                    newest += 1
                } else {
                    others += 1
                }
            }
            at = batch.next_offset();
        }
        anyhow::ensure!(
            newest == self.load.keys.min(self.next),
            "only {newest} keys have their newest record"
        );
        Ok(others)
    }
}

/// Measures compaction without a rate limit.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn unlimited(load: &Load) -> anyhow::Result<()> {
    let dir = bench_dir()?;
    let broker = Broker::start_with(
        dir.path(),
        &["log.housekeeping_interval=100ms", "compaction.rate=1024GiB"],
    )?;
    let mut writer = Writer::begin(load, &broker).await?;
    if load.steady {
        return steady(writer).await;
    }
    writer.write(load.records).await?;
    let (before, ..) = writer.status().await?;
    writer.compact().await?;
    let (started_at, cpu_before) = (Instant::now(), broker.cpu_seconds()?);
    let (mut memory, mut reached, mut passes) = (0f64, 0, 0);
    while reached < i64::from(load.records) {
        tokio::time::sleep(POLL_INTERVAL).await;
        memory = memory.max(process::resident_mib(broker.pid(), "RssAnon")?);
        let (_, offset, _) = writer.status().await?;
        passes += u32::from(std::mem::replace(&mut reached, offset) < offset);
    }
    let (seconds, cpu) = (
        started_at.elapsed().as_secs_f64(),
        broker.cpu_seconds()? - cpu_before,
    );
    anyhow::ensure!(
        writer.check().await? == 0,
        "superseded values remain after compaction"
    );
    let plain = f64::from(load.records) * f64::from(load.size) / MB;
    print_line(&format!(
        "{plain:.0} MB in {seconds:.1} s: {:.0} MB/s uncompressed, {cpu:.1} s of CPU, {passes} pass(es)",
        plain / seconds
    ));
    print_line(&format!(
        "on disk {:.0} MB, then {:.0} MB; only the latest record of each key remains",
        before / MB,
        writer.status().await?.0 / MB
    ));
    print_line(&format!(
        "RssAnon {memory:.0} MiB at most, {:.0} MiB afterwards",
        process::resident_mib(broker.pid(), "RssAnon")?
    ));
    Ok(())
}

/// Waits for compaction after every `0.4 * keys` records.
async fn steady(mut writer: Writer<'_>) -> anyhow::Result<()> {
    let load = writer.load;
    writer.write(load.keys).await?;
    let (mut live, mut peak) = (None, 0f64);
    while writer.next < load.records {
        tokio::time::sleep(SCHEDULING_DELAY_MAX / 2).await;
        while writer.status().await?.2 {
            tokio::time::sleep(SCHEDULING_DELAY_MAX / 2).await;
        }
        tokio::time::sleep(SCHEDULING_DELAY_MAX / 5).await;
        let (bytes, ..) = writer.status().await?;
        peak = peak.max(bytes / *live.get_or_insert(bytes));
        writer
            .write((load.keys / 5 * 2).clamp(1, load.records - writer.next))
            .await?;
    }
    writer.check().await?;
    print_line(&format!(
        "{:.0} MB of live data; the steady-state partition size is at most {peak:.2} times that",
        live.unwrap_or(0.0) / MB
    ));
    Ok(())
}

/// Compares the p99 latency of a compacting broker and an idle broker while producing 20 MB/s to
/// another topic. Runs alternate in ABBA order to cancel disk variation, and the compacting broker
/// is paused during the idle broker's runs. A CPU-only thread provides a further baseline.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn producer_impact(load: &Load) -> anyhow::Result<()> {
    let (dir, other_dir) = (bench_dir()?, bench_dir()?);
    let settings = ["log.housekeeping_interval=100ms"];
    let compacting = Broker::start_with(dir.path(), &settings)?;
    let alone = Broker::start_with(other_dir.path(), &settings)?;
    let mut writer = Writer::begin(load, &compacting).await?;
    // Replaced files are freed during the measurement, not five minutes later.
    let frees = [ConfigChange::set("segment.reuse", "false")];
    let admin = writer.client.admin();
    admin.alter_config(TOPIC, &frees, false).await?;
    writer.write(load.records).await?;
    for broker in [&compacting, &alone] {
        broker.client(&["topic", "create", "other"])?;
        measure_p99(broker)?;
    }
    writer.compact().await?;
    tokio::time::sleep(SCHEDULING_DELAY_MAX).await;
    let (mut without, mut with, mut bare) = (Vec::new(), Vec::new(), Vec::new());
    while writer.status().await?.2 {
        without.push(compacting.paused(|| measure_p99(&alone))?);
        with.push(measure_p99(&compacting)?);
        with.push(measure_p99(&compacting)?);
        without.push(compacting.paused(|| measure_p99(&alone))?);
        bare.push(compacting.paused(|| with_spinning_thread(|| measure_p99(&alone)))?);
    }
    anyhow::ensure!(
        with.len() >= SAMPLES_MIN,
        "compaction finished too early: increase --records"
    );
    let all = [("alone", without), ("compacting", with), ("spinning", bare)];
    let [without, with, bare] = all.map(|(label, mut samples)| {
        print_line(&format!("{label:<10} p99 per iteration, ms: {samples:.1?}"));
        Spread::of(&mut samples).median
    });
    let (ratio, bare_ratio) = (with / without, bare / without);
    print_line(&format!(
        "medians: {without:.1} ms alone, {with:.1} ms compacting, {ratio:.2} times; {bare:.1} ms with a spinning thread, {bare_ratio:.2} times"
    ));
    Ok(())
}

/// Runs `work` while another thread spins half of the time, using about as much CPU time as
/// compaction at the default rate limit.
fn with_spinning_thread<T>(work: impl FnOnce() -> T) -> T {
    let (running, ended) = std::sync::mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            while ended.recv_timeout(SPIN) == Err(RecvTimeoutError::Timeout) {
                let started_at = Instant::now();
                while started_at.elapsed() < SPIN {}
            }
        });
        let _until_done = running;
        work()
    })
}

/// The p99 latency of a three-second run, in milliseconds.
fn measure_p99(broker: &Broker) -> anyhow::Result<f64> {
    let load = "produce other --records 60000 --rate 20000 --linger 0";
    let result = broker.bench(&load.split(' ').collect::<Vec<_>>())?;
    let p99 = result["latency_ms"]["p99"].as_f64();
    p99.ok_or_else(|| anyhow::anyhow!("no p99 in {result}"))
}
