//! Decides which pod to replace, and whether brokers may share nodes.
//!
//! **Invariant.** A broker that may be serving is stopped only if all other pods are available, and
//! a pod is ready only if its replicas are in sync.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// A pod that has not been ready for this long is broken rather than restarting. Replacing it at once
/// could spread a faulty revision to a broker that was about to return.
const BROKEN_AFTER: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Missing,
    Terminating,
    Unschedulable,
    /// The broker's container is not running, for this reason.
    NotRunning(String),
    /// The broker runs, but fails its readiness probe. It may be serving while it catches up.
    NotReady,
    /// The pod is not ready although the broker was, for example because its node does not report.
    Unknown,
    Ready,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            State::Missing => f.write_str("does not exist"),
            State::Terminating => f.write_str("is stopping"),
            State::Unschedulable => f.write_str("cannot be scheduled"),
            State::NotRunning(reason) => write!(f, "is not running ({reason})"),
            State::NotReady => f.write_str("is starting, catching up or unhealthy"),
            State::Unknown => f.write_str("is not ready because of its node or another container"),
            State::Ready => f.write_str("is ready"),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Pod {
    pub(super) name: String,
    pub(super) uid: String,
    /// Changes with every update of the pod.
    pub(super) version: String,
    pub(super) state: State,
    /// How long the pod has been ready, or not ready.
    pub(super) unchanged_for: Duration,
    /// Whether the pod is from an earlier revision of the StatefulSet.
    pub(super) is_outdated: bool,
    pub(super) node: Option<String>,
    /// Whether the pod has the label that keeps other brokers off its node.
    pub(super) is_exclusive: bool,
}

/// The pods that the StatefulSet should have, in the order of their numbers.
pub(super) struct Brokers {
    pub(super) pods: Vec<Pod>,
    pub(super) min_ready: Duration,
}

