//! `timberline drill weeks`: what a year of ordinary use leaves behind in a cluster.
//!
//! Each *day* brings its share of topics that come and go, groups and producers that are there once, changes of settings, commits,
//! connections, users, restarts and brokers (`churn`). After the first week, half-way and at the end the cluster is left alone until all
//! that expires has expired, and is measured (`measure`): what it keeps, and what a start and a few ordinary things cost. In the end that
//! is held against the first week (`verdict`). A machine's speed changes within an hour, so the last times are taken in turns with those of
//! a second cluster, which has lived through its first week just before. Somebody copies the topics that stay, all the time (`mirror`).
//!
//! The first broker is never restarted: its memory is that of all days. The others take turns.

mod churn;
mod kafka;
mod measure;
mod mirror;
mod verdict;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};
use timberline_client::{
    Client, ClientOptions, ClientTls, NewTopic, ProducerOptions, ProducerRecord,
};

use super::{CATCH_UP_PATIENCE, REPLICAS, START_PATIENCE};
use crate::Tell;
use crate::cluster::{Cluster, ClusterOptions};
use crate::error::{Error, Result};
use crate::observer::{LOOK_EVERY, Observer, is_whole};
use crate::process::administrator;

use self::measure::measure;
use self::mirror::Mirror;
pub use churn::WeeksCounts;
pub use verdict::{WeeksFigures, WeeksRow};

/// Topics that stay: one that is read and changed, and one that gets the batches of producers that come once.
const STAYS: &str = "stays";
const ONCE: &str = "once";
const PARTITIONS: i32 = 6;
/// From so many days on, times are told from chance.
pub const TIMES_FROM_DAYS: u32 = 28;
/// A first, a middle and a last one.
pub const DAYS_MIN: u32 = 3;
/// The day after which a cluster has what it keeps a bounded number of, such as ids of requests. Short runs begin with their first day.
const FIRST_WEEK: u32 = 7;
/// What expires is gone after so many times as long: offsets first, then groups, which are looked at once a minute.
const REST: u32 = 3;
/// How long a cluster is left alone before anything is measured: leaders are back where they belong, and free memory is returned.
const SETTLE: Duration = Duration::from_secs(5);

/// How it is rehearsed.
#[derive(Clone, Debug)]
pub struct WeeksOptions {
    /// On which brokers; they are started for it, and ended with it. Their flags make them take TLS, and whom `login` names.
    pub cluster: ClusterOptions,
    /// Where `ca.pem`, `admin.pem` and `admin.key` lie: who looks after the cluster.
    pub certificates: PathBuf,
    /// A token by which brokers let somebody in, and whom.
    pub token: (String, String),
    /// Days, the first one included.
    pub days: u32,
    /// Percent of a day's use that each day brings.
    pub portion: u32,
    /// After which time producers and offsets are forgotten.
    pub expiry: Duration,
}

impl WeeksOptions {
    /// The same in a directory and on ports of its own.
    fn for_second_cluster(&self) -> WeeksOptions {
        let mut options = self.clone();
        options.cluster.dir.push("young");
        options.cluster.base_port = None;
        options
    }
}

/// What happens, as it happens.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum WeeksEvent {
    /// The cluster is there.
    Started {
        /// Clients' addresses.
        bootstrap: String,
        /// Where logs and data are.
        dir: PathBuf,
    },
    /// A day is over.
    Day {
        /// Which, from 1.
        day: u32,
        /// How long it took.
        took: Duration,
    },
    /// The cluster is left alone.
    Resting {
        /// For so long.
        time: Duration,
    },
    /// The cluster was measured.
    Measured(WeeksFigures),
}

/// What it came to; the fields of `drill weeks -o json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WeeksReport {
    /// Days.
    pub days: u32,
    /// How long all took.
    pub seconds: f64,
    /// What came and went.
    pub counts: WeeksCounts,
    /// After the first week, half-way, and at the end.
    pub figures: Vec<WeeksFigures>,
    /// Of a cluster that was a week old, and was measured in turns with the end. Short runs have none.
    #[serde(default)]
    pub young: Option<WeeksFigures>,
    /// What had to hold.
    pub rows: Vec<WeeksRow>,
}

impl WeeksReport {
    /// What does not hold.
    pub fn broken(&self) -> impl Iterator<Item = &WeeksRow> {
        self.rows.iter().filter(|row| !row.holds)
    }
}

/// The cluster, and who uses it.
struct Stage<'a> {
    options: &'a WeeksOptions,
    cluster: Cluster,
    /// Who looks after it.
    client: Client,
    tls: ClientTls,
    observer: Observer,
    mirror: Mirror,
    counts: WeeksCounts,
    /// Groups and topics that were named so far.
    named: u64,
    /// Batches that may still be repeated, and where they were written.
    written: VecDeque<churn::Written>,
}

/// Runs the drill. The brokers are killed when it ends or is dropped; their directory is left to the caller.
///
/// # Errors
/// The options make no sense, or the cluster did not do what it was asked to.
pub fn run<'a>(
    options: &'a WeeksOptions,
    tell: Tell<'a, WeeksEvent>,
) -> LocalBoxFuture<'a, Result<WeeksReport>> {
    Box::pin(run_unboxed(options, tell))
}

