//! Copies a registry through its REST API. The source is read in full before the target changes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use reqwest::Method;
use serde_json::{Map, Value, json};

use super::CONCURRENCY;
use super::api::{Api, items, segment, text, version_path};
use crate::failure::Failure;
use crate::output::printable;

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct ImportOptions {
    /// Import although there are schemas already. They keep their state and compatibility levels.
    #[arg(long)]
    force: bool,
    /// Accept IDs that permanently deleted schemas may have had here. Records of those schemas
    /// would be decoded wrongly.
    #[arg(long)]
    reuse_ids: bool,
}

/// By subject and version.
type Versions = BTreeMap<(String, i64), Value>;

/// The target's own subjects, by name.
type Kept<'a> = BTreeMap<&'a str, &'a Subject>;

/// What a subject has besides its schemas.
#[derive(PartialEq)]
struct Subject {
    name: String,
    /// Whether each version is soft-deleted.
    versions: BTreeMap<i64, bool>,
    config: Option<Value>,
    mode: Option<Value>,
}

async fn read_subject(source: &Api, name: Value, has_modes: bool) -> Result<Subject, Failure> {
    let name = name.as_str().unwrap_or_default().to_owned();
    let escaped = segment(&name);
    let live = source
        .find(&format!("/subjects/{escaped}/versions"))
        .await?
        .unwrap_or_default();
    let live = BTreeSet::from_iter(items(&live).iter().filter_map(Value::as_i64));
    let all = source
        .list(&format!("/subjects/{escaped}/versions?deleted=true"))
        .await?;
    let all = all
        .iter()
        .filter_map(Value::as_i64)
        .chain(live.iter().copied());
    Ok(Subject {
        versions: all
            .map(|number| (number, !live.contains(&number)))
            .collect(),
        config: source.find(&format!("/config/{escaped}")).await?,
        mode: if has_modes {
            source.find(&format!("/mode/{escaped}")).await?
        } else {
            None
        },
        name,
    })
}

/// Some registries limit the length of a list, and others ignore `offset`.
async fn read_subjects(source: &Api, has_modes: bool) -> Result<Vec<Subject>, Failure> {
    let mut names = BTreeMap::new();
    loop {
        let before = names.len();
        let page = source
            .list(&format!("/subjects?deleted=true&offset={before}"))
            .await?;
        names.extend(page.into_iter().map(|name| (name.to_string(), name)));
        if names.len() == before {
            break;
        }
    }
    stream::iter(names.into_values())
        .map(|name| read_subject(source, name, has_modes))
        .buffered(CONCURRENCY)
        .try_collect()
        .await
}

async fn read_versions(source: &Api, subjects: &[Subject]) -> Result<Versions, Failure> {
    let all = subjects.iter().flat_map(|subject| {
        subject
            .versions
            .iter()
            .map(|version| (&subject.name, version))
    });
    let reads = stream::iter(all).map(|(name, (number, is_deleted))| async move {
        let mut version = source
            .get(&(version_path(name, number) + "?deleted=true"))
            .await?;
        if !version["id"].is_u64() || version["version"] != *number || name.starts_with(":.") {
            return Err(Failure::failed(format!(
                "version {number} of {} has no ID or is in a context, which is not supported",
                printable(name)
            )));
        }
        version["deleted"] = (*is_deleted).into();
        Ok(((name.clone(), *number), version))
    });
    reads.buffered(CONCURRENCY).try_collect().await
}

fn key_of(reference: &Value) -> Option<(String, i64)> {
    Some((
        text(reference, "subject").to_owned(),
        reference["version"].as_i64()?,
    ))
}

fn check_conflicts(source: &Versions, target: &Versions) -> Result<(), Failure> {
    let content = |version: &Value| {
        let schema = text(version, "schema");
        let schema = serde_json::from_str::<Value>(schema).unwrap_or_else(|_| {
            // Whitespace counts only in strings.
            let parts = schema
                .split(['"', '\''])
                .zip([false, true].into_iter().cycle());
            parts
                .map(|(part, is_string)| {
                    if is_string {
                        part.to_owned()
                    } else {
                        String::from_iter(part.split_whitespace())
                    }
                })
                .collect()
        });
        let references = items(&version["references"])
            .iter()
            .map(|one| json!([one["name"], one["subject"], one["version"]]).to_string());
        let format = version["schemaType"].as_str().unwrap_or("AVRO").to_owned();
        let contract = ["metadata", "ruleSet"].map(|name| {
            let mut fields = version[name].as_object().cloned().unwrap_or_default();
            fields.retain(|_, value| !value.is_null());
            fields
        });
        (schema, format, contract, BTreeSet::from_iter(references))
    };
    let by_id = BTreeMap::from_iter(
        target
            .values()
            .map(|version| (version["id"].as_u64(), version)),
    );
    for (key @ (subject, number), version) in source {
        let id = &version["id"];
        let mut references = items(&version["references"]).iter().filter_map(key_of);
        if references.any(|key| target.contains_key(&key) && !source.contains_key(&key))
            || target.get(key).is_some_and(|own| own["id"] != *id)
            || by_id
                .get(&id.as_u64())
                .is_some_and(|own| content(own) != content(version))
        {
            let message = format!(
                "version {number} of {}, its ID {id} or one of its references belongs to another schema here; nothing was changed",
                printable(subject)
            );
            return Err(Failure::failed(message).next("Import into a new registry."));
        }
    }
    Ok(())
}

