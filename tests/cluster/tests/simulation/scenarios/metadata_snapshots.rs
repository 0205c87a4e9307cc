//! Metadata log truncation after a snapshot, with returning and new brokers.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use timberline_proto::v1::access_service_client::AccessServiceClient;
use timberline_proto::v1::*;
use timberline_test_cluster::*;

use crate::scenarios::damage::await_repaired;

/// The metadata log's files, oldest first.
fn metadata_files(member: &Member) -> Vec<String> {
    let dir = Path::new("/data/logs").join("0".repeat(32));
    let files = member.disk.files().into_iter().map(|(path, _)| path);
    let mut names: Vec<String> = files
        .filter(|path| path.starts_with(&dir))
        .map(|path| path.display().to_string())
        .collect();
    names.sort();
    names
}

fn numbered_acl(n: usize) -> Acl {
    Acl {
        resource: AclResource::Topic.into(),
        name: format!("{n:0200}"),
        pattern: AclPattern::Literal.into(),
        user: "somebody".to_owned(),
        host: "*".to_owned(),
        operation: AclOperation::Read.into(),
        deny: false,
    }
}

/// Changes the metadata until every broker has deleted its oldest metadata segment.
async fn churn(cluster: &Cluster) {
    let before: Vec<(i32, String)> = cluster
        .up()
        .map(|member| (member.id, metadata_files(member).remove(0)))
        .collect();
    let acls: Vec<Acl> = (0..4_000).map(numbered_acl).collect();
    until("the metadata logs are cut", async || {
        let channel = cluster.at(cluster.controller().await).channel();
        let mut access = AccessServiceClient::new(channel);
        for (add, remove) in [(acls.clone(), Vec::new()), (Vec::new(), acls.clone())] {
            let request = AlterAclsRequest {
                add,
                remove,
                prepare: true,
                ..Default::default()
            };
            access.alter_acls(request).await.ok()?;
        }
        let is_cut =
            |(id, oldest): &(i32, String)| !metadata_files(cluster.at(*id)).contains(oldest);
        before.iter().all(is_cut).then_some(())
    })
    .await;
}

async fn knows(member: &Member, wanted: &[&str]) {
    until("it knows the topics that there are", async || {
        let topics = member.metadata_view().await.topics;
        let mut names: Vec<&str> = topics.iter().map(|topic| topic.name.as_str()).collect();
        names.retain(|name| !name.starts_with("__"));
        (names == wanted).then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn returning_and_new_brokers_catch_up_from_a_snapshot() {
    let mut cluster = Cluster::start(3).await;
    let deleted = cluster.topic("gone", 3, 3).await;
    let retained = cluster.topic("kept", 3, 3).await;
    for topic in ["gone", "kept"] {
        let leader = cluster.leader(topic, 0).await.leader_id.unwrap();
        let request = once(topic, 0, "before", None);
        put(cluster.at(leader).channel(), request).await.unwrap();
    }
    cluster.in_sync("kept", 3).await;
    let away = cluster.non_controller().await;
    cluster.at_mut(away).stop().await;
    let admin = cluster.at(cluster.controller().await).admin();
    let delete = DeleteTopicRequest {
        topic: Some(by_id(&deleted)),
        ..Default::default()
    };
    admin.clone().delete_topic(delete).await.unwrap();
    // A different topic with the same name.
    let again = cluster.topic("gone", 1, 2).await;
    assert_ne!(again, deleted);
    churn(&cluster).await;

    cluster.start_all().await;
    knows(cluster.at(away), &["gone", "kept"]).await;
    cluster.in_sync("kept", 3).await;
    let files_of = |id: i32, topic: &Bytes| cluster.at(id).files_of(topic);
    until("what was deleted is gone", async || {
        (files_of(away, &deleted) == 0).then_some(())
    })
    .await;
    assert!(files_of(away, &retained) > 0);

    cluster.join(4).await;
    knows(cluster.at(4), &["gone", "kept"]).await;
    assert!(!metadata_files(cluster.at(4)).is_empty());
    // The brokers restart from the truncated log.
    for id in [away, 4] {
        cluster.at_mut(id).crash(true).await;
        cluster.start_all().await;
        knows(cluster.at(id), &["gone", "kept"]).await;
    }
    assert_eq!(cluster.read("kept", 0).await, [(0, "before".to_owned())]);
}

#[apply(scenario!)]
async fn a_log_that_lost_its_tail_is_replaced_after_peers_trimmed_theirs() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.topic("t", 1, 3).await;
    let leader = cluster.preferred_leader("t", 0).await;
    let hit = leader % 3 + 1;
    let large = "x".repeat(600_000);
    let write = async |cluster: &Cluster, value: &str| {
        let request = once("t", 0, value, None);
        put(cluster.at(leader).channel(), request).await.unwrap()
    };
    write(&cluster, &large).await;
    cluster.in_sync("t", 3).await;
    cluster.at_mut(hit).crash(false).await;
    // The log's tail is lost: the checkpoint table records more than the segment holds.
    let disk = Arc::new(cluster.at(hit).disk.clone());
    let hex: String = topic.iter().map(|byte| format!("{byte:02x}")).collect();
    let mut files = disk.files().into_iter().map(|(path, _)| path);
    let file = files.find(|path| path.display().to_string().contains(&hex));
    disk.overwrite_outside(&file.unwrap(), 0, &[0; 8192])
        .unwrap();
    for _ in 0..3 {
        write(&cluster, &large).await;
    }
    let trim = TrimTopicRequest {
        topic: Some(by_name("t")),
        partitions: vec![TrimPartition::default()],
        ..Default::default()
    };
    let mut admin = cluster.at(leader).admin();
    admin.trim_topic(trim).await.unwrap();
    write(&cluster, "kept").await;
    until("the leader has lost the beginning", async || {
        let files = cluster.at(leader).disk.files().into_iter();
        let of_topic = files.filter(|(path, _)| path.display().to_string().contains(&hex));
        let bytes: u64 = of_topic.map(|(_, len)| len).sum();
        (bytes < 600_000).then_some(())
    })
    .await;
    cluster.start_all().await;
    await_repaired(cluster.at(hit)).await;
    cluster.in_sync("t", 3).await;
    // Acknowledgements now depend on the repaired replica.
    let other = hit % 3 + 1;
    let other = if other == leader {
        other % 3 + 1
    } else {
        other
    };
    cluster.at_mut(other).crash(false).await;
    until("it goes on", async || {
        let leader = cluster.leader("t", 0).await.leader_id?;
        let request = once("t", 0, "more", None);
        put(cluster.at(leader).channel(), request).await.ok()
    })
    .await;
}
