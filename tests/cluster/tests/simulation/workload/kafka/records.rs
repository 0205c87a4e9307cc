//! An idempotent producer with five requests in flight, and a consumer that commits its offsets.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use timberline_kafka::Code;
use timberline_kafka::messages::{init_producer_id, offset_commit, produce};
use timberline_record::ProducerStamp;
use tokio::time::timeout;

use super::consumer::{Consumer, LATEST};
use super::router::{REQUEST_TIMEOUT, Router, Target};
use super::{
    COORDINATOR_ERRORS, LEADER_ERRORS, PARTITIONS, batch, check, committed_offset, produce_request,
};
use crate::workload::context::{Attempt, Context, ensure, pause, pick, retry};
use crate::workload::history::{History, number, value};

const TOPIC: &str = "pipelined";
const GROUP: &str = "kafka-readers";
const IN_FLIGHT_MAX: usize = 5;

struct Unacknowledged {
    /// The numbers of its records. They are also its sequence numbers and its offsets.
    numbers: Range<usize>,
    bytes: Bytes,
    is_acknowledged: bool,
}

struct Producer<'a> {
    router: Router<'a>,
    id: i64,
    /// Each partition's batches, from its first unacknowledged one.
    queues: [VecDeque<Unacknowledged>; 2],
}

pub(in crate::workload) async fn run(context: &Context) {
    context.create(TOPIC, 2, &[]).await;
    let histories = PARTITIONS.map(|partition| context.history(TOPIC, partition));
    tokio::join!(produce(context, histories), consume(context, histories));
    for history in histories {
        history.check(&context.client).await;
    }
}

async fn produce(context: &Context, histories: [&History; 2]) {
    let mut router = Router::new(context);
    let id = retry("a Kafka producer gets an ID", async || {
        let read = |response: init_producer_id::Response| {
            check(response.error_code, COORDINATOR_ERRORS).map(|()| response.producer_id)
        };
        router
            .call(Target::Any, &init_producer_id::Request::default(), 4, read)
            .await
    })
    .await;
    let mut producer = Producer {
        router,
        id,
        queues: Default::default(),
    };
    loop {
        let is_last = !context.continues_after(0..=1200).await;
        for history in histories {
            (0..rand::random_range(1..=6)).for_each(|_| producer.enqueue(history));
        }
        retry("Kafka batches are acknowledged", async || {
            while let Some(partition) = producer.choose_partition() {
                let sent = producer.send(partition, histories).await;
                sent.inspect_err(|_| producer.router.forget_routes())?;
            }
            Attempt::Ok(())
        })
        .await;
        context.confirmed(100);
        if is_last {
            return histories
                .iter()
                .for_each(|history| history.is_complete.set(true));
        }
    }
}

impl Producer<'_> {
    fn enqueue(&mut self, history: &History) {
        let numbers = Vec::from_iter((0..rand::random_range(1..=3)).map(|_| history.next_number()));
        let stamp = ProducerStamp {
            id: self.id,
            epoch: 0,
            base_sequence: numbers[0] as i32,
        };
        let values = numbers
            .iter()
            .map(|number| value(*number, pick(&[8, 200, 1500])));
        self.queues[history.partition as usize].push_back(Unacknowledged {
            numbers: numbers[0]..numbers[0] + numbers.len(),
            bytes: batch(values, stamp, false),
            is_acknowledged: false,
        });
    }

    fn choose_partition(&mut self) -> Option<i32> {
        for queue in &mut self.queues {
            while queue.front().is_some_and(|batch| batch.is_acknowledged) {
                queue.pop_front();
            }
        }
        let first = pick(&PARTITIONS);
        [first, 1 - first]
            .into_iter()
            .find(|partition| !self.queues[*partition as usize].is_empty())
    }

    /// Sends a partition's first batches to its leader. Sometimes the requests also have the batches of the other
    /// partition, as if the metadata were stale.
    async fn send(&mut self, partition: i32, histories: [&History; 2]) -> Attempt {
        let broker = self
            .router
            .route(Target::Leader(TOPIC, partition))
            .await?
            .broker;
        let mut connection = self.router.take_connection(broker).await?;
        let partitions = if rand::random() {
            &PARTITIONS[..]
        } else {
            &[partition]
        };
        let count = self.queues[partition as usize].len().min(IN_FLIGHT_MAX);
        let version = pick(&[3, 7, 9, 11]);
        for nth in 0..count {
            let batches = partitions.iter().filter_map(|partition| {
                Some((
                    *partition,
                    self.queues[*partition as usize].get(nth)?.bytes.clone(),
                ))
            });
            connection
                .try_send(&produce_request(TOPIC, batches), version)
                .await?;
            pause(0..=pick(&[0, 0, 40])).await;
        }
        let mut results = [Ok(()), Ok(())];
        #[allow(
            clippy::needless_range_loop,
            reason = "each response concerns several queues"
        )]
        for nth in 0..count {
            let mut response = timeout(
                REQUEST_TIMEOUT,
                connection.try_receive::<produce::Request>(),
            )
            .await??;
            for written in response.responses.remove(0).partition_responses {
                let index = written.index as usize;
                // Only the failure of an earlier batch explains a sequence error.
                if results[index].is_err()
                    && written.error_code == Code::OutOfOrderSequenceNumber.number()
                {
                    continue;
                }
                if let Err(error) = check(written.error_code, LEADER_ERRORS) {
                    results[index] = Err(error);
                    continue;
                }
                let batch = &mut self.queues[index][nth];
                assert_eq!(
                    written.base_offset, batch.numbers.start as i64,
                    "INV-8: a batch of {} is lost, repeated or out of order",
                    histories[index]
                );
                batch.is_acknowledged = true;
                for number in batch.numbers.clone() {
                    histories[index].observe(number as i64, number);
                }
            }
        }
        self.router.return_connection(broker, connection);
        std::mem::replace(&mut results[partition as usize], Ok(()))
    }
}

