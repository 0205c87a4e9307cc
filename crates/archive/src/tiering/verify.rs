//! `VerifyStore`: every broker tries each operation, and then looks for the others' objects.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use timberline_peer::calls;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::{internal as pb, v1};
use timberline_replication::replicas::LocalReplicas;
use timberline_tier::Checker;
use uuid::Uuid;

use super::identity::find_locally;

/// Together, the three rounds end before a client's default timeout.
const OPERATIONS_TIMEOUT: Duration = Duration::from_secs(12);
const ROUND_TIMEOUT: Duration = Duration::from_secs(4);
/// The time that a call gets in addition to its work.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

fn object_name(cluster: &str, nonce: u64, broker: i32) -> String {
    format!("{cluster}/checks/{nonce:016x}-{broker}")
}

fn failed(name: &str, error: String) -> v1::StoreCheck {
    v1::StoreCheck {
        name: name.to_owned(),
        error,
        permission: String::new(),
    }
}

/// Runs this broker's part.
pub async fn check_locally(
    replicas: &LocalReplicas,
    request: pb::CheckStoreRequest,
) -> v1::BrokerStoreReport {
    let mut report = v1::BrokerStoreReport {
        broker_id: replicas.topology.me(),
        ..v1::BrokerStoreReport::default()
    };
    let store = match replicas.tier.configured() {
        Ok(store) => store,
        Err(error) => {
            report.checks.push(failed("configuration", error.message));
            return report;
        }
    };
    let name = object_name(&store.cluster, request.nonce, report.broker_id);
    let checker = |timeout| Checker::new(&store.location, &store.identified, timeout);
    let checks = match request.deletes {
        true => checker(ROUND_TIMEOUT).try_deletion(&name).await,
        false => Box::pin(checker(OPERATIONS_TIMEOUT).try_operations(&name)).await,
    };
    report.url.clone_from(&store.location.url);
    (report.checks).extend(checks.into_iter().map(|check| v1::StoreCheck {
        name: check.name.to_owned(),
        error: check.error.unwrap_or_default(),
        permission: check.permission.unwrap_or_default().to_owned(),
    }));
    report
}

async fn check(
    replicas: &LocalReplicas,
    broker: i32,
    request: pb::CheckStoreRequest,
) -> v1::BrokerStoreReport {
    let topology = &replicas.topology;
    let Some(peers) = topology.peers().filter(|_| broker != topology.me()) else {
        return check_locally(replicas, request).await;
    };
    let timeout = match request.deletes {
        true => ROUND_TIMEOUT,
        false => OPERATIONS_TIMEOUT,
    };
    let response = peers.call(
        broker,
        &calls::CHECK_STORE,
        &request,
        timeout + CALL_TIMEOUT,
    );
    response
        .await
        .unwrap_or_else(|error| v1::BrokerStoreReport {
            broker_id: broker,
            url: String::new(),
            checks: vec![failed("response", format!("unknown: {}", error.message))],
        })
}

async fn find(
    replicas: &LocalReplicas,
    broker: i32,
    request: &pb::FindObjectsRequest,
) -> Result<Vec<bool>, ApiError> {
    let topology = &replicas.topology;
    let response = match topology.peers().filter(|_| broker != topology.me()) {
        Some(peers) => (peers.call(broker, &calls::FIND_OBJECTS, request, ROUND_TIMEOUT)).await,
        None => tokio::time::timeout(ROUND_TIMEOUT, find_locally(replicas, request.clone()))
            .await
            .unwrap_or_else(|_| Err(ApiError::new(Reason::Timeout, "the store did not respond"))),
    };
    response.map(|response| response.found)
}

/// For each broker, why it does not share the location of most brokers. `seen` has the brokers whose
/// objects each one found. A copy of the store has the marker too, so only this detects it.
fn compare(seen: &BTreeMap<i32, Vec<i32>>) -> BTreeMap<i32, String> {
    let agreeing = |writers: &&Vec<i32>| seen.values().filter(|other| other == writers).count();
    let most = seen.values().rev().max_by_key(agreeing).cloned();
    let most = most.unwrap_or_default();
    let problem = |(broker, writers): (&i32, &Vec<i32>)| {
        let unseen = most.iter().find(|writer| !writers.contains(writer));
        let problem = match (unseen, writers.iter().find(|at| !most.contains(at))) {
            (Some(other), _) => format!("this broker sees another location than broker {other}"),
            (_, Some(other)) => format!("only some brokers see the objects of broker {other}"),
            (None, None) => String::new(),
        };
        (*broker, problem)
    };
    seen.iter().map(problem).collect()
}

/// Checks the store from all registered brokers.
pub async fn verify(replicas: &LocalReplicas, cluster: &str) -> v1::VerifyStoreResponse {
    let (nonce, brokers) = (Uuid::new_v4().as_u64_pair().1, replicas.topology.brokers());
    let round = |brokers: Vec<i32>, deletes| {
        let request = pb::CheckStoreRequest { nonce, deletes };
        join_all(
            brokers
                .into_iter()
                .map(move |id| check(replicas, id, request)),
        )
    };
    let mut reports = round(brokers.keys().copied().collect(), false).await;
    let passed = |name: &str| {
        let is_passed = |check: &v1::StoreCheck| check.name == name && check.error.is_empty();
        let reports = reports.iter().filter(|at| at.checks.iter().any(is_passed));
        reports.map(|report| report.broker_id).collect::<Vec<_>>()
    };
    let (writers, readers) = (passed("write"), passed("read"));
    let names = writers.iter().map(|id| object_name(cluster, nonce, *id));
    let request = pb::FindObjectsRequest {
        names: names.collect(),
        content: Default::default(),
    };
    let finds: Vec<_> = readers
        .iter()
        .map(|id| find(replicas, *id, &request))
        .collect();
    let (mut seen, mut locations) = (BTreeMap::new(), BTreeMap::new());
    for (broker, found) in readers.into_iter().zip(join_all(finds).await) {
        match found {
            Ok(found) => {
                let found = writers.iter().zip(found).filter(|(_, is_found)| *is_found);
                seen.insert(broker, found.map(|(writer, _)| *writer).collect());
            }
            Err(error) => drop(locations.insert(broker, error.message)),
        }
    }
    locations.extend(compare(&seen));
    let deletions = round(writers, true).await;
    for report in &mut reports {
        let location = locations.remove(&report.broker_id);
        (report.checks).extend(location.map(|problem| failed("location", problem)));
        let deletion = deletions.iter().find(|at| at.broker_id == report.broker_id);
        (report.checks).extend(deletion.into_iter().flat_map(|at| at.checks.clone()));
    }
    let table = replicas.metadata.table();
    v1::VerifyStoreResponse {
        store_id: table.store_id().unwrap_or_default().to_owned(),
        brokers: reports,
    }
}
