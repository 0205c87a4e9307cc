//! The fields of Kubernetes objects that the controller reads, and their translation for `plan`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;

use super::plan::{self, Brokers, State};

/// The scheduler puts no broker on the node of a pod with this label.
pub(super) const OWN_NODE_LABEL: &str = "timberline/own-node";
/// On the controller's ConfigMap: the number of brokers that have last had separate nodes.
pub(super) const SEPARATE_NODES_ANNOTATION: &str = "timberline/separate-nodes";
/// On a pod that cannot be scheduled: the UIDs of the pods whose nodes it may share.
pub(super) const MAY_JOIN_ANNOTATION: &str = "timberline/may-join";
const CHECKSUM_ANNOTATION: &str = "timberline/checksum";
const REVISION_LABEL: &str = "controller-revision-hash";

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    uid: String,
    resource_version: String,
    generation: u64,
    deletion_timestamp: Option<String>,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

#[derive(Deserialize)]
pub(super) struct StatefulSet {
    metadata: Metadata,
    spec: StatefulSetSpec,
    status: StatefulSetStatus,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StatefulSetSpec {
    replicas: usize,
    selector: Selector,
    #[serde(default)]
    min_ready_seconds: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Selector {
    match_labels: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct StatefulSetStatus {
    observed_generation: u64,
    update_revision: String,
}

#[derive(Deserialize)]
pub(super) struct ConfigMap {
    metadata: Metadata,
}

impl ConfigMap {
    pub(super) fn separate_nodes(&self) -> usize {
        let count = self.metadata.annotations.get(SEPARATE_NODES_ANNOTATION);
        count.and_then(|count| count.parse().ok()).unwrap_or(0)
    }
}

#[derive(Deserialize)]
pub(super) struct PodList {
    pub(super) items: Vec<Pod>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Pod {
    metadata: Metadata,
    spec: PodSpec,
    status: PodStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec {
    node_name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodStatus {
    conditions: Vec<Condition>,
    container_statuses: Vec<ContainerStatus>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Condition {
    r#type: String,
    status: String,
    last_transition_time: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ContainerStatus {
    name: String,
    ready: bool,
    /// Has one key: `waiting`, `running` or `terminated`.
    state: BTreeMap<String, StateDetails>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StateDetails {
    reason: Option<String>,
}

impl StatefulSet {
    /// Whether this is the expected specification, and its status describes it.
    pub(super) fn is_applied(&self, checksum: Option<&str>) -> bool {
        let applied = self.metadata.annotations.get(CHECKSUM_ANNOTATION);
        checksum.is_none_or(|checksum| applied.is_some_and(|applied| applied == checksum))
            && self.status.observed_generation == self.metadata.generation
            && !self.status.update_revision.is_empty()
    }

    pub(super) fn selector(&self) -> String {
        let labels = self.spec.selector.match_labels.iter();
        Vec::from_iter(labels.map(|(name, value)| format!("{name}={value}"))).join(",")
    }

    /// `age` returns how long its argument, which changes with a pod's readiness, has been observed.
    pub(super) fn brokers(&self, pods: &[Pod], mut age: impl FnMut(String) -> Duration) -> Brokers {
        let mut found = Vec::new();
        // The chart numbers the pods from 1.
        for ordinal in 1..=self.spec.replicas {
            let name = format!("{}-{ordinal}", self.metadata.name);
            let pod = pods.iter().find(|pod| pod.metadata.name == name);
            let missing = plan::Pod {
                name,
                ..plan::Pod::default()
            };
            let Some(pod) = pod else {
                found.push(missing);
                continue;
            };
            let (metadata, state) = (&pod.metadata, pod.state());
            let changed_at =
                (pod.condition("Ready")).and_then(|ready| ready.last_transition_time.as_ref());
            let readiness = format!("{} {} {changed_at:?}", metadata.uid, state == State::Ready);
            let observed = plan::Pod {
                uid: metadata.uid.clone(),
                version: metadata.resource_version.clone(),
                is_outdated: metadata.labels.get(REVISION_LABEL)
                    != Some(&self.status.update_revision),
                node: pod.spec.node_name.clone(),
                is_exclusive: metadata.labels.contains_key(OWN_NODE_LABEL),
                unchanged_for: age(readiness),
                state,
                ..missing
            };
            found.push(observed);
        }
        Brokers {
            pods: found,
            min_ready: Duration::from_secs(self.spec.min_ready_seconds),
        }
    }
}

impl Pod {
    fn condition(&self, name: &str) -> Option<&Condition> {
        let mut conditions = self.status.conditions.iter();
        conditions.find(|condition| condition.r#type == name)
    }

    fn state(&self) -> State {
        let has = |name, status| self.condition(name).is_some_and(|one| one.status == status);
        let mut containers = self.status.container_statuses.iter();
        let broker = containers.find(|container| container.name == "broker");
        match broker {
            _ if self.metadata.deletion_timestamp.is_some() => State::Terminating,
            _ if has("Ready", "True") => State::Ready,
            _ if has("PodScheduled", "False") => State::Unschedulable,
            Some(broker) if broker.ready => State::Unknown,
            Some(broker) if broker.state.contains_key("running") => State::NotReady,
            _ => {
                let details = broker.and_then(|broker| broker.state.values().next());
                let reason = details.and_then(|details| details.reason.as_deref());
                State::NotRunning(reason.unwrap_or("Pending").to_owned())
            }
        }
    }
}
