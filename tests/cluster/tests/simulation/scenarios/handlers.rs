//! `Client::process` and `Client::read_to_end`, at the limits that the workload does not reach.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::TryStreamExt;
use timberline_client::v1::{MissingOriginal, TrimPartition};
use timberline_client::*;
use timberline_runtime::sync::Mutex;
use timberline_test_cluster::simulation::elapsed;
use timberline_test_cluster::{Cluster, until};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

/// The topic `t` has two partitions, each with this many records of different keys.
async fn filled(records: usize) -> (Cluster, Client) {
    let cluster = Cluster::start_with(3, |config| config.listen.grpc.set_port(7071)).await;
    cluster.topic("t", 2, 3).await;
    let client = Client::connect(ClientOptions::default().bootstrap(cluster.addresses()))
        .await
        .unwrap();
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    for number in 0..2 * records {
        let record = ProducerRecord::keyed("t", number.to_string(), vec![0; 500]);
        drop(
            producer
                .send(record.with_partition(number as i32 % 2))
                .await
                .unwrap(),
        );
    }
    producer.close().await.unwrap();
    (cluster, client)
}

fn options() -> ProcessOptions {
    ProcessOptions::new(
        GroupOptions::new("g")
            .topics(["t"])
            .max_poll_interval(SECOND),
    )
}

async fn committed(client: &Client) -> Vec<i64> {
    let offsets = client
        .admin()
        .group_offsets("g", &[])
        .await
        .unwrap_or_default();
    offsets.iter().filter_map(|found| found.offset).collect()
}

async fn await_commits(client: &Client, expected: [i64; 2]) {
    until("the commits", async || {
        (committed(client).await == expected).then_some(())
    })
    .await;
}

type Started = Arc<Mutex<Vec<(i32, i64)>>>;

struct Member {
    started: Started,
    shutdown: oneshot::Sender<()>,
    result: JoinHandle<Result<()>>,
}

impl Member {
    /// The handler sleeps for as long as `work` says, or fails.
    fn start(
        client: &Client,
        options: ProcessOptions,
        work: impl Fn(i32, i64) -> Result<Duration, HandlerError> + Send + Sync + 'static,
    ) -> Member {
        let (shutdown, signal) = oneshot::channel();
        let started = Started::default();
        let log = Arc::clone(&started);
        let handler = move |record: ConsumedRecord| {
            log.lock().push((record.partition, record.offset));
            let outcome = work(record.partition, record.offset);
            async move {
                sleep(outcome?).await;
                Ok::<_, HandlerError>(())
            }
        };
        let client = client.clone();
        let result = spawn_local(async move { client.process(options, signal, handler).await });
        Member {
            started,
            shutdown,
            result,
        }
    }

    async fn await_starts(&self, count: usize) {
        until("handlers", async || {
            (self.started.lock().len() >= count).then_some(())
        })
        .await;
    }

    async fn stop(self) -> Result<()> {
        drop(self.shutdown);
        self.result.await.unwrap()
    }
}

fn stuck_at_three(partition: i32, offset: i64) -> Result<Duration, HandlerError> {
    Ok(if (partition, offset) == (0, 3) {
        9_999 * SECOND
    } else {
        SECOND / 100
    })
}

#[apply(scenario!)]
async fn a_stuck_handler_pauses_only_its_partition_and_is_cancelled_at_the_deadline() {
    let (_cluster, client) = filled(1_000).await;
    let mut options = options().buffer_bytes(256 << 10).drain_timeout(2 * SECOND);
    let events = Arc::new(Events::default());
    options.group.fetch = ConsumerOptions::default().observer(events.clone());
    let member = Member::start(&client, options, stuck_at_three);
    await_commits(&client, [3, 1_000]).await;
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    let late = ProducerRecord::value("t", "late").with_partition(0);
    producer.send(late).await.unwrap().await.unwrap();
    sleep(5 * SECOND).await;
    assert!(
        events
            .0
            .lock()
            .ends_with(&["lag of 0: 998", "lag of 1: 0"].map(String::from))
    );
    // Half of the buffer holds 130 records. A lost membership would have repeated some.
    let started = member.started.lock().len() - 1_000;
    assert!((100..140).contains(&started), "{started}");
    let began = elapsed();
    let error = member.stop().await.unwrap_err();
    std::assert_matches!(error, Error::HandlersUnfinished { count: 1, .. });
    assert_eq!((elapsed() - began).as_secs(), 2);
    assert_eq!(committed(&client).await, [3, 1_000]);
}