/// Whether a version of the target is not from an interrupted import.
fn is_own(version: &Value, mode: &Value) -> bool {
    version["id"].as_u64() <= mode["keptId"].as_u64().or(mode["maxId"].as_u64())
}

/// `mode` is the target's, with its highest ID before the import.
fn check_target(
    source: &Versions,
    target: &Versions,
    mode: &Value,
    options: ImportOptions,
) -> Result<(), Failure> {
    let refuse = |problem: &str, next| {
        Err(Failure::failed(format!("{problem}; nothing was changed")).next(next))
    };
    if text(mode, "mode").starts_with("READONLY") {
        return refuse(
            "the registry is read-only",
            "Run `timberline schema mode --set readwrite` first.",
        );
    }
    for (key @ (subject, number), version) in target {
        let (problem, next) = match is_own(version, mode) {
            true if !options.force => ("exists here", "Keep it with --force."),
            false if !source.contains_key(key) => (
                "was imported, but the source lacks it",
                "Delete it permanently.",
            ),
            _ => continue,
        };
        return refuse(
            &format!("version {number} of {} {problem}", printable(subject)),
            next,
        );
    }
    let ids = |all: &Versions| {
        BTreeSet::from_iter(all.values().filter_map(|version| version["id"].as_u64()))
    };
    match ids(source).difference(&ids(target)).next() {
        Some(id) if Some(*id) <= mode["maxId"].as_u64() && !options.reuse_ids => refuse(
            &format!("a deleted schema may have had the ID {id} here"),
            "If no record has a deleted schema, add --reuse-ids.",
        ),
        _ => Ok(()),
    }
}

fn kept_subjects<'a>(
    existing: &'a [Subject],
    own: &Versions,
    added: &Versions,
) -> Result<Kept<'a>, Failure> {
    let [own, added] = [own, added].map(|all| BTreeSet::from_iter(all.keys().map(|key| &key.0)));
    let mut kept = Kept::new();
    for subject in existing
        .iter()
        .filter(|subject| own.contains(&subject.name))
    {
        if added.contains(&subject.name)
            && subject
                .mode
                .as_ref()
                .is_some_and(|mode| mode["mode"] != "IMPORT")
        {
            let message = format!(
                "the mode of {} allows no import; nothing was changed",
                printable(&subject.name)
            );
            return Err(Failure::failed(message)
                .next("Remove that mode; see `timberline schema mode --help`."));
        }
        kept.insert(&subject.name, subject);
    }
    Ok(kept)
}

/// Lists omit the subjects that the user may not read, but their IDs are refused.
async fn check_none_hidden(source: &Api, versions: &Versions, highest: u64) -> Result<(), Failure> {
    const PROBES_MAX: usize = 1000;
    let listed = BTreeSet::from_iter(
        versions
            .values()
            .filter_map(|version| version["id"].as_u64()),
    );
    for id in (1..=highest)
        .filter(|id| !listed.contains(id))
        .take(PROBES_MAX)
    {
        let response = source
            .request(Method::GET, &format!("/schemas/ids/{id}"), None)
            .await?;
        if response.is_err_and(|refusal| refusal.status == 403) {
            return Err(Failure::failed(format!(
                "the source denies access to schema {id}; nothing was changed"
            ))
            .next("Use credentials that may read every subject."));
        }
    }
    Ok(())
}

