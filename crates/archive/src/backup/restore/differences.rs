//! Describes how the result of a restore differs from its point.

use std::collections::BTreeSet;

use timberline_proto::internal as pb;
use timberline_proto::v1::{AclPattern, AclResource};
use timberline_state::access::Acl;
use timberline_state::metadata::plan;
use timberline_state::metadata::table::Table;
use timberline_state::topic::config::{Defaults, Explicit, TopicConfig};
use timberline_state::topic::defaults::{inherited, keeps_more};
use timberline_state::topic::name::is_internal;
use timberline_tier::backup::PointInfo;

/// Maximum number of names in a note.
const NAMED_MAX: usize = 10;

fn list<'a>(names: impl IntoIterator<Item = &'a String>) -> Option<String> {
    let names: Vec<_> = names.into_iter().map(String::as_str).collect();
    let shown = names[..names.len().min(NAMED_MAX)].join(", ");
    match names.len() {
        0 => None,
        1..=NAMED_MAX => Some(shown),
        count => Some(format!("{shown} and {} more", count - NAMED_MAX)),
    }
}

/// Sets the retention that topics inherited in the source, where this cluster would keep less.
pub(super) fn keep_retention(
    info: &PointInfo,
    defaults: &Defaults,
    topics: &mut [pb::CreateTopic],
    notes: &mut Vec<String>,
) {
    const OF_COMPACTION: [&str; 2] = ["delete.retention.ms", "min.compaction.lag.ms"];
    for (key, own) in inherited(defaults) {
        let is_of_compaction = OF_COMPACTION.contains(&key.as_str());
        let deletes = is_of_compaction || key.starts_with("retention.");
        let applies = |config: &Explicit| {
            let config = TopicConfig::resolve(config, defaults);
            (key != "retention.bytes" || !config.delivery.is_used())
                && (!is_of_compaction || config.compaction.is_some())
        };
        let inherits = |topic: &pb::CreateTopic| {
            !is_internal(&topic.name)
                && !topic.config.contains_key(&key)
                && applies(&Explicit::from_iter(topic.config.clone()))
        };
        let heirs = topics.iter().filter(|topic| inherits(topic));
        let Some(names) = list(heirs.map(|topic| &topic.name)) else {
            continue;
        };
        match info.defaults.get(&key) {
            Some(saved) if deletes && keeps_more(saved, &own) => {
                notes.push(format!("{key}={saved}, which was the source's default, is set on {names}, because the default here is {own}"));
                for topic in topics.iter_mut().filter(|topic| inherits(topic)) {
                    topic.config.insert(key.clone(), saved.clone());
                }
            }
            Some(saved) if *saved != own => {
                notes.push(format!(
                    "the inherited {key} changes from {saved} to {own} in {names}"
                ));
            }
            None if key.starts_with("retention.") && own != "-1" => notes.push(format!(
                "the point does not record the source's default for {key}; {own} applies to {names}"
            )),
            _ => {}
        }
    }
}

/// Notes the topics that get fewer replicas than `wanted`, in the order of `placed`.
pub(super) fn replication(wanted: &[i32], placed: &[pb::CreateTopic], notes: &mut Vec<String>) {
    let lowered = placed.iter().zip(wanted);
    let lowered = lowered.filter(|(topic, wanted)| topic.replication_factor < **wanted);
    let names: Vec<_> = lowered
        .map(|(at, wanted)| format!("{} ({wanted} to {})", at.name, at.replication_factor))
        .collect();
    notes.extend(list(&names).map(|names| {
        format!("this cluster has too few brokers, so the replication factor is lowered: {names}")
    }));
}

/// Notes what a cluster restore does about users and ACLs.
pub(super) fn access(
    table: &Table,
    restore: &pb::RestoreTopics,
    is_enforced: bool,
    notes: &mut Vec<String>,
) {
    if !restore.acls.is_empty() && !is_enforced {
        notes.push("the point has ACLs, but access.mode is not `enforce` here, so every client can read every topic".to_owned());
    }
    if restore.replaces_access {
        notes.push("the point's users, ACLs and quotas replace those of this cluster".to_owned());
        let kept = list(restore.kept_users.iter());
        notes
            .extend(kept.map(|names| format!("these users keep their present passwords: {names}")));
        return;
    }
    let access = table.access();
    let is_cluster_restore = restore.cluster.is_some() && restore.rolled_back_ms.is_none();
    if is_cluster_restore && !(access.acls.is_empty() && access.quotas.is_empty()) {
        notes.push("the ACLs and quotas that this cluster already has stay, also those of an earlier restore; see `timberline acl list`".to_owned());
    }
    let existing = (restore.users.iter().map(|user| &user.name))
        .filter(|name| table.access().users.contains_key(*name));
    notes.extend(
        list(existing).map(|names| format!("these users keep their new passwords: {names}")),
    );
}

/// Notes the ACLs that apply to only one of a topic's names.
pub(super) fn renamed(table: &Table, (old, new): (&str, &str), notes: &mut Vec<String>) {
    let applies = |acl: &Acl, name: &str| {
        acl.resource == AclResource::Topic
            && match acl.pattern {
                AclPattern::Prefixed => name.starts_with(&acl.name),
                _ => acl.name == name || acl.name == "*",
            }
    };
    let acls = table.access().acls.iter();
    let differing = acls.filter(|acl| applies(acl, old) != applies(acl, new));
    let users: BTreeSet<_> = differing.map(|acl| &acl.user).collect();
    notes.extend(list(users).map(|users| {
        format!("`{new}` has other ACLs than `{old}` for these users: {users}; see `timberline acl list`")
    }));
}

/// Notes what a rollback deletes and what it leaves.
pub(super) fn rollback(table: &Table, info: &PointInfo, notes: &mut Vec<String>) {
    let saved: BTreeSet<_> = info.topics.iter().map(|topic| &topic.name).collect();
    let names = table.topics().map(|topic| &topic.name);
    let later = names.filter(|name| !is_internal(name) && !saved.contains(name));
    notes.extend(
        list(later)
            .map(|names| format!("these topics are not in the point, and are deleted: {names}")),
    );
    if let Err(error) = plan::pin_point(table, 0, true) {
        notes.push(format!(
            "the rollback cannot pin the present state, because {}; release one with `timberline backup unpin`",
            error.message
        ));
    }
    notes.push("users, ACLs and quotas stay as they are now".to_owned());
}

/// For a topic from another cluster or an abandoned history.
pub(super) fn other_registry(info: &PointInfo, notes: &mut Vec<String>) {
    let role = timberline_state::topic::schemas::ROLE;
    if info
        .topics
        .iter()
        .any(|topic| topic.config.contains_key(role))
    {
        notes.push("the point's schema registry is not restored, so the schema IDs in the records may mean other schemas here".to_owned());
    }
}