#[apply(scenario!)]
async fn rebalances_and_shutdowns_wait_for_handlers_and_repeat_no_record() {
    let (_cluster, client) = filled(24).await;
    // The handlers take longer than the poll interval.
    let start = || Member::start(&client, options().concurrency(6), |_, _| Ok(3 * SECOND));
    let first = start();
    first.await_starts(6).await;
    let second = start();
    second.await_starts(1).await;
    let logs = [&first, &second].map(|member| Arc::clone(&member.started));
    first.stop().await.unwrap();
    await_commits(&client, [24, 24]).await;
    second.stop().await.unwrap();
    assert_eq!(logs.iter().map(|log| log.lock().len()).sum::<usize>(), 48);
}

#[apply(scenario!)]
async fn a_rebalance_cancels_a_stuck_handler_within_the_rebalance_timeout() {
    let (_cluster, client) = filled(10).await;
    let mut options = options();
    options.group.rebalance_timeout = 2 * SECOND;
    let first = Member::start(&client, options.clone(), |_, offset| {
        stuck_at_three(0, offset)
    });
    await_commits(&client, [3, 3]).await;
    let began = elapsed();
    let second = Member::start(&client, options, |_, _| Ok(Duration::ZERO));
    second.await_starts(7).await;
    assert!(elapsed() - began < 3 * SECOND);
    second.stop().await.unwrap();
    assert_eq!(committed(&client).await.iter().sum::<i64>(), 13);
    assert_eq!(
        first.started.lock().len(),
        20,
        "the other partition was lost"
    );
}

#[derive(Default)]
struct Events(Mutex<Vec<String>>);

impl ConsumerObserver for Events {
    fn batch_received(&self, batch: &BatchInfo<'_>) {
        self.0.lock().push(format!("received {}", batch.records));
    }

    fn lag_measured(&self, _: &str, partition: i32, lag: i64) {
        self.0.lock().push(format!("lag of {partition}: {lag}"));
    }

    fn assignment_changed(&self, partitions: usize) {
        self.0.lock().push(format!("assigned {partitions}"));
    }

    fn offset_committed(&self, topic: &str, partition: i32, offset: i64) {
        self.0
            .lock()
            .push(format!("committed {topic}/{partition}/{offset}"));
    }

    fn record_handled(&self, _: &str, _: i32, _: Duration) {
        self.0.lock().push("handled".to_owned());
    }

    fn handler_failed(&self, _: &str, _: i32, error: &HandlerError) {
        self.0.lock().push(format!("failed: {error}"));
    }
}

fn fails_at_three(partition: i32, offset: i64) -> Result<Duration, HandlerError> {
    match (partition, offset) {
        (0, 3) => Err("refused".into()),
        _ => Ok(Duration::ZERO),
    }
}

#[apply(scenario!)]
async fn the_last_failure_ends_the_call_and_the_observer_sees_each_step() {
    let (_cluster, client) = filled(10).await;
    let events = Arc::new(Events::default());
    let mut options = options().max_attempts(4);
    options.group.fetch = ConsumerOptions::default().observer(events.clone());
    let member = Member::start(&client, options, fails_at_three);
    let error = member.result.await.unwrap().unwrap_err();
    std::assert_matches!(
        error,
        Error::HandlerFailed {
            offset: 3,
            attempts: 4,
            ..
        }
    );
    assert_eq!(committed(&client).await, [3, 10]);
    for (expected, count) in [
        ("assigned 2", 1),
        ("received 10", 2),
        ("handled", 19),
        ("failed: refused", 4),
        ("committed t/0/3", 1),
        ("assigned 0", 1),
    ] {
        let events = events.0.lock();
        assert_eq!(
            events.iter().filter(|event| *event == expected).count(),
            count,
            "{expected}: {events:?}"
        );
    }
}

#[apply(scenario!)]
async fn an_outage_is_explained_and_outlasted_without_a_dead_letter() {
    let (cluster, client) = filled(25).await;
    cluster.topic("dead", 1, 3).await;
    let is_up = Arc::new(AtomicBool::new(false));
    let database = Arc::clone(&is_up);
    let work = move |_, _| match database.load(Ordering::Relaxed) {
        true => Ok(Duration::ZERO),
        false => Err("connection refused".into()),
    };
    let member = Member::start(&client, options().dead_letter_topic("dead"), work);
    sleep(120 * SECOND).await;
    assert!(member.started.lock().len() < 130);
    let admin = client.admin();
    let findings = admin.explain_group("g", None).await.unwrap().findings;
    let causes = Vec::from_iter(findings.iter().map(|finding| &finding.cause));
    assert_eq!(causes, ["handlers_waiting"]);
    assert!(findings[0].evidence[0].contains("connection refused"));
    is_up.store(true, Ordering::Relaxed);
    await_commits(&client, [25, 25]).await;
    assert_eq!(
        admin.explain_group("g", None).await.unwrap().status,
        "healthy"
    );
    assert_eq!(
        admin
            .redrive_group("g", &RedriveOptions::default())
            .await
            .unwrap()
            .reopened,
        0
    );
    member.stop().await.unwrap();
}

