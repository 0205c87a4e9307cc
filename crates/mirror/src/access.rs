//! Copies ACLs, quotas and usernames on request. Passwords cannot be read from the source.

use std::collections::BTreeSet;
use std::time::Duration;

use timberline_client::Admin;
use timberline_client::v1::{Acl, AclOperation, AclResource, Quota};
use timberline_kafka::Code;
use timberline_kafka::messages::{describe_acls, describe_client_quotas};
use uuid::Uuid;

use crate::{Error, Mirror};

/// The only Kafka principal type that Timberline supports.
const USER: &str = "User:";
/// The wildcard for all users in ACLs, and for the default quota.
const WILDCARD: &str = "*";
/// The prefix of the common name in a certificate principal.
const COMMON_NAME: &str = "CN=";
/// Thread time per second for each point of Kafka's `request_percentage` quota.
const PER_PERCENT: Duration = Duration::from_millis(10);
const DENY: i8 = 2;
const PREFIXED: i8 = 4;

impl Mirror {
    /// Copies ACLs, quotas and usernames, or only reports them if `writes` is false. Existing
    /// target entries are kept. Returns notes on follow-up steps and skipped entries.
    ///
    /// # Errors
    /// A request to either cluster fails.
    pub async fn copy_access(&mut self, writes: bool) -> Result<Vec<String>, Error> {
        // The target usually gets its ACLs before it enforces them.
        let admin = self.client.admin().preparing_access(true);
        let mut notes = Vec::new();
        let mut named = BTreeSet::new();
        let acls = items_or_empty("ACLs", self.source.acls().await, &mut notes)?;
        copy_acls(&admin, acls, writes, &mut named, &mut notes).await?;
        let limits = items_or_empty("quotas", self.source.quotas().await, &mut notes)?;
        copy_quotas(&admin, limits, writes, &mut named, &mut notes).await?;
        let users = items_or_empty("users", self.source.users().await, &mut notes)?;
        let known = admin.list_users().await?;
        notes.extend(only_in_target(
            "users",
            known.iter().filter(|user| !users.contains(user)).cloned(),
        ));
        let mut new = Vec::new();
        for user in users {
            named.remove(&user);
            if known.contains(&user) {
                continue;
            }
            if writes {
                // Set a random password, which the administrator must replace.
                let password = format!("{}{}", Uuid::new_v4(), Uuid::new_v4());
                if let Err(error) = admin.set_password(&user, &password).await {
                    if error.is_retriable() {
                        return Err(error.into());
                    }
                    let reason = Error::from(error).cause();
                    notes.push(format!("user {user} is not copied: {reason}"));
                    continue;
                }
            }
            new.push(user);
        }
        named.retain(|user| user != WILDCARD && !known.contains(user));
        if !new.is_empty() {
            notes.push(format!(
                "users who need a new password in the target cluster (`timberline user create USER`): {}",
                new.join(", ")
            ));
        }
        if !named.is_empty() {
            let named: Vec<_> = named.into_iter().collect();
            notes.push(format!(
                "users named in ACLs or quotas who have no password listed in the source cluster: {}. Give them a password, a certificate or a token",
                named.join(", ")
            ));
        }
        Ok(notes)
    }
}

/// Returns the listed items, or none if the source has security disabled, rejects the request or is
/// too old.
fn items_or_empty<T>(
    item_kind: &str,
    response: Result<Vec<T>, Error>,
    notes: &mut Vec<String>,
) -> Result<Vec<T>, Error> {
    match response {
        Err(Error::Rejected {
            code: Some(Code::SecurityDisabled),
            ..
        }) => Ok(Vec::new()),
        Err(error @ (Error::Rejected { .. } | Error::UnsupportedApi { .. })) => {
            notes.push(format!("{item_kind} are not copied: {error}"));
            Ok(Vec::new())
        }
        response => response,
    }
}

/// Builds the note for entries that the source lacks, if there are any.
fn only_in_target(kind: &str, names: impl Iterator<Item = String>) -> Option<String> {
    let names = Vec::from_iter(names.collect::<BTreeSet<_>>()).join(", ");
    (!names.is_empty()).then(|| {
        format!("kept in the target, but deleted or never present in the source: {kind} {names}")
    })
}

async fn copy_acls(
    admin: &Admin,
    source: Vec<describe_acls::DescribeAclsResource>,
    writes: bool,
    named: &mut BTreeSet<String>,
    notes: &mut Vec<String>,
) -> Result<(), Error> {
    let known = admin.list_acls().await?;
    let in_source: Vec<Acl> = source
        .iter()
        .flat_map(|about| about.acls.iter().flat_map(|item| read_acl(about, item)))
        .collect();
    let extra = known.iter().filter(|acl| !in_source.contains(acl));
    notes.extend(only_in_target(
        "ACLs for",
        extra.map(|acl| format!("{} on {:?}", acl.user, acl.name)),
    ));
    let mut count = 0;
    for about in source {
        for item in &about.acls {
            let description = format!(
                "{} of {} on {}",
                item.operation, item.principal, about.resource_name
            );
            let acl = match read_acl(&about, item) {
                Ok(acl) => acl,
                Err(reason) => {
                    notes.push(format!(
                        "an ACL is not copied (operation {description}): {reason}"
                    ));
                    continue;
                }
            };
            if item.principal.strip_prefix(USER) != Some(acl.user.as_str()) {
                let note = format!("{} becomes user {}", item.principal, acl.user);
                if !notes.contains(&note) {
                    notes.push(note);
                }
            }
            named.insert(acl.user.clone());
            if known.contains(&acl) {
                continue;
            }
            if writes {
                match admin.alter_acls(std::slice::from_ref(&acl), &[]).await {
                    Err(error) if error.is_retriable() => return Err(error.into()),
                    Err(error) => {
                        let reason = Error::from(error).cause();
                        notes.push(format!(
                            "an ACL is not copied (operation {description}): {reason}"
                        ));
                        continue;
                    }
                    Ok(()) => {}
                }
            }
            count += 1;
        }
    }
    if count > 0 {
        notes.push(format!("new ACLs: {count}"));
    }
    Ok(())
}

