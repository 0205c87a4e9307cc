//! Two members of a group, which come and go, consume the events and commit their offsets.

use std::cell::Cell;
use std::time::Duration;

use timberline_client::{GroupConsumer, GroupOptions, OffsetCommit, OffsetReset, TopicSelection};

use super::context::{Attempt, Context, ensure, receive, retry};
use super::events;
use super::history::{number, read_committed};

const GROUP: &str = "readers";

#[derive(Default)]
struct Progress {
    consumed: Cell<i64>,
    committed: Cell<i64>,
}

pub(super) async fn join(context: &Context, group: &str) -> GroupConsumer {
    let options = GroupOptions::new(group)
        .topics([events::TOPIC])
        .auto_commit(None)
        .session_timeout(Duration::from_secs(3))
        .offset_reset(OffsetReset::Earliest)
        .fetch(read_committed());
    retry("a member joins", async || {
        context.client.group_consumer(options.clone()).await
    })
    .await
}

/// The committed offset of each partition of the events.
pub(super) async fn committed(context: &Context, group: &str) -> Attempt<[i64; 2]> {
    let mut offsets = [0; 2];
    for found in context
        .admin
        .group_offsets(group, &[TopicSelection::all(events::TOPIC)])
        .await?
    {
        offsets[found.partition as usize] = found.offset.unwrap_or(0);
    }
    Ok(offsets)
}

pub(super) fn ensure_complete(context: &Context, offsets: [i64; 2]) -> Attempt {
    let histories = events::histories(context);
    ensure(
        histories
            .iter()
            .zip(offsets)
            .all(|(history, offset)| history.is_read_to(offset)),
        (offsets, histories.map(|history| history.end())),
    )
}

pub(super) async fn run(context: &Context) {
    let progress = <[Progress; 2]>::default();
    let check = retry("the group commits every record", async || {
        let acknowledged = progress
            .each_ref()
            .map(|partition| partition.committed.get());
        let offsets = committed(context, GROUP).await?;
        for (partition, offset) in offsets.into_iter().enumerate() {
            let valid = acknowledged[partition]..=progress[partition].consumed.get();
            assert!(
                valid.contains(&offset),
                "INV-9: partition {partition} has offset {offset}, outside {valid:?}"
            );
        }
        ensure_complete(context, offsets)
    });
    tokio::select! {
        () = check => {}
        () = consume(context, &progress) => {}
        () = consume(context, &progress) => {}
    }
}

async fn consume(context: &Context, progress: &[Progress]) {
    loop {
        let (mut member, mut last) = (join(context, GROUP).await, None);
        for _ in 0..rand::random_range(10..200) {
            let Some(record) = receive(member.recv()).await else {
                continue;
            };
            let (
                Progress {
                    consumed,
                    committed,
                },
                next,
            ) = (&progress[record.partition as usize], record.offset + 1);
            let history = context.history(events::TOPIC, record.partition);
            history.observe(record.offset, number(&record.value));
            assert!(
                record.offset <= consumed.get(),
                "the group skipped offset {} of {history}",
                consumed.get()
            );
            consumed.set(consumed.get().max(next));
            last = Some(OffsetCommit::after(&record));
            if next == history.end() || rand::random_ratio(1, 8) {
                match member.commit_offsets([OffsetCommit::after(&record)]).await {
                    Ok(()) => committed.set(committed.get().max(next)),
                    Err(_) => break,
                }
                context.confirmed(200);
            }
        }
        if rand::random() {
            // Only `close` reports the result of this commit.
            drop(member.commit_offsets_async(last.clone()));
            if let (Ok(()), Some(last)) = (member.close().await, last) {
                let committed = &progress[last.partition as usize].committed;
                committed.set(committed.get().max(last.offset));
            }
        }
    }
}
