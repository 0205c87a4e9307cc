//! Status of a development cluster's processes and brokers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};
use timberline_client::{Client, ClientOptions, TopicInfo};
use timberline_workload::{ProcessState, administrator};

use super::state::{DevBroker, LocalCluster};
use crate::connect::TlsArgs;
use crate::output::{columns, key_values};

/// If brokers do not respond within this time, only process state is shown.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Cluster state as reported by the brokers.
#[derive(Debug, Default)]
pub(super) struct ClusterView {
    controller: Option<i32>,
    brokers: BTreeMap<i32, Counts>,
    partitions: usize,
    /// Number of partitions without a leader.
    leaderless: usize,
}

/// Leader and replica counts of one broker.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    leads: usize,
    replicas: usize,
    /// Number of replicas that are not up to date.
    lagging: usize,
}

impl ClusterView {
    /// Adds a topic's partitions. Uses `running` because the metadata may not yet reflect stopped
    /// brokers.
    fn add(&mut self, topic: &TopicInfo, running: &BTreeSet<i32>) {
        for partition in &topic.partitions {
            self.partitions += 1;
            let live = partition.replicas.iter().filter(|id| running.contains(id));
            let majority = live.count() * 2 > partition.replicas.len();
            let leader = partition.leader_id.filter(|id| running.contains(id));
            match leader.filter(|_| majority) {
                Some(leader) => self.brokers.entry(leader).or_default().leads += 1,
                None => self.leaderless += 1,
            }
            for replica in &partition.replicas {
                let counts = self.brokers.entry(*replica).or_default();
                counts.replicas += 1;
                counts.lagging += usize::from(!partition.in_sync.contains(replica));
            }
        }
    }
}

/// Polls the cluster, reusing the connection until it fails.
#[derive(Default)]
pub(super) struct Poller {
    client: Option<Client>,
}

impl Poller {
    /// Returns `None` if no broker responds in time.
    pub(super) async fn fetch(&mut self, state: &LocalCluster) -> Option<ClusterView> {
        let request = tokio::time::timeout(RESPONSE_TIMEOUT, self.try_fetch(state)).await;
        let view = request.ok().flatten();
        if view.is_none() {
            self.client = None;
        }
        view
    }

    async fn try_fetch(&mut self, state: &LocalCluster) -> Option<ClusterView> {
        let client = match &self.client {
            Some(client) => client.clone(),
            None => {
                let up = up(state).map(|broker| broker.addresses.grpc.to_string());
                let options = ClientOptions::default()
                    .bootstrap(up)
                    .tls(match &state.certificates {
                        Some(dir) => administrator(dir).ok(),
                        None => TlsArgs::from_environment(),
                    })
                    .connect_timeout(RESPONSE_TIMEOUT)
                    .request_timeout(RESPONSE_TIMEOUT);
                let client = Client::connect(options).await.ok()?;
                self.client.insert(client).clone()
            }
        };
        let cluster = client.cluster().await.ok()?;
        let controller = cluster.controller_id;
        let mut running: BTreeSet<i32> = up(state).map(|broker| broker.id).collect();
        // For brokers not started by `dev`, rely on the cluster's liveness information.
        let others = cluster.brokers.iter().filter(|broker| broker.live);
        let others = others.map(|broker| broker.broker_id);
        running.extend(others.filter(|id| state.brokers.iter().all(|broker| broker.id != *id)));
        let mut view = ClusterView {
            controller: controller.filter(|id| running.contains(id)),
            ..ClusterView::default()
        };
        for topic in client.admin().list_topics(true).await.ok()? {
            view.add(&topic, &running);
        }
        Some(view)
    }
}

/// Brokers whose process runs and is not paused.
fn up(state: &LocalCluster) -> impl Iterator<Item = &DevBroker> {
    let brokers = state.brokers.iter();
    brokers.filter(|broker| broker.state() == ProcessState::Running)
}

/// The stable output format of `dev status -o json`.
pub(super) fn value(state: &LocalCluster) -> Value {
    let broker = |broker: &DevBroker| {
        json!({
            "id": broker.id,
            "rack": broker.rack,
            "pid": broker.alive().map(|process| process.pid),
            "state": broker.state().as_str(),
            "grpc": broker.addresses.grpc.to_string(),
            "peer": broker.addresses.peer.to_string(),
            "http": broker.addresses.http.to_string(),
            "kafka": broker.addresses.kafka.map(|kafka| kafka.to_string()),
            "data_dir": broker.data_dir.display().to_string(),
            "registry": broker.registry,
            "rest": broker.rest,
        })
    };
    json!({
        "bootstrap": state.bootstrap(),
        "brokers": state.brokers.iter().map(broker).collect::<Vec<_>>(),
    })
}