#[apply(scenario!)]
async fn a_record_that_keeps_failing_is_explained() {
    let (_cluster, client) = filled(10).await;
    let _member = Member::start(&client, options().max_attempts(100), fails_at_three);
    sleep(60 * SECOND).await;
    let findings = client
        .admin()
        .explain_group("g", None)
        .await
        .unwrap()
        .findings;
    assert_eq!(
        (findings.len(), &*findings[0].cause),
        (1, "handler_retries")
    );
    assert!(findings[0].evidence[0].contains(r#"offset 3 of t/0: "refused""#));
}

#[apply(scenario!)]
async fn dead_letters_return_to_their_group_alone_once_and_across_a_restart() {
    let (mut cluster, client) = filled(10).await;
    cluster.topic("dead", 2, 3).await;
    let start = |group: &str, fails_below| {
        let options = ProcessOptions::new(GroupOptions::new(group).topics(["t"]));
        let work = move |partition, offset| match partition == 0 && offset < fails_below {
            true => Err(HandlerError::permanent("malformed")),
            false => Ok(Duration::ZERO),
        };
        Member::start(&client, options.dead_letter_topic("dead"), work)
    };
    let (member, other) = (start("g", 5), start("h", 5));
    await_commits(&client, [10, 10]).await;
    member.stop().await.unwrap();
    let admin = client.admin();
    let redrive = async |change: fn(&mut RedriveOptions)| {
        let mut options = RedriveOptions::default();
        change(&mut options);
        admin.redrive_group("g", &options).await.unwrap()
    };
    assert_eq!(redrive(|options| options.dry_run = true).await.matched, 5);
    assert_eq!(
        redrive(|options| options.offsets = vec![4]).await.reopened,
        1
    );
    assert_eq!(redrive(|_| {}).await.reopened, 4);
    assert_eq!(redrive(|_| {}).await.reopened, 0);
    sleep(5 * SECOND).await;
    assert_eq!(other.started.lock().len(), 20);
    other.stop().await.unwrap();
    for broker in 1..=3 {
        cluster.at_mut(broker).crash(false).await;
    }
    cluster.start_all().await;
    // One original disappears after the redrive, and one fails again.
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    producer
        .send(ProducerRecord::value("dead", "unrelated"))
        .await
        .unwrap()
        .await
        .unwrap();
    let first = TrimPartition {
        partition: 0,
        before_offset: Some(1),
    };
    admin.trim("t", &[first], false).await.unwrap();
    let member = start("g", 2);
    sleep(20 * SECOND).await;
    assert_eq!(
        *member.started.lock(),
        [1, 2, 3, 4].map(|offset| (0, offset))
    );
    assert_eq!(
        admin
            .describe_group("g", false)
            .await
            .unwrap()
            .reopened_records,
        0
    );
    let listed = redrive(|options| options.dry_run = true).await.selected;
    let offsets = std::collections::BTreeSet::from_iter(listed.iter().map(|letter| letter.offset));
    assert_eq!(offsets, [0, 1].into());
    member.stop().await.unwrap();
    assert_eq!(redrive(|_| {}).await.stopped.len(), 1);
    assert_eq!(
        redrive(|options| options.missing = MissingOriginal::Republish)
            .await
            .republished,
        1
    );
    assert_eq!(committed(&client).await, [10, 10]);
}

#[apply(scenario!)]
async fn a_record_is_not_skipped_if_its_dead_letter_cannot_be_written() {
    let (_cluster, client) = filled(10).await;
    let run = async |options: ProcessOptions, topic: &str| {
        let member = Member::start(
            &client,
            options.max_attempts(2).dead_letter_topic(topic),
            fails_at_three,
        );
        member.result.await.unwrap().unwrap_err()
    };
    assert_eq!(
        run(options(), "dead").await.reason(),
        Some(Reason::UnknownTopic)
    );
    std::assert_matches!(run(options(), "t").await, Error::InvalidOption { .. });
    assert!(committed(&client).await.is_empty());
    let dead = NewTopic::new("dead", 1).config("cleanup.policy", "compact");
    client.admin().create_topic(dead).await.unwrap();
    // A compacted topic rejects a record without a key.
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    client
        .admin()
        .create_topic(NewTopic::new("keyless", 1))
        .await
        .unwrap();
    for _ in 0..5 {
        producer
            .send(ProducerRecord::value("keyless", "v"))
            .await
            .unwrap()
            .await
            .unwrap();
    }
    let error = run(GroupOptions::new("g").topics(["keyless"]).into(), "dead").await;
    std::assert_matches!(error, Error::DeadLetterFailed { offset: 3, .. });
    assert_eq!(committed(&client).await, [3]);
    let error = run(
        GroupOptions::new("h")
            .topic_pattern("t|dead".to_owned())
            .into(),
        "dead",
    )
    .await;
    std::assert_matches!(error, Error::InvalidOption { .. });
}

#[apply(scenario!)]
async fn a_large_dead_letter_is_compressed_or_omits_its_content() {
    let (_cluster, client) = filled(0).await;
    let dead = NewTopic::new("dead", 1).config("max.message.bytes", "10000");
    client.admin().create_topic(dead).await.unwrap();
    let values = [
        vec![7; 50_000],
        (0..50_000).map(|_| rand::random()).collect(),
    ];
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    for value in &values {
        let record = ProducerRecord::keyed("t", "k", value.clone()).with_partition(0);
        producer.send(record).await.unwrap().await.unwrap();
    }
    let fails = |_, _| Err(HandlerError::permanent("malformed"));
    let _member = Member::start(&client, options().dead_letter_topic("dead"), fails);
    await_commits(&client, [2, 0]).await;
    let reader = client.read_to_end("dead", Position::Earliest, ConsumerOptions::default());
    let letters: Vec<_> = reader
        .await
        .unwrap()
        .into_stream()
        .try_collect()
        .await
        .unwrap();
    let [compressed, omitted] = &letters[..] else {
        panic!("{} dead letters", letters.len());
    };
    assert_eq!(compressed.value.as_deref(), Some(&values[0][..]));
    assert!(omitted.value.is_none() && omitted.header("__dlq.errors.content.omitted").is_some());
    assert_eq!(omitted.header("__dlq.errors.offset"), Some(&b"1"[..]));
}

#[apply(scenario!)]
async fn reading_to_the_end_omits_later_records_and_reports_an_outage() {
    let (mut cluster, client) = filled(10).await;
    let mut producer = client
        .transactional_producer("p", TransactionOptions::default())
        .await
        .unwrap();
    let record = |partition| ProducerRecord::value("t", "v").with_partition(partition);
    let aborted = producer.transaction().await.unwrap();
    aborted.send(record(0)).await.unwrap();
    aborted.flush().await.unwrap();
    aborted.abort().await.unwrap();
    let open = producer.transaction().await.unwrap();
    open.send(record(1)).await.unwrap();
    open.flush().await.unwrap();
    let read = async |from, isolation| {
        let options = ConsumerOptions::default().isolation(isolation);
        client.read_to_end("t", from, options).await.unwrap()
    };
    let readers = [
        (read(Position::Earliest, Isolation::ReadCommitted).await, 20),
        (
            read(Position::Earliest, Isolation::ReadUncommitted).await,
            22,
        ),
        (read(Position::Offset(8), Isolation::ReadCommitted).await, 4),
        (read(Position::Latest, Isolation::ReadUncommitted).await, 0),
        (
            read(
                Position::Timestamp(i64::MAX / 2),
                Isolation::ReadUncommitted,
            )
            .await,
            0,
        ),
    ];
    assert_eq!(
        [readers[0].0.held_back(), readers[1].0.held_back()],
        [&[1][..], &[]]
    );
    open.send(record(0)).await.unwrap();
    open.commit().await.unwrap();
    for (reader, expected) in readers {
        let records: Vec<_> = reader.into_stream().try_collect().await.unwrap();
        assert_eq!(records.len(), expected);
    }
    let small = ConsumerOptions::default().prefetch_bytes(4096usize);
    let mut reader = client
        .read_to_end("t", Position::Earliest, small)
        .await
        .unwrap();
    for broker in 1..=3 {
        cluster.at_mut(broker).crash(false).await;
    }
    let mut count = 0;
    let error = loop {
        match reader.recv().await {
            Ok(record) => count += record.map(|_| 1).expect("an early end"),
            Err(error) => break error,
        }
    };
    assert!(error.is_retriable(), "{error}");
    cluster.start_all().await;
    sleep(5 * SECOND).await;
    while reader.recv().await.unwrap().is_some() {
        count += 1;
    }
    assert_eq!(count, 22);
}