pub(super) enum Step<'a> {
    /// Subject to the disruption budget.
    Evict(&'a Pod),
    /// The budget already counts this pod as unavailable, and may refuse to evict it.
    Delete(&'a Pod),
}

impl Brokers {
    pub(super) fn is_complete(&self) -> bool {
        let mut pods = self.pods.iter();
        pods.all(|pod| pod.state == State::Ready && !pod.is_outdated)
    }

    /// The progress, and the pods that it waits for.
    pub(super) fn summary(&self) -> String {
        let current = |pod: &&Pod| !pod.is_outdated && pod.state != State::Missing;
        let (updated, all) = (self.pods.iter().filter(current).count(), self.pods.len());
        let mut summary = format!("{updated} of {all} pods are up to date");
        for pod in self.pods.iter().filter(|pod| pod.state != State::Ready) {
            summary += &format!("; waiting for {}, which {}", pod.name, pod.state);
        }
        summary
    }

    pub(super) fn next_step(&self) -> Option<Step<'_>> {
        let is_available =
            |pod: &Pod| pod.state == State::Ready && pod.unchanged_for >= self.min_ready;
        let is_broken = |pod: &Pod| pod.unchanged_for >= BROKEN_AFTER;
        // One broker is ready whenever the cluster works. Pods that have just been replaced are not
        // broken yet, so the replacement of the others waits for them.
        let is_down = self.pods.iter().all(|pod| match pod.state {
            State::Ready | State::Unknown | State::Terminating => false,
            _ => is_broken(pod),
        });
        let mut outdated = self.pods.iter().rev().filter(|pod| pod.is_outdated);
        outdated.find_map(|pod| {
            let mut others = self.pods.iter().filter(|other| other.name != pod.name);
            let is_redundant = others.all(is_available);
            match pod.state {
                State::Ready if is_redundant => Some(Step::Evict(pod)),
                State::Unschedulable => Some(Step::Delete(pod)),
                State::NotRunning(_) if is_redundant || is_broken(pod) => Some(Step::Delete(pod)),
                State::NotReady | State::Unknown if is_redundant || is_down => {
                    Some(Step::Delete(pod))
                }
                _ => None,
            }
        })
    }

    /// The number of brokers on each node.
    fn nodes(&self) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        for node in self.pods.iter().filter_map(|pod| pod.node.as_deref()) {
            *counts.entry(node).or_default() += 1;
        }
        counts
    }

    /// The pods that let other brokers onto their nodes.
    pub(super) fn sharing_pods(&self) -> Vec<&Pod> {
        let is_sharing = |pod: &&Pod| pod.node.is_some() && !pod.is_exclusive;
        self.pods.iter().filter(is_sharing).collect()
    }

    pub(super) fn unschedulable_pods(&self) -> impl Iterator<Item = &Pod> {
        (self.pods.iter()).filter(|pod| pod.state == State::Unschedulable)
    }

    /// Whether every pod has a node of its own, which shows that there are enough nodes.
    pub(super) fn are_apart(&self) -> bool {
        self.nodes().len() == self.pods.len()
    }

    /// The pods whose `is_exclusive` must be inverted.
    ///
    /// Every pod is created exclusive. If there are enough nodes, it stays so, and a drained pod waits
    /// for a free node. Otherwise a pod that finds none gets the nodes with the fewest brokers.
    pub(super) fn exclusivity_changes(&self, has_enough_nodes: bool) -> Vec<&Pod> {
        let pods = self.pods.iter();
        if self.are_apart() {
            return pods.filter(|pod| !pod.is_exclusive).collect();
        }
        if has_enough_nodes || pods.clone().all(|pod| pod.state != State::Unschedulable) {
            return Vec::new();
        }
        let nodes = self.nodes();
        let load = |pod: &Pod| nodes.get(pod.node.as_deref()?).filter(|_| pod.is_exclusive);
        let least = pods.clone().filter_map(load).min();
        pods.filter(|pod| least.is_some() && load(pod) == least)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a pod: its state, `+` if it is up to date, `!` if its readiness has just changed,
    /// `@NODE` if it has a node, and `=` if it is exclusive.
    fn brokers(words: &str) -> Brokers {
        let pods = words.split(' ').zip(1..).map(|(word, number)| {
            let state = match word.split(['+', '!', '@', '=']).next().unwrap() {
                "missing" => State::Missing,
                "stopping" => State::Terminating,
                "pending" => State::Unschedulable,
                "crashed" => State::NotRunning(String::new()),
                "unready" => State::NotReady,
                "unknown" => State::Unknown,
                "ready" => State::Ready,
                other => panic!("{other}"),
            };
            Pod {
                name: format!("{number}"),
                is_outdated: !word.contains('+') && state != State::Missing,
                state,
                unchanged_for: Duration::from_secs(if word.contains('!') { 1 } else { 60 }),
                node: word.split_once('@').map(|(_, rest)| rest[..1].to_owned()),
                is_exclusive: word.contains('='),
                ..Pod::default()
            }
        });
        Brokers {
            pods: pods.collect(),
            min_ready: Duration::from_secs(10),
        }
    }

    #[test]
    fn the_next_step_follows_from_the_pods() {
        for (pods, expected) in [
            ("ready+ ready+ ready+", "wait"),
            ("ready ready ready", "evict 3"),
            ("ready ready ready+", "evict 2"),
            ("ready", "evict 1"),
            // Any other pod that is unavailable stops the rollout, whatever its number.
            ("pending+ ready ready", "wait"),
            ("missing ready ready", "wait"),
            ("stopping ready ready", "wait"),
            ("unready+ ready ready", "wait"),
            ("unknown+ ready ready", "wait"),
            ("ready ready ready+!", "wait"),
            ("ready ready crashed+", "wait"),
            // The new revision may be what a broken pod needs.
            ("pending ready ready", "delete 1"),
            ("crashed! ready ready", "delete 1"),
            ("unready ready ready", "delete 1"),
            ("unready", "delete 1"),
            ("crashed unready! pending+", "delete 1"),
            ("crashed! unready! crashed+", "wait"),
            // A broker that catches up is needed while another one is down.
            ("pending+ ready unready", "wait"),
            ("ready unready unready", "wait"),
            // Nothing works, so nothing is lost.
            ("unready unready unready", "delete 3"),
            ("unready unready unready+", "delete 2"),
            ("unready! unready! unready+", "wait"),
            // The brokers may work although the control plane has lost contact with their nodes.
            ("unknown unknown unknown", "wait"),
            ("unready unknown unready", "wait"),
        ] {
            let step = match brokers(pods).next_step() {
                Some(Step::Evict(pod)) => format!("evict {}", pod.name),
                Some(Step::Delete(pod)) => format!("delete {}", pod.name),
                None => "wait".to_owned(),
            };
            assert_eq!(step, expected, "{pods}");
        }
    }

    #[test]
    fn nodes_are_shared_evenly_and_only_if_there_are_too_few() {
        for (pods, has_enough_nodes, expected) in [
            ("ready@a= ready@b ready@c=", false, "2"),
            ("ready@a= ready@b= pending=", true, ""),
            ("ready@a= pending= pending=", true, ""),
            ("ready@a= ready@b= pending=", false, "1 2"),
            ("ready@a= ready@b= missing", false, ""),
            ("ready@a ready@b ready@a=", false, ""),
            ("ready@a ready@b= ready@a= pending=", false, "2"),
            // The emptier node may be cordoned.
            ("ready@a ready@b ready@a= pending=", false, "3"),
            ("pending= pending=", false, ""),
        ] {
            let brokers = brokers(pods);
            let changes = brokers.exclusivity_changes(has_enough_nodes);
            let names = Vec::from_iter(changes.iter().map(|pod| pod.name.as_str()));
            assert_eq!(names.join(" "), expected, "{pods}");
        }
    }

    #[test]
    fn a_rollout_is_complete_only_if_every_pod_is_up_to_date_and_ready() {
        assert!(brokers("ready+ ready+!").is_complete());
        for pods in ["ready+ ready", "ready+ unready+", "ready+ missing"] {
            assert!(!brokers(pods).is_complete(), "{pods}");
        }
        assert_eq!(
            brokers("pending+ ready missing").summary(),
            "1 of 3 pods are up to date; waiting for 1, which cannot be scheduled; waiting for 3, which does not exist"
        );
    }
}