async fn run_unboxed(
    options: &WeeksOptions,
    mut tell: Tell<'_, WeeksEvent>,
) -> Result<WeeksReport> {
    if options.cluster.brokers < REPLICAS || options.days < DAYS_MIN {
        let why = format!("the soak test requires at least {REPLICAS} brokers and {DAYS_MIN} days");
        return Err(Error::Invalid(why));
    }
    let began = Instant::now();
    let with_times = options.days >= TIMES_FROM_DAYS;
    let second_options = options.for_second_cluster();
    let mut stage = Stage::start(options).await?;
    tell(WeeksEvent::Started {
        bootstrap: stage.cluster.bootstrap(),
        dir: options.cluster.dir.clone(),
    });
    let (mut figures, mut young) = (Vec::new(), None);
    let first = if with_times { FIRST_WEEK } else { 1 };
    for day in 1..=options.days {
        let since = Instant::now();
        stage.live_through(day).await?;
        tell(WeeksEvent::Day {
            day,
            took: since.elapsed(),
        });
        let rest = match day {
            _ if day == first => SETTLE,
            _ if day == options.days || day == options.days.div_ceil(2) => {
                SETTLE.max(options.expiry * REST)
            }
            _ => continue,
        };
        tell(WeeksEvent::Resting { time: rest });
        let rested = tokio::time::sleep(rest);
        let measured = if with_times && day == options.days {
            let mut second = Stage::a_week_old(&second_options).await?;
            rested.await;
            let [old, new] = measure([&mut stage, &mut second], true).await?;
            young = Some(new);
            old
        } else {
            rested.await;
            let [measured] = measure([&mut stage], with_times).await?;
            measured
        };
        tell(WeeksEvent::Measured(measured));
        figures.push(measured);
    }
    let [first, middle, last] = figures.as_slice() else {
        return Err(Error::Invalid("expected three measurements".to_owned()));
    };
    let rows = verdict::judge(
        [first, middle, last],
        young.as_ref(),
        stage.counts.written_twice,
    );
    Ok(WeeksReport {
        days: options.days,
        seconds: began.elapsed().as_secs_f64(),
        counts: stage.counts,
        rows,
        figures,
        young,
    })
}

impl Stage<'_> {
    async fn start(options: &WeeksOptions) -> Result<Stage<'_>> {
        let mut specs = options.cluster.plan()?;
        let ms = options.expiry.as_millis();
        for spec in &mut specs {
            spec.certificates = Some(options.certificates.clone());
            for setting in ["log.producer_expiry", "groups.offsets_retention"] {
                let setting = format!("{setting}={ms}ms");
                spec.flags.extend(["--set".to_owned(), setting]);
            }
        }
        let mut cluster = Cluster::start_all(&options.cluster.program, specs)?;
        cluster.wait_ready(START_PATIENCE).await?;
        let tls = administrator(&options.certificates)?;
        let reach: ClientOptions = cluster.client_options().tls(Some(tls.clone()));
        let client = Client::connect(reach.clone()).await?;
        for (name, partitions) in [(STAYS, PARTITIONS), (ONCE, 1)] {
            let topic = NewTopic::new(name, partitions).replication_factor(REPLICAS as i32);
            client.admin().create_topic(topic).await?;
        }
        let producer = client.producer(ProducerOptions::default()).await?;
        for partition in 0..PARTITIONS {
            let record = ProducerRecord::value(STAYS, "first").with_partition(partition);
            producer.send(record).await?.await?;
        }
        producer.close().await?;
        let stage = Stage {
            observer: Observer::connect(reach, STAYS).await?,
            mirror: Mirror::start(options, &cluster).await?,
            options,
            cluster,
            client,
            tls,
            counts: WeeksCounts::default(),
            named: 0,
            written: VecDeque::new(),
        };
        stage.let_in().await?;
        stage.wait_whole().await?;
        Ok(stage)
    }

    /// A cluster that has lived through its first week, and is at rest.
    async fn a_week_old(options: &WeeksOptions) -> Result<Stage<'_>> {
        let mut stage = Stage::start(options).await?;
        for day in 1..=FIRST_WEEK {
            stage.live_through(day).await?;
        }
        tokio::time::sleep(SETTLE).await;
        Ok(stage)
    }

    /// Waits until all replicas of the topics that stay are in sync.
    async fn wait_whole(&self) -> Result<()> {
        let until = Instant::now() + CATCH_UP_PATIENCE;
        while Instant::now() < until {
            let looked = self.observer.look().await;
            let other = self.observer.look_at(ONCE).await;
            if looked.is_ok_and(|topic| is_whole(&topic, REPLICAS))
                && other.is_ok_and(|topic| is_whole(&topic, REPLICAS))
            {
                return Ok(());
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Err(Error::NotInSync {
            after: CATCH_UP_PATIENCE,
        })
    }

    /// A name that nobody had before.
    fn name(&mut self, kind: &str) -> String {
        self.named += 1;
        format!("{kind}-{}", self.named)
    }
}