async fn consume(context: &Context, histories: [&History; 2]) {
    let mut consumer = Consumer::new(context, TOPIC, rand::random());
    // The timestamps by partition and offset.
    let mut timestamps: [Vec<i64>; 2] = Default::default();
    // The last acknowledged commit, and those that may still take effect.
    let (mut committed, mut unconfirmed) = (-1, Vec::new());
    let is_finished = |consumer: &Consumer<'_>| {
        histories
            .iter()
            .all(|history| history.is_read_to(consumer.position(history.partition)))
    };
    while !is_finished(&consumer) {
        let before = PARTITIONS.map(|partition| consumer.position(partition));
        retry("a Kafka consumer gets new records", async || {
            let polled = consumer.poll(|record| {
                let (index, number) = (record.partition as usize, number(&record.value));
                assert_eq!(record.offset, number as i64, "INV-8: {}", histories[index]);
                histories[index].observe(record.offset, number);
                if number == timestamps[index].len() {
                    timestamps[index].push(record.timestamp);
                }
            });
            polled.await?;
            let now = PARTITIONS.map(|partition| consumer.position(partition));
            ensure(now != before || is_finished(&consumer), now)
        })
        .await;
        let partition = pick(&PARTITIONS);
        check_lookups(&mut consumer, partition, &timestamps[partition as usize]).await;

        let offset = consumer.position(0);
        match commit(&mut consumer.router, offset).await {
            Ok(()) => committed = offset,
            Err(_) => unconfirmed.push(offset),
        }
        let found = committed_offset(&mut consumer.router, GROUP, TOPIC).await;
        assert!(
            found == committed || unconfirmed.contains(&found),
            "INV-9: the offset is {found}, although {committed} was committed"
        );
        if context.has_faults.get() && rand::random_ratio(1, 3) {
            consumer.rewind(partition);
        }
    }
}

/// Looks up the end of a partition, and the first record at or after a time.
async fn check_lookups(consumer: &mut Consumer<'_>, partition: i32, timestamps: &[i64]) {
    if consumer.list_offset(partition, LATEST).await.is_err() || timestamps.is_empty() {
        return;
    }
    let time = pick(timestamps) - pick(&[0, 1]);
    if let Ok(found) = consumer.list_offset(partition, time).await {
        let expected = timestamps
            .iter()
            .position(|timestamp| *timestamp >= time)
            .unwrap();
        assert_eq!(
            found, expected as i64,
            "the offset of {TOPIC}/{partition} at {time}"
        );
    }
}

async fn commit(router: &mut Router<'_>, committed_offset: i64) -> Attempt {
    let request = offset_commit::Request {
        group_id: GROUP.to_owned(),
        topics: vec![offset_commit::OffsetCommitRequestTopic {
            name: TOPIC.to_owned(),
            partitions: vec![offset_commit::OffsetCommitRequestPartition {
                committed_offset,
                ..Default::default()
            }],
            ..Default::default()
        }],
        ..Default::default()
    };
    let read = |response: offset_commit::Response| {
        check(
            response.topics[0].partitions[0].error_code,
            COORDINATOR_ERRORS,
        )
    };
    router.call(Target::Group(GROUP), &request, 8, read).await
}
