//! Decides what is wrong with a cluster, so that the CLI and the console agree.

use crate::v1::{BrokerStatus, ClusterInfoResponse};

/// Maximum number of damaged groups listed by name.
const LISTED_GROUPS_MAX: usize = 5;
/// A disk with less free space than this counts as full.
const FULL_BELOW_BYTES: i64 = 1 << 20;

/// Something that makes a cluster unhealthy.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// What is wrong.
    pub text: String,
    /// What to do about it.
    pub advice: &'static str,
}

const SEE_PARTITIONS: &str =
    "See `timberline partition list --unhealthy` and `timberline cluster brokers`.";

fn id_of(state: &BrokerStatus) -> i32 {
    state.broker.as_ref().map_or(0, |broker| broker.broker_id)
}

/// Returns the number and the IDs of the matching brokers.
fn matching(brokers: &[BrokerStatus], is_so: fn(&BrokerStatus) -> bool) -> (i64, String) {
    let ids = brokers.iter().filter(|state| is_so(state));
    let ids: Vec<_> = ids.map(|state| id_of(state).to_string()).collect();
    (ids.len() as i64, ids.join(", "))
}

/// Returns the number of groups awaiting repair and the first few names.
fn damaged_groups(brokers: &[BrokerStatus]) -> (i64, String) {
    let groups = brokers.iter().flat_map(|state| &state.damaged_groups);
    let mut groups: Vec<&str> = groups.map(String::as_str).collect();
    groups.sort_unstable();
    let count = groups.len();
    if count > LISTED_GROUPS_MAX {
        groups.splice(LISTED_GROUPS_MAX.., ["…"]);
    }
    (count as i64, groups.join(", "))
}

/// The cluster's problems, most severe first. `view` is one broker's view of the cluster, with the
/// states of all brokers that reported theirs.
pub fn problems(view: &ClusterInfoResponse) -> Vec<Problem> {
    let (mut found, brokers) = (Vec::new(), &view.brokers[..]);
    let mut add = |count: i64, noun: &str, what: &str, advice| {
        if count > 0 {
            let text = format!("{count} {noun}{} {what}", if count == 1 { "" } else { "s" });
            found.push(Problem { text, advice });
        }
    };
    let sum = |of: fn(&BrokerStatus) -> i64| brokers.iter().map(of).sum::<i64>();
    let has_controller = view
        .cluster
        .as_ref()
        .is_some_and(|at| at.controller_id.is_some());
    let advice = "See `timberline cluster brokers` for offline brokers, and `timberline explain NoController`.";
    add(
        (!has_controller).into(),
        "metadata group",
        "without a leader",
        advice,
    );
    add(
        view.leaderless.into(),
        "partition",
        "without a leader",
        SEE_PARTITIONS,
    );
    let registered = view.cluster.iter().flat_map(|cluster| &cluster.brokers);
    let offline = registered.filter(|broker| !broker.live).count();
    add(offline as i64, "broker", "not connected", SEE_PARTITIONS);

    let pairs = view.unconnected.iter();
    let pairs: Vec<_> = pairs
        .map(|at| format!("{} and {}", at.broker_id, at.other_broker_id))
        .collect();
    let what = format!(
        "of brokers that cannot reach each other: {}",
        pairs.join(", ")
    );
    let advice = "The cluster remains available through the other brokers. Check the network between these two.";
    add(pairs.len() as i64, "pair", &what, advice);

    let (count, ids) = matching(brokers, |state| !state.writable);
    let what = format!(
        "unable to write until a restart: {ids}; partitions still led there reject records"
    );
    add(
        count,
        "broker",
        &what,
        "See `timberline explain NotWritable`.",
    );
    // No broker is ready without a controller.
    for state in brokers
        .iter()
        .filter(|state| has_controller && !state.not_ready.is_empty())
    {
        let what = format!("not ready: {}: {}", id_of(state), state.not_ready);
        add(1, "broker", &what, "Check that broker's log.");
    }
    let (count, ids) = matching(brokers, |state| {
        let is_exhausted = state.disk_total_bytes > 0 && state.disk_free_bytes < FULL_BELOW_BYTES;
        state.writable && (state.disk_full || is_exhausted)
    });
    let what = format!("with a full disk, rejecting new records until space is freed: {ids}");
    add(
        count,
        "broker",
        &what,
        "See `timberline explain WritesRejected`.",
    );

    let count = sum(|state| state.damaged_partitions.unwrap_or(0).into());
    add(
        count,
        "replica",
        "with damaged or missing records",
        "See `timberline explain Damaged`.",
    );
    let advice = "See `timberline explain GroupsDamaged`.";
    let count = sum(|state| state.unreadable_group_partitions.len() as i64);
    let what =
        "of the internal groups topic that cannot be read: the affected groups have no coordinator";
    add(count, "partition", what, advice);
    let (count, names) = damaged_groups(brokers);
    add(
        count,
        "consumer group",
        &format!("damaged and waiting for a repair: {names}"),
        advice,
    );

    add(
        view.under_replicated.into(),
        "partition",
        "with replicas that are not in sync",
        SEE_PARTITIONS,
    );
    add(
        view.rack_violations.into(),
        "partition",
        "whose spread over racks could be better",
        "See `timberline cluster racks` and `timberline partition balance --dry-run`.",
    );
    add(
        view.clocks_off.len() as i64,
        "broker",
        "whose clock is wrong",
        "See `timberline explain ClockOff`.",
    );
    found
}