/// Returns the numbers of subjects and versions.
pub(super) async fn import(
    source: &Api,
    target: &Api,
    options: ImportOptions,
) -> Result<(usize, usize), Failure> {
    let config = source
        .get("/config")
        .await
        .map_err(|failure| failure.while_doing("reading the source"))?;
    let has_modes = source.supports("/mode").await?;
    if has_modes && source.get("/mode").await?["mode"] == "IMPORT" {
        let _ = writeln!(
            std::io::stderr(),
            "warning: the source is in the mode IMPORT, so it may lack schemas whose IDs will be assigned here"
        );
    }
    let subjects = read_subjects(source, has_modes).await?;
    let mut versions = read_versions(source, &subjects).await?;
    let mut mode = json!({"mode": "IMPORT"});
    if let Some(id) = versions
        .values()
        .filter_map(|version| version["id"].as_u64())
        .max()
    {
        let highest = source
            .find(&format!("/schemas/ids/{id}?fetchMaxId=true"))
            .await?
            .unwrap_or_default();
        mode["maxId"] = highest["maxId"].as_u64().unwrap_or(id).into();
    } else if has_modes {
        mode["maxId"] = source.get("/mode?fetchMaxId=true").await?["maxId"].clone();
    }
    check_none_hidden(source, &versions, mode["maxId"].as_u64().unwrap_or(0)).await?;
    let existing = read_subjects(target, true).await?;
    let mut own = read_versions(target, &existing).await?;
    check_conflicts(&versions, &own)?;
    let before = target.get("/mode?fetchMaxId=true").await?;
    check_target(&versions, &own, &before, options)?;
    // What an interrupted import has written is brought up to date.
    own.retain(|_, version| is_own(version, &before));
    versions.retain(|key, _| !own.contains_key(key));
    let kept = kept_subjects(&existing, &own, &versions)?;
    target
        .send(
            Method::PUT,
            &format!("/mode?force={}", options.force),
            &mode,
        )
        .await?;
    let counts = (subjects.len(), versions.len());
    let copied = async {
        write_configs(target, &config, &subjects, &kept).await?;
        let live = Vec::from_iter(
            versions
                .values()
                .filter(|version| version["deleted"] != true)
                .cloned(),
        );
        write_versions(target, versions).await?;
        for version in live {
            Box::pin(super::warn_if_unusable(target, version)).await?;
        }
        write_modes(target, &subjects, &kept).await?;
        if read_subjects(source, has_modes).await? != subjects {
            return Err(Failure::failed("the source has changed during the import"));
        }
        target
            .send(Method::PUT, "/mode", &json!({"mode": "READWRITE"}))
            .await
    };
    copied.await.map(|_| counts).map_err(|failure| {
        failure.next("The import is incomplete, and the registry accepts no other schemas. Repeat it, or end it with `timberline schema mode --set readwrite`.")
    })
}

/// An interrupted import may have left settings, even for a subject without versions.
async fn clear_settings(target: &Api, subject: &str) -> Result<(), Failure> {
    for path in ["mode", "config"].map(|kind| format!("/{kind}/{}", segment(subject))) {
        if target.find(&path).await?.is_some() {
            target.delete(&path).await?;
        }
    }
    Ok(())
}

/// If the target keeps other global settings, each added subject gets the source's.
async fn write_configs(
    target: &Api,
    global: &Value,
    subjects: &[Subject],
    kept: &Kept<'_>,
) -> Result<(), Failure> {
    let mut inherited = Map::new();
    if kept.is_empty() {
        let before = target.get("/config").await?;
        write_config(target, "/config", global).await?;
        let after = target.get("/config").await?;
        if after != before {
            let _ = writeln!(
                std::io::stderr(),
                "note: the global settings change from {before} to {after}"
            );
        }
    } else if target.get("/config").await? != *global {
        inherited = global.as_object().cloned().unwrap_or_default();
    }
    for subject in subjects
        .iter()
        .filter(|subject| !kept.contains_key(subject.name.as_str()))
    {
        let own = subject
            .config
            .iter()
            .filter_map(Value::as_object)
            .flat_map(Map::clone);
        clear_settings(target, &subject.name).await?;
        let mut config = inherited.clone();
        config.extend(own.filter(|(_, value)| !value.is_null()));
        write_config(
            target,
            &format!("/config/{}", segment(&subject.name)),
            &config.into(),
        )
        .await?;
    }
    Ok(())
}

async fn write_versions(target: &Api, mut versions: Versions) -> Result<(), Failure> {
    let mut path = Vec::new();
    while let Some(((subject, number), version)) = path.pop().or_else(|| versions.pop_first()) {
        let mut references = items(&version["references"]).iter();
        if let Some(needed) = references.find_map(|one| versions.remove_entry(&key_of(one)?)) {
            path.extend([((subject, number), version), needed]);
            continue;
        }
        let sent = target
            .send(
                Method::POST,
                &format!("/subjects/{}/versions", segment(&subject)),
                &version,
            )
            .await;
        sent.map_err(|failure| {
            failure.while_doing(&format!("version {number} of {}", printable(&subject)))
        })?;
    }
    Ok(())
}

async fn write_modes(target: &Api, subjects: &[Subject], kept: &Kept<'_>) -> Result<(), Failure> {
    for subject in subjects {
        let escaped = segment(&subject.name);
        let is_kept = kept.contains_key(subject.name.as_str());
        if let Some(mode) = subject
            .mode
            .as_ref()
            .filter(|mode| text(mode, "mode").starts_with("READONLY") && !is_kept)
        {
            target
                .send(Method::PUT, &format!("/mode/{escaped}"), mode)
                .await?;
        }
    }
    Ok(())
}

async fn write_config(target: &Api, path: &str, config: &Value) -> Result<(), Failure> {
    let mut config = config.as_object().cloned().unwrap_or_default();
    if let Some(level) = config.remove("compatibilityLevel") {
        config.insert("compatibility".to_owned(), level);
    }
    if config.values().any(|value| !value.is_null()) {
        target
            .send(Method::PUT, path, &config.into())
            .await
            .map_err(|failure| failure.while_doing(path))?;
    }
    Ok(())
}
