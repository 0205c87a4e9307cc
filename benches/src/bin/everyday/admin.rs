//! Rows with many groups, topics or partitions.

use std::time::Instant;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use timberline_client::{GroupState, OffsetCommit};

use crate::trial::{Figure, Trial, unique};

/// Calls take one group, so a monitor has this many in flight.
const CONCURRENT_CALLS: usize = 250;

/// Asks about 500 groups without members, with 12 offsets each, as a lag monitor does.
pub(crate) async fn many_groups(trial: &mut Trial) -> Result<()> {
    const PARTITIONS: usize = 12;
    let (topic, prefix) = (trial.topic(PARTITIONS).await?, unique());
    let groups: Vec<_> = (0..trial.scaled(500))
        .map(|number| format!("{prefix}-{number}"))
        .collect();
    let offsets: Vec<_> = (0..PARTITIONS as i32)
        .map(|number| OffsetCommit::new(topic.as_str(), number, 0))
        .collect();
    for part in groups.chunks(CONCURRENT_CALLS) {
        try_join_all(
            part.iter()
                .map(|group| trial.admin.commit_group_offsets(group, &offsets)),
        )
        .await?;
    }
    let list = async |trial: &Trial, (): &mut ()| {
        let listed = trial.admin.list_groups(&prefix).await?;
        ensure!(listed.groups.len() == groups.len(), "groups are missing");
        Ok(())
    };
    trial.rate(&mut [()], list).await?;
    let describe = async |trial: &Trial, (): &mut ()| {
        for part in groups.chunks(CONCURRENT_CALLS) {
            let found = try_join_all(
                part.iter()
                    .map(|group| trial.admin.describe_group(group, false)),
            )
            .await?;
            ensure!(
                found.iter().all(|group| group.state == GroupState::Empty),
                "a group is not empty"
            );
        }
        Ok(())
    };
    trial.rate(&mut [()], describe).await?;
    let fetch = async |trial: &Trial, (): &mut ()| {
        for part in groups.chunks(CONCURRENT_CALLS) {
            let found = try_join_all(
                part.iter()
                    .map(|group| trial.admin.group_offsets(group, &[])),
            )
            .await?;
            ensure!(
                found.iter().all(|offsets| offsets.len() == PARTITIONS),
                "offsets are missing"
            );
        }
        Ok(())
    };
    trial.rate(&mut [()], fetch).await.map(drop)
}

/// Creates 200 topics of one partition one by one, lists them and deletes them one by one.
pub(crate) async fn many_topics(trial: &mut Trial) -> Result<()> {
    let (before, count) = (
        trial.admin.list_topics(false).await?.len(),
        trial.scaled(200),
    );
    let meter = trial.start()?;
    for _ in 0..count {
        let began = Instant::now();
        trial.create(1).await?;
        meter.observe(began.elapsed());
    }
    trial.report(meter, Figure::Rate(count))?;

    let list = async |trial: &Trial, expected: &mut usize| {
        let listed = trial.admin.list_topics(false).await?.len();
        ensure!(
            listed == *expected,
            "{listed} topics are listed instead of {expected}"
        );
        Ok(())
    };
    trial.rate(&mut [before + count], list).await?;

    let meter = trial.start()?;
    while let Some(topic) = trial.topics.pop() {
        let began = Instant::now();
        trial.admin.delete_topic(&topic, false).await?;
        meter.observe(began.elapsed());
    }
    list(trial, &mut { before }).await?;
    trial.report(meter, Figure::Rate(count))
}

/// Creates 1,000 partitions and writes to each, and then lists their ends.
pub(crate) async fn wide_topic(trial: &mut Trial) -> Result<()> {
    // Kafka refuses to create 10,000 partitions in one request.
    let (meter, partitions) = (trial.start()?, trial.scaled(1000).min(9900));
    let topic = trial.topic(partitions).await?;
    trial.report(meter, Figure::Duration(partitions))?;
    let verify =
        async |trial: &Trial, (): &mut ()| trial.verify(&topic, partitions, partitions).await;
    trial.rate(&mut [()], verify).await.map(drop)
}