/// Whether the loss of any one broker could be repaired.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RepairOutlook {
    /// `None` if that is unknown.
    pub has_room: Option<bool>,
    /// The answer with its reason, for people.
    pub text: String,
    /// By broker ID, the size of the replicas that would fit on no other disk.
    pub missing_bytes: std::collections::BTreeMap<i32, i64>,
}

/// Answers whether there is room to repair the loss of any broker.
pub fn repair_outlook(view: &ClusterInfoResponse) -> RepairOutlook {
    let Some(room) = &view.repair_room else {
        return RepairOutlook {
            text: "unknown".to_owned(),
            ..RepairOutlook::default()
        };
    };
    let missing_bytes = std::collections::BTreeMap::from_iter(room.missing_bytes.clone());
    let mut reasons = Vec::new();
    if let Some((id, bytes)) = missing_bytes.iter().max_by_key(|(_, bytes)| **bytes) {
        reasons.push(format!(
            "without broker {id}, {} would fit nowhere",
            show_bytes(bytes.unsigned_abs())
        ));
    }
    if !room.without_spare.is_empty() {
        let ids = Vec::from_iter(room.without_spare.iter().map(i32::to_string)).join(", ");
        reasons.push(format!("there is no spare for broker(s) {ids}"));
    }
    let text = match reasons.is_empty() {
        true => "yes".to_owned(),
        false => format!("no ({})", reasons.join("; ")),
    };
    RepairOutlook {
        has_room: Some(reasons.is_empty()),
        text,
        missing_bytes,
    }
}

/// An estimate of how far replicas have been copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CopyProgress {
    /// The bytes that have arrived.
    pub done_bytes: u64,
    /// The bytes of all running and planned copies.
    pub total_bytes: u64,
    /// `None` if that is unknown.
    pub time_left: Option<std::time::Duration>,
}

impl From<crate::v1::CopyProgress> for CopyProgress {
    fn from(wire: crate::v1::CopyProgress) -> CopyProgress {
        CopyProgress {
            done_bytes: wire.done_bytes.unsigned_abs(),
            total_bytes: wire.total_bytes.unsigned_abs(),
            time_left: wire
                .remaining_ms
                .map(|ms| std::time::Duration::from_millis(ms.unsigned_abs())),
        }
    }
}

impl std::fmt::Display for CopyProgress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} of {} copied, ",
            show_bytes(self.done_bytes),
            show_bytes(self.total_bytes)
        )?;
        match self.time_left.map(|left| left.as_secs() + 1) {
            None => write!(f, "time left unknown"),
            Some(seconds @ ..120) => write!(f, "about {seconds} s left"),
            Some(seconds @ ..7200) => write!(f, "about {} min left", seconds / 60),
            Some(seconds) => write!(f, "about {:.1} h left", seconds as f64 / 3600.0),
        }
    }
}

/// A size for messages, rounded up.
pub fn show_bytes(bytes: u64) -> String {
    match bytes >> 30 {
        0..10 => format!("{} MiB", bytes.div_ceil(1 << 20)),
        _ => format!("{} GiB", bytes.div_ceil(1 << 30)),
    }
}