fn read_acl(
    about: &describe_acls::DescribeAclsResource,
    item: &describe_acls::AclDescription,
) -> Result<Acl, &'static str> {
    let resource = match about.resource_type {
        2 => AclResource::Topic,
        3 => AclResource::Group,
        4 => AclResource::Cluster,
        5 => AclResource::TransactionalId,
        _ => return Err("the resource type is not supported"),
    };
    let operation = match item.operation {
        2 => AclOperation::All,
        3 => AclOperation::Read,
        4 => AclOperation::Write,
        5 => AclOperation::Create,
        6 => AclOperation::Delete,
        7 => AclOperation::Alter,
        8 => AclOperation::Describe,
        9 => AclOperation::ClusterAction,
        10 => AclOperation::DescribeConfigs,
        11 => AclOperation::AlterConfigs,
        12 => AclOperation::IdempotentWrite,
        _ => return Err("the operation is not supported"),
    };
    let user = item.principal.strip_prefix(USER);
    let user = common_name(user.ok_or("only User principals are supported")?)?;
    let acl = Acl {
        host: item.host.clone(),
        deny: item.permission_type == DENY,
        ..Acl::allow(user, operation, resource, &about.resource_name)
    };
    Ok(
        match about.pattern_type == PREFIXED && resource != AclResource::Cluster {
            true => acl.prefixed(),
            false => acl,
        },
    )
}

/// Maps a certificate principal, which in Kafka is the full subject, to its common name.
fn common_name(user: &str) -> Result<String, &'static str> {
    let mut parts = user.split(',').map(str::trim);
    match parts.find_map(|part| part.strip_prefix(COMMON_NAME)) {
        Some(name) => Ok(name.to_owned()),
        None if user.contains(['=', ',']) => Err("the user's name has no common name (CN)"),
        None => Ok(user.to_owned()),
    }
}

async fn copy_quotas(
    admin: &Admin,
    source: Vec<describe_client_quotas::EntryData>,
    writes: bool,
    named: &mut BTreeSet<String>,
    notes: &mut Vec<String>,
) -> Result<(), Error> {
    let known = admin.list_quotas().await?;
    let in_source: Vec<_> = source
        .iter()
        .filter_map(|entry| read_quotas(entry).0)
        .collect();
    let extra = known
        .iter()
        .filter(|quota| !in_source.iter().any(|other| other.has_entity_of(quota)));
    notes.extend(only_in_target(
        "quotas for",
        extra.filter_map(|quota| quota.user.clone().or(quota.client_id.clone())),
    ));
    let mut count = 0;
    for entry in source {
        let (quota, others) = read_quotas(&entry);
        if !others.is_empty() {
            notes.push(format!(
                "unsupported quotas: {} of {}",
                others.join(", "),
                entity_label(&entry)
            ));
        }
        let Some(quota) = quota else { continue };
        named.extend(quota.user.clone());
        match known.iter().find(|item| item.has_entity_of(&quota)) {
            Some(existing) if *existing == quota => continue,
            Some(_) => {
                notes.push(format!(
                    "quotas of {} differ in the target cluster",
                    entity_label(&entry)
                ));
                continue;
            }
            None => {}
        }
        if writes {
            match admin.set_quota(&quota).await {
                Err(error) if error.is_retriable() => return Err(error.into()),
                Err(error) => {
                    let reason = Error::from(error).cause();
                    notes.push(format!(
                        "quotas of {} are not copied: {reason}",
                        entity_label(&entry)
                    ));
                    continue;
                }
                Ok(()) => {}
            }
        }
        count += 1;
    }
    if count > 0 {
        notes.push(format!("users and clients with new quotas: {count}"));
    }
    Ok(())
}

fn entity_label(entry: &describe_client_quotas::EntryData) -> String {
    let name = |part: &describe_client_quotas::EntityData| {
        let name = part.entity_name.as_deref().unwrap_or(WILDCARD);
        format!("{} {name}", part.entity_type)
    };
    let parts: Vec<_> = entry.entity.iter().map(name).collect();
    parts.join(" with ")
}

/// Converts Kafka quotas. Also returns the keys of unsupported ones.
fn read_quotas(entry: &describe_client_quotas::EntryData) -> (Option<Quota>, Vec<String>) {
    let mut quota = Quota::default();
    let all = || entry.values.iter().map(|item| item.key.clone()).collect();
    for part in &entry.entity {
        let name = part
            .entity_name
            .clone()
            .unwrap_or_else(|| WILDCARD.to_owned());
        match part.entity_type.as_str() {
            "user" => match common_name(&name) {
                Ok(name) => quota.user = Some(name),
                Err(_) => return (None, all()),
            },
            "client-id" => quota.client_id = Some(name),
            _ => return (None, all()),
        }
    }
    let mut others = Vec::new();
    for item in &entry.values {
        match item.key.as_str() {
            "producer_byte_rate" => quota.produce_bytes = Some(item.value as u64),
            "consumer_byte_rate" => quota.consume_bytes = Some(item.value as u64),
            "request_percentage" => {
                let time = PER_PERCENT.mul_f64(item.value.clamp(0.0, 1e9));
                quota.request_micros = Some(time.as_micros() as u64);
            }
            other => others.push(other.to_owned()),
        }
    }
    let has_any = others.len() < entry.values.len();
    (has_any.then_some(quota), others)
}
