//! The settings of queues.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use timberline_proto::internal as pb;

use super::Table;
use crate::queues::settings::QueueSettings;

/// The settings of one group.
#[derive(Debug, Default, PartialEq)]
pub struct GroupConfig {
    /// The explicit values.
    pub values: BTreeMap<String, String>,
    pub settings: Arc<QueueSettings>,
    /// The user who named the dead-letter topic, and that user's host.
    pub user: String,
    pub host: String,
}

impl Table {
    /// A group's settings, which are the defaults if it has none.
    pub fn group_config(&self, group: &str) -> Arc<GroupConfig> {
        static DEFAULTS: LazyLock<Arc<GroupConfig>> = LazyLock::new(Arc::default);
        Arc::clone(self.group_configs.get(group).unwrap_or(&DEFAULTS))
    }

    /// The groups that have settings.
    pub fn configured_groups(&self) -> impl ExactSizeIterator<Item = &String> {
        self.group_configs.keys()
    }

    pub(super) fn set_group_config(&mut self, set: &pb::GroupConfig) {
        let all = Arc::make_mut(&mut self.group_configs);
        if set.values.is_empty() {
            all.remove(&set.group_id);
            return;
        }
        let values = set.values.clone().into_iter().collect();
        let config = GroupConfig {
            settings: Arc::new(QueueSettings::resolve(&values)),
            values,
            user: set.user.clone(),
            host: set.host.clone(),
        };
        all.insert(set.group_id.clone(), Arc::new(config));
    }

    pub(super) fn group_configs_to(&self) -> Vec<pb::GroupConfig> {
        let all = self.group_configs.iter();
        all.map(|(group, config)| pb::GroupConfig {
            group_id: group.clone(),
            values: config.values.clone().into_iter().collect(),
            user: config.user.clone(),
            host: config.host.clone(),
        })
        .collect()
    }
}
