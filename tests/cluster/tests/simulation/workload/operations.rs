//! Runs long operations during the faults, and checks the goal of each one that ends as done.

use timberline_client::v1::{Operation, OperationKind, OperationState};
use timberline_client::{Admin, TopicInfo};

use super::context::{Context, Feature, ensure, retry};
use super::events::TOPIC;

/// Runs one kind of operation, and leaves every broker active.
pub(super) async fn run(context: &Context) {
    let admin = &context.admin;
    let broker = rand::random_range(context.brokers());
    let hosts = |topics: &[TopicInfo]| {
        let mut partitions = topics.iter().flat_map(|topic| &topic.partitions);
        partitions.any(|partition| partition.replicas.contains(&broker))
    };
    if rand::random() {
        for factor in [context.replicas + 1, context.replicas] {
            let Some(topics) = change_factor(admin, factor).await else {
                return;
            };
            let topic = topics.iter().find(|topic| topic.name == TOPIC).unwrap();
            assert!(
                topic
                    .partitions
                    .iter()
                    .all(|partition| partition.replicas.len() == factor),
                "{topic:?}"
            );
        }
        return;
    }
    // An only replica has nobody to take over its leadership.
    if context.replicas > 1
 && let Ok(drain) = admin.drain_broker(broker).await
        && let Some(topics) = outcome(admin, drain).await
        // After a failure, a drained broker may be the only one that can be elected.
        && !context.has_failovers()
    {
        let mut partitions = topics.iter().flat_map(|topic| &topic.partitions);
        assert!(
            partitions.all(|partition| partition.leader_id != Some(broker)),
            "{topics:?}"
        );
    }
    if let Ok(Some(decommission)) = admin.decommission_broker(broker, false).await
        && let Some(topics) = outcome(admin, decommission).await
    {
        assert!(!hosts(&topics), "{topics:?}");
    }
    retry("the broker is active again", async || {
        admin.undrain_broker(broker).await
    })
    .await;
    let plan = retry("balancing begins", async || admin.balance(false).await).await;
    if let Some(balance) = plan.operation
        && let Some(topics) = outcome(admin, balance).await
    {
        let replicas = topics
            .iter()
            .flat_map(|topic| &topic.partitions)
            .flat_map(|partition| &partition.replicas);
        let has_enough = replicas.count() >= context.brokers().count();
        assert!(
            hosts(&topics) || !has_enough || context.has(Feature::FullDisks),
            "{topics:?}"
        );
    }
}

async fn change_factor(admin: &Admin, factor: usize) -> Option<Vec<TopicInfo>> {
    retry("the factor is changed", async || {
        admin
            .set_replication_factor(TOPIC, factor as i32, false)
            .await
    })
    .await;
    let listed = retry("operations are listed", async || {
        admin.list_operations(true).await
    })
    .await;
    let own = listed
        .into_iter()
        .rfind(|operation| operation.kind() == OperationKind::ReplicationFactor);
    outcome(admin, own.unwrap()).await
}

/// Waits for the end of an operation, and returns all topics if it is done.
async fn outcome(admin: &Admin, operation: Operation) -> Option<Vec<TopicInfo>> {
    let ended = retry("an operation ends", async || {
        let now = admin.operation(&operation.operation_id).await?;
        ensure(now.state() != OperationState::Running, &now).map(|()| now)
    })
    .await;
    tracing::info!(?ended, "an operation has ended");
    let topics = retry("topics are listed", async || admin.list_topics(true).await).await;
    (ended.state() == OperationState::Done).then_some(topics)
}