/// Formats the status as a table.
pub(super) fn table(state: &LocalCluster, view: Option<&ClusterView>) -> String {
    let controller = view.and_then(|view| view.controller);
    let cell = |text: Option<String>| text.unwrap_or("-".to_owned());
    let row = |broker: &DevBroker| {
        let counts = view.map(|view| view.brokers.get(&broker.id).copied());
        let counts = counts.map(Option::unwrap_or_default);
        let state = broker.state();
        let role = match controller {
            Some(id) if id == broker.id && state != ProcessState::Down => " *",
            _ => "",
        };
        vec![
            format!("{}{role}", broker.id),
            cell(broker.rack.clone()),
            state.as_str().to_owned(),
            cell(broker.alive().map(|process| process.pid.to_string())),
            cell(counts.map(|counts| counts.leads.to_string())),
            cell(counts.map(|counts| counts.replicas.to_string())),
            cell(counts.map(|counts| counts.lagging.to_string())),
            broker.addresses.grpc.to_string(),
            broker.addresses.http.to_string(),
            cell(broker.addresses.kafka.map(|kafka| kafka.to_string())),
        ]
    };
    let headers = [
        "BROKER", "RACK", "STATE", "PID", "LEADS", "REPLICAS", "BEHIND", "GRPC", "HTTP", "KAFKA",
    ];
    let right = ["PID", "LEADS", "REPLICAS", "BEHIND"];
    let rows = state.brokers.iter().map(row).collect();
    let leads = view.map(|view| match view.controller {
        Some(id) => format!("broker {id} (*)"),
        None => "none: metadata changes are unavailable".to_owned(),
    });
    let partitions = view.map(|view| match view.leaderless {
        0 => format!("{}, all led", view.partitions),
        leaderless => format!("{}, {leaderless} without a leader", view.partitions),
    });
    let head = key_values(&[
        ("bootstrap", state.bootstrap()),
        ("controller", cell(leads)),
        ("partitions", cell(partitions)),
    ]);
    format!("{head}\n{}", columns(&headers, &right, rows))
}

#[cfg(test)]
mod tests {
    use timberline_client::PartitionInfo;
    use timberline_workload::ClusterOptions;

    use super::*;

    fn state() -> LocalCluster {
        let options = ClusterOptions {
            base_port: Some(7071),
            ..ClusterOptions::new("timberline", "/d", 3)
        };
        LocalCluster::of(&options.plan().unwrap())
    }

    #[test]
    fn json_fields_are_stable() {
        let value = value(&state());
        let keys =
            |value: &Value| -> Vec<String> { value.as_object().unwrap().keys().cloned().collect() };
        assert_eq!(keys(&value), ["bootstrap", "brokers"]);
        let second = &value["brokers"][1];
        let expected = [
            "id", "rack", "pid", "state", "grpc", "peer", "http", "kafka", "data_dir", "registry",
            "rest",
        ];
        assert_eq!(keys(second), expected);
        assert_eq!(second["id"], 2);
        assert_eq!(second["state"], "down");
        assert_eq!(second["pid"], Value::Null);
        assert_eq!(second["peer"], "127.0.0.1:7082");
        assert_eq!(second["data_dir"], "/d/broker-2/data");
    }

    #[test]
    fn leaders_and_lagging_replicas_are_counted_by_broker() {
        let partition = |leader_id, in_sync: &[i32]| PartitionInfo {
            leader_id,
            replicas: vec![1, 2, 3],
            in_sync: in_sync.to_vec(),
            ..PartitionInfo::default()
        };
        let mut view = ClusterView::default();
        let topic = TopicInfo {
            partitions: vec![
                partition(Some(1), &[1, 2]),
                partition(Some(1), &[1, 2, 3]),
                partition(None, &[1]),
            ],
            ..TopicInfo::default()
        };
        view.add(&topic, &BTreeSet::from([1, 2, 3]));
        let counts = |id| {
            let counts = view.brokers[&id];
            (counts.leads, counts.replicas, counts.lagging)
        };
        assert_eq!(
            (counts(1), counts(2), counts(3)),
            ((2, 3, 0), (0, 3, 1), (0, 3, 2))
        );
        let text = table(&state(), Some(&view));
        assert!(text.contains("3, 1 without a leader"), "{text}");
        assert!(table(&state(), None).contains("controller  -"));
        // Stale metadata about stopped brokers is ignored.
        for running in [BTreeSet::from([1]), BTreeSet::from([2, 3])] {
            let mut view = ClusterView::default();
            view.add(&topic, &running);
            let text = table(&state(), Some(&view));
            assert!(text.contains("3, 3 without a leader"), "{text}");
            assert!(text.contains("controller  none"), "{text}");
        }
    }
}
