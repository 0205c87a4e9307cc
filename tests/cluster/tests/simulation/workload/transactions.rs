//! Copies each event to both partitions of another topic exactly once, in transactions with the consumer's offsets.

use std::cell::RefCell;
use std::time::Duration;

use timberline_client::{
    Client, ConsumedRecord, GroupConsumer, Position, ProducerOptions, ProducerRecord,
    TransactionOptions, TransactionalProducer,
};

use super::context::{Attempt, Context, assert_explained, pause, receive, retry};
use super::history::{consumer, read};
use super::{events, groups};

pub(super) const TOPIC: &str = "copies";
pub(super) const GROUP: &str = "copiers";

/// The first value of each transaction, once it may have committed.
type Transactions = RefCell<Vec<Option<String>>>;

pub(super) async fn run(context: &Context) {
    context.create(TOPIC, 2, &[]).await;
    let transactions = Transactions::default();
    let copied = retry("every event is copied", async || {
        groups::ensure_complete(context, groups::committed(context, GROUP).await?)
    });
    let has_two_copiers: bool = rand::random();
    tokio::select! {
        () = copied => {}
        () = follow(context, &transactions, has_two_copiers) => {}
        () = copy(context, &transactions, "first") => {}
        () = copy(context, &transactions, "second"), if has_two_copiers => {}
    }
    assert_eq!(
        count_copies(&context.client).await,
        events::histories(context).map(|history| history.end())
    );
}

/// Reads committed records as they arrive, and sometimes skips to the end.
async fn follow(context: &Context, transactions: &Transactions, are_interleaved: bool) {
    let (mut consumer, mut previous) = (consumer(&context.client, TOPIC, 0).await, None);
    loop {
        if let Some(record) = receive(consumer.recv()).await {
            let [number, ..] = parse(&record);
            let first = transactions.borrow()[number].clone();
            assert!(
                first.is_some(),
                "an uncommitted record is visible: {record:?}"
            );
            let is_first = record.value == first.map(Into::into);
            assert!(
                previous.replace(number) == Some(number) || is_first || are_interleaved,
                "a reader starts inside a transaction: {record:?}"
            );
        } else if rand::random_ratio(1, 10) {
            retry("a consumer seeks", async || {
                consumer.seek(TOPIC, 0, Position::Latest).await
            })
            .await;
        }
    }
}

/// The transaction's number, and the original's partition and offset.
fn parse(record: &ConsumedRecord) -> [usize; 3] {
    let fields = str::from_utf8(record.value.as_ref().unwrap())
        .unwrap()
        .split(' ');
    Vec::from_iter(fields.map(|field| field.parse().unwrap()))
        .try_into()
        .unwrap()
}

/// Checks that the copies are complete up to an offset of each partition, and returns those offsets.
pub(super) async fn count_copies(client: &Client) -> [i64; 2] {
    let mut counts = [[0; 2]; 2];
    for (partition, counts) in (0..).zip(&mut counts) {
        for record in read(client, TOPIC, partition).await {
            let [_, source, offset] = parse(&record);
            assert_eq!(
                offset as i64, counts[source],
                "a copy is missing or repeated: {record:?}"
            );
            counts[source] += 1;
        }
    }
    assert_eq!(
        counts[0], counts[1],
        "a transaction is only partly committed"
    );
    counts[0]
}

/// After an error, rewinds or starts again.
async fn copy(context: &Context, transactions: &Transactions, name: &str) {
    let producer = ProducerOptions::default().delivery_timeout(Duration::from_secs(3));
    let options = TransactionOptions::default()
        .timeout(Duration::from_secs(4))
        .producer(producer);
    loop {
        // With another ID, the predecessor's transaction stays open until its timeout.
        let id = format!("{name}-{}", rand::random_range(0..2));
        let start = async || {
            context
                .client
                .transactional_producer(&id, options.clone())
                .await
        };
        let mut producer = retry("a transactional producer starts", start).await;
        let mut member = groups::join(context, GROUP).await;
        let error = loop {
            if let Err(error) = copy_some(&mut producer, &mut member, transactions).await {
                assert_explained(&*error);
                if rand::random() || member.rewind().await.is_err() {
                    break error;
                }
            }
            context.confirmed(100);
        };
        tracing::info!(%error, "restarting the copier");
    }
}

async fn copy_some(
    producer: &mut TransactionalProducer,
    member: &mut GroupConsumer,
    transactions: &Transactions,
) -> Attempt {
    let mut transaction = producer.transaction().await?;
    let number = transactions.borrow().len();
    transactions.borrow_mut().push(None);
    let (mut first, began) = (None, tokio::time::Instant::now());
    while began.elapsed() < Duration::from_millis(500)
        && let Some(record) = receive(member.recv()).await
    {
        for partition in 0..2 {
            let value = format!("{number} {} {}", record.partition, record.offset);
            first.get_or_insert_with(|| value.clone());
            transaction
                .send(ProducerRecord::value(TOPIC, value).with_partition(partition))
                .await?;
        }
    }
    if first.is_none() {
        return Ok(transaction.abort().await?);
    }
    transaction.commit_offsets(member).await?;
    pause(0..=100).await;
    match rand::random_range(0..30) {
        0 => {
            // Dropping it would abort it.
            std::mem::forget(transaction);
            return Err("the application crashed".into());
        }
        1..=6 => {
            transaction.abort().await?;
            member.rewind().await?;
        }
        _ => {
            transactions.borrow_mut()[number] = first;
            transaction.commit().await?;
        }
    }
    Ok(())
}
