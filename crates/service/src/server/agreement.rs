//! Warnings about settings that differ from the cluster's defaults, or between brokers.

use std::collections::BTreeMap;

use timberline_config::SHARED_KEYS;
use timberline_state::metadata::table::Table;
use timberline_state::topic::config::{Defaults, key};
use timberline_state::topic::defaults::FILE_KEYS;

/// Reports the defaults of this broker's file that do not apply.
pub(super) fn overridden_defaults(table: &Table, file: &Defaults) -> Option<String> {
    let (cluster, built_in) = (table.topic_defaults(), Defaults::default());
    let effective = cluster.with_file(file);
    let ignored = FILE_KEYS.iter().filter_map(|(name, own_key)| {
        let [own, used, built_in] =
            [file, &effective, &built_in].map(|at| Some(key(name).ok()?.default_value(at)));
        // An administrator's default replaces the built-in one.
        let is_replaced = cluster.set.contains_key(*name) && own == built_in;
        let (own, used) = (own?, used?);
        (own != used && !is_replaced)
            .then(|| format!("{own_key} gives {name}={own}, but the cluster's default is {used}"))
    });
    let ignored = Vec::from_iter(ignored).join("; ");
    (!ignored.is_empty()).then(|| format!(
        "a setting of this broker has no effect: {ignored}. Correct the setting, or choose the default with `timberline cluster defaults --set` and remove the setting"
    ))
}

/// Reports the settings that should be the same on all brokers, and are not.
pub(super) fn disagreements(table: &Table) -> Option<String> {
    let differing = SHARED_KEYS.iter().filter_map(|key| {
        let mut by_value = BTreeMap::<&String, Vec<String>>::new();
        for (id, broker) in table.brokers() {
            if let Some(value) = broker.settings.get(*key) {
                by_value.entry(value).or_default().push(id.to_string());
            }
        }
        let values =
            (by_value.iter()).map(|(value, ids)| format!("{value} on broker {}", ids.join(", ")));
        (by_value.len() > 1).then(|| format!("{key} is {}", Vec::from_iter(values).join(" and ")))
    });
    let differing = Vec::from_iter(differing).join("; ");
    (!differing.is_empty())
        .then(|| format!("all brokers should have the same settings, but {differing}"))
}
