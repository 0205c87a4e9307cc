//! The warnings and preconditions that the broker computes for every interface.

use timberline_client::{ConfigChange, NewQueue, NewTopic, Reason, TopicChange};
use timberline_test_cluster::*;

use crate::scenarios::queues::connect;

#[apply(scenario!)]
async fn a_topic_that_changes_after_its_preview_is_not_deleted() {
    let cluster = Cluster::start(3).await;
    let admin = connect(&cluster).await.admin();
    admin.create_topic(NewTopic::new("t", 1)).await.unwrap();
    let preview = async || {
        admin
            .preview_topic_change("t", TopicChange::Delete(&[]))
            .await
            .unwrap()
    };
    for change in ["recreate", "configure", "grow"] {
        let earlier = preview().await;
        match change {
            "recreate" => {
                admin.delete_topic("t", false).await.unwrap();
                admin.create_topic(NewTopic::new("t", 1)).await.map(drop)
            }
            "configure" => admin
                .alter_config("t", &[ConfigChange::set("retention.ms", "-1")], false)
                .await
                .map(drop),
            _ => admin.add_partitions("t", 2, false).await.map(drop),
        }
        .unwrap();
        let error = admin
            .delete_previewed_topic("t", &earlier)
            .await
            .unwrap_err();
        assert_eq!(error.reason(), Some(Reason::InvalidArgument), "{change}");
    }
    admin
        .delete_previewed_topic("t", &preview().await)
        .await
        .unwrap();
    assert_eq!(admin.list_topics(false).await.unwrap(), []);
}

#[apply(scenario!)]
async fn changes_that_affect_a_queue_or_its_records_have_warnings() {
    let cluster = Cluster::start(3).await;
    let (admin, mut queue) = (connect(&cluster).await.admin(), NewQueue::default());
    let created = admin.create_queue("q", queue.clone()).await.unwrap();
    assert!(created.was_missing && created.warnings.is_empty());
    queue.settings.dead_letter_topic = Some("dead".to_owned());
    queue.settings.changes = vec![ConfigChange::set("share.ordering", "key")];
    let repeated = admin.create_queue("q", queue).await.unwrap();
    assert!(!repeated.was_missing && repeated.warnings.is_empty());
    assert_eq!(
        [created.created_topics, repeated.created_topics],
        [["q"], ["dead"]]
    );

    let (shorter, unchanged) = (
        [ConfigChange::set("retention.ms", "1000")],
        [ConfigChange::reset("retention.ms")],
    );
    for (topic, change, expected) in [
        (
            "q",
            TopicChange::Configure(&shorter),
            Some("deletes records that are older than 1s"),
        ),
        ("q", TopicChange::Configure(&unchanged), None),
        (
            "q",
            TopicChange::AddPartitions,
            Some("queue q orders q by key"),
        ),
        ("dead", TopicChange::AddPartitions, None),
        (
            "dead",
            TopicChange::Delete(&[]),
            Some("the dead letters of queue q"),
        ),
    ] {
        let warnings = admin
            .preview_topic_change(topic, change)
            .await
            .unwrap()
            .warnings
            .iter()
            .map(ToString::to_string)
            .collect::<String>();
        assert!(
            expected.map_or(warnings.is_empty(), |part| warnings.contains(part)),
            "{change:?}: {warnings}"
        );
    }
}
