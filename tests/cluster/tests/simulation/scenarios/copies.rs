//! Appending batches at explicit offsets.

use bytes::Bytes;
use timberline_proto::v1::AppendCopyRequest;
use timberline_proto::v1::copy_service_client::CopyServiceClient;
use timberline_record::Batch;
use timberline_test_cluster::*;

fn at(offset: i64, batch: Bytes) -> Bytes {
    [&offset.to_be_bytes(), &batch[8..]].concat().into()
}

async fn append(member: &Member, batches: Vec<Bytes>) -> Result<i64, String> {
    let request = AppendCopyRequest {
        topic: Some(by_name("t")),
        partition: 0,
        batches,
    };
    let mut client = CopyServiceClient::new(member.channel());
    match client.append_copy(request).await {
        Ok(response) => Ok(response.into_inner().end_offset),
        Err(status) => Err(reason(&status)),
    }
}

#[apply(scenario!)]
async fn only_contiguous_batches_are_appended_and_never_twice() {
    let mut cluster = Cluster::start(3).await;
    cluster.topic("t", 1, 3).await;
    let leader = cluster.preferred_leader("t", 0).await;
    let record = |offset| at(offset, batch(&["a"], None));
    let first = vec![Batch::empty(0, 99, 0).into_bytes(), record(100)];
    assert_eq!(append(cluster.at(leader), first.clone()).await, Ok(101));
    cluster.at_mut(leader).crash(false).await;
    cluster.start_all().await;
    let leader = cluster.at(cluster.preferred_leader("t", 0).await);
    for (batches, expected) in [
        (first, "OFFSET_MISMATCH"),
        (vec![record(102)], "OFFSET_MISMATCH"),
        (vec![], "INVALID_ARGUMENT"),
        (vec![record(101), record(103)], "INVALID_ARGUMENT"),
    ] {
        assert_eq!(append(leader, batches).await, Err(expected.to_owned()));
    }
    for malformed in [
        record(-1),
        record(i64::MAX),
        record(101).slice(..40),
        at(101, batch(&["a"], Some((7, 0, 0)))),
        Batch::empty(101, -1, 0).into_bytes(),
    ] {
        let expected = append(leader, vec![malformed]).await.unwrap_err();
        assert!(
            !["", "INTERNAL"].contains(&expected.as_str()),
            "{expected:?}"
        );
    }
    assert_eq!(append(leader, vec![record(101)]).await, Ok(102));
    let all = [100, 101].map(|offset| (offset, "a".to_owned()));
    assert_eq!(cluster.read("t", 0).await, all);
}
